//! Reads and writes JSON as Go's `encoding/json` does. Unlike serde_json, it keeps all digits of a
//! number, replaces half a surrogate pair, and escapes HTML.

use super::args::{Args, Defined, Outcome, Stop, items, number, object, require, text};
use crate::evaluator::value::Value;
use std::collections::BTreeMap;

/// Values are read, written and compared by recursion.
const MAX_DEPTH: usize = 256;

pub(super) fn is_json(bytes: &[u8]) -> bool {
    ikada_go_compat::json::syntax_error(bytes).is_none()
}

/// Each byte that is not UTF-8 becomes U+FFFD.
pub(super) fn parse(bytes: &[u8]) -> Outcome {
    require(is_json(bytes))?;
    let mut repaired = String::new();
    for chunk in bytes.utf8_chunks() {
        repaired += chunk.valid();
        repaired.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    Reader { rest: &repaired }.value(0)
}

/// Reads a text that is known to be valid.
struct Reader<'a> {
    rest: &'a str,
}

impl Reader<'_> {
    /// Skips white space and separators, and then this text if it is next.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self
            .rest
            .trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        let after = self.rest.strip_prefix(token);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn value(&mut self, depth: usize) -> Outcome {
        if depth > MAX_DEPTH {
            return Err(Stop::Unsupported("meets JSON of more than 256 levels"));
        }
        if self.eat("\"") {
            self.string().map(Value::from)
        } else if self.eat("[") {
            let mut items = Vec::new();
            while !self.eat("]") {
                items.push(self.value(depth + 1)?);
            }
            Ok(items.into())
        } else if self.eat("{") {
            let mut fields = BTreeMap::new();
            while !self.eat("}") {
                fields.insert(self.value(depth)?, self.value(depth + 1)?);
            }
            Ok(object(fields))
        } else {
            let is_end = |c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c);
            let end = self.rest.find(is_end).unwrap_or(self.rest.len());
            let (word, rest) = self.rest.split_at(end);
            self.rest = rest;
            match word {
                "null" => Ok(Value::Null),
                "true" => Ok(true.into()),
                "false" => Ok(false.into()),
                digits => number(digits),
            }
        }
    }

    fn string(&mut self) -> Outcome<String> {
        let mut read = String::new();
        loop {
            let (plain, rest) = self.rest.split_at(self.rest.find(['"', '\\']).defined()?);
            read += plain;
            self.rest = rest;
            let mut units = Vec::new();
            while let Some(rest) = self.rest.strip_prefix("\\u") {
                let (digits, rest) = rest.split_at_checked(4).defined()?;
                units.push(u16::from_str_radix(digits, 16).defined()?);
                self.rest = rest;
            }
            if !units.is_empty() {
                read += &String::from_utf16_lossy(&units);
                continue;
            }
            let mut chars = self.rest.chars();
            if chars.next() == Some('"') {
                self.rest = chars.as_str();
                return Ok(read);
            }
            read.push(match chars.next().defined()? {
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                itself => itself,
            });
            self.rest = chars.as_str();
        }
    }
}

fn quote(text: &str) -> String {
    let mut quoted = String::new();
    for c in serde_json::Value::from(text).to_string().chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                quoted += &format!("\\u{:04x}", u32::from(c));
            }
            _ => quoted.push(c),
        }
    }
    quoted
}

/// Returns the fields of an object in the order of JSON. A key that is no string becomes its JSON.
pub(super) fn fields(value: &Value) -> Outcome<BTreeMap<String, &Value>> {
    let name = |key: &Value| text(key).map(str::to_owned).or_else(|_| compact(key));
    let fields = value.as_object().defined()?.iter();
    fields.map(|(key, value)| Ok((name(key)?, value))).collect()
}

/// How values are spread over lines.
#[derive(Clone, Copy)]
struct Layout<'a> {
    /// It starts each line at this level.
    margin: &'a str,
    indent: &'a str,
}

pub(super) fn compact(value: &Value) -> Outcome<String> {
    write(value, None)
}

fn write(value: &Value, layout: Option<Layout<'_>>) -> Outcome<String> {
    let margin = layout.map(|it| [it.margin, it.indent].concat());
    let inner = layout.zip(margin.as_deref());
    let inner = inner.map(|(outer, margin)| Layout { margin, ..outer });
    let mut parts = Vec::new();
    let (open, close) = match value {
        Value::Null => return Ok("null".to_owned()),
        Value::Bool(truth) => return Ok(truth.to_string()),
        // `to_number` keeps a spelling such as `01`, which JSON forbids.
        Value::Number(number) => {
            return Some(number.to_string())
                .filter(|it| is_json(it.as_bytes()))
                .defined();
        }
        Value::String(text) => return Ok(quote(text)),
        Value::Array(_) | Value::Set(_) => {
            for item in items(value)? {
                parts.push(write(item, inner)?);
            }
            ('[', ']')
        }
        Value::Object(_) => {
            let colon = if layout.is_some() { ": " } else { ":" };
            for (key, field) in fields(value)? {
                parts.push(quote(&key) + colon + &write(field, inner)?);
            }
            ('{', '}')
        }
    };
    Ok(match layout.zip(inner).filter(|_| !parts.is_empty()) {
        Some((outer, Layout { margin, .. })) => {
            let lines = parts.join(&format!(",\n{margin}"));
            format!("{open}\n{margin}{lines}\n{}{close}", outer.margin)
        }
        None => format!("{open}{}{close}", parts.join(",")),
    })
}

pub(super) fn is_valid(args: Args<'_>) -> Outcome {
    Ok(args.text(0).is_ok_and(|it| is_json(it.as_bytes())).into())
}

pub(super) fn marshal(args: Args<'_>) -> Outcome {
    compact(args.value(0)?).map(Value::from)
}

pub(super) fn marshal_with_options(args: Args<'_>) -> Outcome {
    let options = args.object(1)?;
    let mut is_pretty = !options.is_empty();
    let mut layout = Layout {
        margin: "",
        indent: "\t",
    };
    for (name, option) in options.iter() {
        match (text(name)?, option) {
            ("prefix", Value::String(prefix)) => layout.margin = prefix,
            ("indent", Value::String(indent)) => layout.indent = indent,
            ("pretty", Value::Bool(pretty)) => is_pretty = *pretty,
            _ => return Err(Stop::Undefined),
        }
    }
    if !is_pretty {
        return marshal(args);
    }
    Ok((layout.margin.to_owned() + &write(args.value(0)?, Some(layout))?).into())
}
