//! YAML to JSON as Kuma's tools read it, i.e. by the rules of YAML 1.1 that Go's `sigs.k8s.io/yaml`
//! follows: `yes`, `on` and `y` are booleans, `010` is 8, a repeated key replaces the earlier one,
//! `<<` merges. Built on the event parser of `serde-saphyr`, whose own scalar rules are those of
//! YAML 1.2.

mod aliases;
mod lines;
mod stream;

pub use aliases::AliasBudget;
pub use lines::Lines;
pub use stream::{Document, documents};

use aliases::Size;
use serde_json::{Map, Number, Value, map::Entry};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Span, StrInput, Tag};
use std::collections::HashMap;

/// Longest text, in bytes.
pub const MAX_BYTES: usize = 32 << 20;
/// Deepest nesting of lists and maps.
pub const MAX_DEPTH: usize = 100;
/// Memory that anchors and aliases may copy, in bytes.
pub const MAX_COPIED_BYTES: usize = 64 << 20;
/// Most values of a text, those that aliases repeat included.
pub const MAX_NODES: usize = 2_000_000;
/// What [`parse_snippet`] says of aliases.
pub const NO_ALIASES: &str = "aliases are not supported here";

/// Why a text was refused. Prints as one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("yaml: {}{message}", .line.map_or_else(String::new, |l| format!("line {l}: ")))]
pub struct YamlError {
    /// Line, counted from 1; absent when the whole text is meant.
    pub line: Option<usize>,
    /// What is wrong.
    pub message: String,
}

/// The documents of a text, in order. Empty ones are left out.
///
/// Errors: no YAML, keys that are no scalars, undefined aliases, or a limit of this module
/// exceeded.
pub fn parse_documents(text: &str) -> Result<Vec<Value>, YamlError> {
    read(
        text,
        Rules {
            in_file: true,
            literal_keys: false,
        },
        &mut AliasBudget::default(),
    )
}

/// The first document of a text that stands in a resource; `null` when there is none. It has no
/// aliases: with them a body with many short texts would take minutes to read. Errors otherwise as
/// [`parse_documents`].
pub fn parse_snippet(text: &str) -> Result<Value, YamlError> {
    Ok(read(
        text,
        Rules {
            in_file: false,
            literal_keys: false,
        },
        &mut AliasBudget::default(),
    )?
    .into_iter()
    .next()
    .unwrap_or_default())
}

/// The single document of a file that a person wrote: as [`parse`], but keys are what is written,
/// so that a tag called `on` keeps its name, and a repeated one is an error: one of the two would
/// have no effect, and nobody would learn of it.
pub fn parse_file(text: &str) -> Result<Value, YamlError> {
    parse_file_within(text, &mut AliasBudget::default())
}

fn parse_file_within(text: &str, budget: &mut AliasBudget) -> Result<Value, YamlError> {
    single(
        read(
            text,
            Rules {
                in_file: true,
                literal_keys: true,
            },
            budget,
        )
        .map_err(|e| with_hint(text, e))?,
    )
}

/// The parser stumbles over a no-break space only a line later, and nobody sees it.
fn with_hint(text: &str, mut e: YamlError) -> YamlError {
    let mut near = text
        .lines()
        .zip(1..=e.line.unwrap_or(0))
        .skip(e.line.unwrap_or(0).saturating_sub(2));
    if let Some((_, line)) = near.find(|(text, _)| text.contains(":\u{a0}")) {
        e.message +=
            &format!("; in line {line} U+00A0 follows a colon, which only looks like a blank");
    }
    e
}

/// What a text may have.
#[derive(Clone, Copy)]
struct Rules {
    /// Aliases are followed, and what only looks like indentation is refused.
    in_file: bool,
    /// Keys are what is written, and each occurs once. Otherwise they are resolved as values are,
    /// and the last of equal ones counts.
    literal_keys: bool,
}

fn read(text: &str, rules: Rules, budget: &mut AliasBudget) -> Result<Vec<Value>, YamlError> {
    if text.len() > MAX_BYTES {
        return Err(YamlError {
            line: None,
            message: format!("the text has more than {MAX_BYTES} bytes; split it"),
        });
    }
    // JSON is read as such: no surprises with numbers.
    if text.trim_start().starts_with(['{', '['])
        && let Ok(value) = serde_json::from_str(text)
    {
        if rules.literal_keys {
            // Read as YAML, too, to find them; what else that finds means nothing for JSON.
            match read_yaml(text, rules, budget) {
                Err(e) if e.message.starts_with(REPEATED) => return Err(e),
                _ => {}
            }
        }
        return Ok(vec![value]);
    }
    read_yaml(text, rules, budget)
}

/// Begins the message about a repeated key.
const REPEATED: &str = "the key occurs twice: ";

fn read_yaml(text: &str, rules: Rules, budget: &mut AliasBudget) -> Result<Vec<Value>, YamlError> {
    let mut reader = Reader {
        parser: Parser::new_from_str(text),
        rules,
        anchors: HashMap::new(),
        budget,
        nodes: 0,
        open_end: (!text.ends_with('\n')).then_some(text.len()),
    };
    let mut documents = Vec::new();
    loop {
        let (event, span) = reader.next()?;
        match event {
            Event::StreamEnd { .. } => return Ok(documents),
            Event::DocumentStart { .. } => reader.anchors.clear(),
            Event::StreamStart { .. } | Event::DocumentEnd { .. } => {}
            event => {
                let document = reader.node(event, span, 0)?;
                if !document.is_null() {
                    documents.push(document);
                }
            }
        }
    }
}

/// The single document of a text; `null` when there is none. Errors as [`parse_documents`], and
/// when there are several.
pub fn parse(text: &str) -> Result<Value, YamlError> {
    single(parse_documents(text)?)
}

fn single(mut documents: Vec<Value>) -> Result<Value, YamlError> {
    match documents.len() {
        0 | 1 => Ok(documents.pop().unwrap_or(Value::Null)),
        n => Err(YamlError {
            line: None,
            message: format!("one document is expected, the text has {n}"),
        }),
    }
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    rules: Rules,
    anchors: HashMap<usize, (Value, Size)>,
    budget: &'a mut AliasBudget,
    nodes: usize,
    /// Where the text ends, when its last line has no line break. A block text there has none
    /// either; the parser adds one.
    open_end: Option<usize>,
}

impl<'a> Reader<'a> {
    /// The next event that says something about data.
    fn next(&mut self) -> Result<(Event<'a>, Span), YamlError> {
        loop {
            match self.parser.next_event() {
                None => {
                    return Err(YamlError {
                        line: None,
                        message: "the text ends within a document".into(),
                    });
                }
                Some(Err(e)) => {
                    return Err(YamlError {
                        line: Some(e.marker().line()),
                        message: first_line(&e.info()),
                    });
                }
                Some(Ok((Event::Comment { .. } | Event::Anchor { .. }, _))) => {}
                Some(Ok(event)) => return Ok(event),
            }
        }
    }

    fn count(&mut self, nodes: usize, span: Span) -> Result<(), YamlError> {
        self.nodes = self.nodes.saturating_add(nodes);
        if self.nodes > MAX_NODES {
            return Err(error(
                span,
                format!("more than {MAX_NODES} values, those repeated by aliases included"),
            ));
        }
        Ok(())
    }

    fn node(&mut self, event: Event<'a>, span: Span, depth: usize) -> Result<Value, YamlError> {
        if depth > MAX_DEPTH {
            return Err(too_deep(span));
        }
        self.count(1, span)?;
        let (value, anchor) = match event {
            Event::Scalar {
                value: text,
                style,
                anchor_id: anchor,
                tag,
                ..
            } => {
                let is_block = matches!(
                    style,
                    ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. }
                );
                let at_end = is_block
                    && self
                        .open_end
                        .is_some_and(|end| span.byte_range().is_some_and(|range| range.end >= end));
                let text = if at_end {
                    text.strip_suffix('\n').unwrap_or(&text)
                } else {
                    &text
                };
                (
                    scalar(text, style, tag.as_deref())
                        .map_err(|cause| error(span, cause.to_string()))?,
                    anchor,
                )
            }
            Event::SequenceStart {
                anchor_id: anchor, ..
            } => {
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd { .. }, _) => break (Value::Array(items), anchor),
                        (event, span) => items.push(self.node(event, span, depth + 1)?),
                    }
                }
            }
            Event::MappingStart {
                anchor_id: anchor, ..
            } => (self.map(depth)?, anchor),
            Event::Alias { .. } if !self.rules.in_file => {
                return Err(error(span, NO_ALIASES.into()));
            }
            Event::Alias { anchor_id: id, .. } => {
                let (value, size) = self
                    .anchors
                    .get(&id)
                    .ok_or_else(|| error(span, "an alias contains itself".into()))?;
                if depth + size.height > MAX_DEPTH {
                    return Err(too_deep(span));
                }
                self.budget
                    .charge(*size)
                    .map_err(|cause| error(span, cause.to_string()))?;
                let value = value.clone();
                let nodes = size.nodes;
                self.count(nodes, span)?;
                return Ok(value);
            }
            Event::UnresolvedAlias { name, .. } => {
                return Err(error(span, format!("unknown anchor '{name}' referenced")));
            }
            _ => return Err(error(span, "a value is expected".into())),
        };
        if anchor != 0 && self.rules.in_file {
            let size = Size::of(&value);
            self.budget
                .charge(size)
                .map_err(|cause| error(span, cause.to_string()))?;
            self.anchors.insert(anchor, (value.clone(), size));
        }
        Ok(value)
    }

    fn map(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut map = Map::new();
        let mut merged: Vec<Map<String, Value>> = Vec::new();
        loop {
            let (event, span) = match self.next()? {
                (Event::MappingEnd { .. }, _) => break,
                other => other,
            };
            let plain_key = match &event {
                Event::Scalar {
                    value,
                    style: ScalarStyle::Plain { .. },
                    tag,
                    ..
                } => Some((&**value, tag)),
                _ => None,
            };
            let is_merge = matches!(plain_key, Some(("<<", None)));
            if self.rules.in_file
                && let Some((key, _)) = plain_key
                && let Some(message) = false_indentation(key)
            {
                return Err(error(span, message));
            }
            let written = match &event {
                Event::Scalar { value: text, .. } if self.rules.literal_keys => Some(text.clone()),
                _ => None,
            };
            let key = match (written, self.node(event, span, depth + 1)?) {
                (_, Value::String(s)) => s,
                (Some(written), _) => written.into_owned(),
                (None, Value::Bool(b)) => b.to_string(),
                (None, Value::Number(n)) => n.to_string(),
                (None, Value::Null) => "null".to_owned(),
                (None, Value::Array(_) | Value::Object(_)) => {
                    return Err(error(span, "a key must be a scalar".into()));
                }
            };
            let at = span;
            let (event, span) = self.next()?;
            let value = self.node(event, span, depth + 1)?;
            if !is_merge {
                match map.entry(key) {
                    Entry::Vacant(free) => {
                        free.insert(value);
                    }
                    Entry::Occupied(earlier) if self.rules.literal_keys => {
                        let key = crate::quote(earlier.key());
                        return Err(error(at, format!("{REPEATED}{key}")));
                    }
                    Entry::Occupied(earlier) => *earlier.into_mut() = value,
                }
                continue;
            }
            let sources = match value {
                Value::Object(m) => vec![m],
                Value::Array(items) => items
                    .into_iter()
                    .map(|i| {
                        if let Value::Object(m) = i {
                            Some(m)
                        } else {
                            None
                        }
                    })
                    .collect::<Option<_>>()
                    .ok_or_else(|| {
                        error(
                            span,
                            "map merge requires map or sequence of maps as the value".into(),
                        )
                    })?,
                _ => {
                    return Err(error(
                        span,
                        "map merge requires map or sequence of maps as the value".into(),
                    ));
                }
            };
            merged.extend(sources);
        }
        // Own keys win over merged ones, earlier sources over later ones.
        for source in merged {
            for (k, v) in source {
                map.entry(k).or_insert(v);
            }
        }
        Ok(Value::Object(map))
    }
}

/// What is wrong with a key that begins with a blank that is none for YAML, as text from a web page
/// has: it stands elsewhere than it seems.
pub fn false_indentation(key: &str) -> Option<String> {
    let first = key
        .chars()
        .next()
        .filter(|c| !c.is_ascii() && (c.is_whitespace() || *c == '\u{200b}'))?;
    Some(format!(
        "the line is indented with U+{:04X}, which only looks like a blank: replace it by spaces",
        u32::from(first)
    ))
}

fn error(span: Span, message: String) -> YamlError {
    YamlError {
        line: Some(span.start.line()),
        message,
    }
}

fn too_deep(span: Span) -> YamlError {
    error(
        span,
        format!("lists and maps are nested deeper than {MAX_DEPTH}"),
    )
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

/// Why a scalar has no JSON value.
#[derive(Debug, thiserror::Error)]
enum ScalarError {
    #[error("cannot decode {} as a !!{tag}", crate::quote(.text))]
    WrongTag { text: String, tag: String },
    #[error("tag !!{tag} is not supported")]
    UnsupportedTag { tag: String },
    #[error("json: unsupported value: {0}")]
    NotFinite(&'static str),
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, ScalarError> {
    match tag.map(Tag::core_suffix) {
        None if matches!(style, ScalarStyle::Plain { .. }) => plain(text),
        // Quoted, or with a tag of somebody's own.
        None | Some(None) => Ok(Value::String(text.to_owned())),
        Some(Some("str")) => Ok(Value::String(text.to_owned())),
        Some(Some(tag @ ("int" | "float" | "bool" | "null"))) => {
            let value = plain(text)?;
            let fits = match tag {
                "int" => value.is_i64() || value.is_u64(),
                "float" => value.is_number(),
                "bool" => value.is_boolean(),
                _ => value.is_null(),
            };
            if fits {
                Ok(value)
            } else {
                Err(ScalarError::WrongTag {
                    text: text.to_owned(),
                    tag: tag.to_owned(),
                })
            }
        }
        Some(Some("timestamp")) => Ok(Value::String(text.to_owned())),
        Some(Some(other)) => Err(ScalarError::UnsupportedTag {
            tag: other.to_owned(),
        }),
    }
}

/// A plain scalar by the rules of YAML 1.1.
fn plain(text: &str) -> Result<Value, ScalarError> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return Ok(Value::Bool(true));
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return Ok(Value::Bool(false));
        }
        "" | "~" | "null" | "Null" | "NULL" => return Ok(Value::Null),
        ".nan" | ".NaN" | ".NAN" => return Err(ScalarError::NotFinite("NaN")),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            return Err(ScalarError::NotFinite("+Inf"));
        }
        "-.inf" | "-.Inf" | "-.INF" => return Err(ScalarError::NotFinite("-Inf")),
        _ => {}
    }
    if text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
        let digits = text.replace('_', "");
        if let Some(n) = integer(&digits) {
            return Ok(Value::Number(n));
        }
        // A text as long as this is no number of a configuration; it would cost time to read.
        if digits.len() <= 64
            && is_float(&digits)
            && let Some(n) = digits.parse::<f64>().ok().and_then(Number::from_f64)
        {
            return Ok(Value::Number(n));
        }
    }
    Ok(Value::String(text.to_owned()))
}

/// An integer with Go's prefixes: `0x`, `0o` or `0` (octal), `0b`.
fn integer(text: &str) -> Option<Number> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let prefixed = |lower: &str, upper: &str| {
        digits
            .strip_prefix(lower)
            .or_else(|| digits.strip_prefix(upper))
    };
    let (digits, radix) = if let Some(rest) = prefixed("0x", "0X") {
        (rest, 16)
    } else if let Some(rest) = prefixed("0o", "0O") {
        (rest, 8)
    } else if let Some(rest) = prefixed("0b", "0B") {
        (rest, 2)
    } else if digits.len() > 1 && digits.starts_with('0') {
        (digits, 8)
    } else {
        (digits, 10)
    };
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return None;
    }
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    if negative {
        0i64.checked_sub_unsigned(magnitude).map(Number::from)
    } else {
        Some(Number::from(magnitude))
    }
}

/// `[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?`
fn is_float(text: &str) -> bool {
    let rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (mantissa, exponent) = match rest.split_once(['e', 'E']) {
        Some((m, e)) => (m, Some(e.strip_prefix(['-', '+']).unwrap_or(e))),
        None => (rest, None),
    };
    let digits = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    let mantissa_ok = match mantissa.split_once('.') {
        Some(("", fraction)) => !fraction.is_empty() && digits(fraction),
        Some((whole, fraction)) => digits(whole) && digits(fraction),
        None => !mantissa.is_empty() && digits(mantissa),
    };
    mantissa_ok && exponent.is_none_or(|e| !e.is_empty() && digits(e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn scalars() {
        for (text, want) in [
            ("yes", json!(true)),
            ("No", json!(false)),
            ("on", json!(true)),
            ("y", json!(true)),
            ("yEs", json!("yEs")),
            ("'yes'", json!("yes")),
            ("\"no\"", json!("no")),
            ("~", json!(null)),
            ("null", json!(null)),
            ("nULL", json!("nULL")),
            ("010", json!(8)),
            ("08", json!(8.0)),
            ("0o17", json!(15)),
            ("0x1F", json!(31)),
            ("-0x10", json!(-16)),
            ("0b101", json!(5)),
            ("1_000", json!(1000)),
            ("+5", json!(5)),
            ("18446744073709551615", json!(18_446_744_073_709_551_615u64)),
            ("-9223372036854775808", json!(i64::MIN)),
            ("18446744073709551616", json!(18_446_744_073_709_551_616.0)),
            ("1.5", json!(1.5)),
            (".5", json!(0.5)),
            ("1e3", json!(1000.0)),
            ("1.2.3", json!("1.2.3")),
            ("10.0.0.1", json!("10.0.0.1")),
            ("1h", json!("1h")),
            ("-", json!([null])),
            ("-x", json!("-x")),
            ("2020-01-02", json!("2020-01-02")),
            ("2020-01-02T03:04:05Z", json!("2020-01-02T03:04:05Z")),
            ("12:30", json!("12:30")),
            ("!!str 5", json!("5")),
            ("!!int \"5\"", json!(5)),
            ("!mine 5", json!("5")),
            ("|\n  a\n  b\n", json!("a\nb\n")),
            (">-\n  a\n  b\n", json!("a b")),
        ] {
            assert_eq!(
                parse(&format!("v: {text}"))
                    .or_else(|_| parse(&format!("v:\n  {text}")))
                    .unwrap(),
                json!({ "v": want }),
                "{text}"
            );
        }
    }

    #[test]
    fn structure() {
        assert_eq!(
            parse("a: 1\na: 2").unwrap(),
            json!({"a": 2}),
            "the last of equal keys counts"
        );
        assert_eq!(
            parse("1: a\ntrue: b\n1.5: c\n~: d").unwrap(),
            json!({"1": "a", "true": "b", "1.5": "c", "null": "d"})
        );
        assert_eq!(
            parse("y: 1").unwrap(),
            json!({"true": 1}),
            "keys are resolved as values are"
        );
        assert_eq!(
            parse("x: &a {k: 1}\nz: *a").unwrap(),
            json!({"x": {"k": 1}, "z": {"k": 1}})
        );
        assert_eq!(
            parse("x: &a {k: 1, l: 2}\nw:\n  <<: *a\n  k: 3\nz:\n  <<: [*a, {m: 4, k: 9}]")
                .unwrap(),
            json!({"x": {"k": 1, "l": 2}, "w": {"k": 3, "l": 2}, "z": {"k": 1, "l": 2, "m": 4}})
        );
        assert_eq!(parse("{\"a\":\t1}").unwrap(), json!({"a": 1}));
        assert_eq!(
            parse_documents("---\n---\na: 1\n---\n# nothing\n---\nb: 2\n...\n").unwrap(),
            [json!({"a": 1}), json!({"b": 2})]
        );
        assert_eq!(parse_documents("").unwrap(), Vec::<Value>::new());
        assert_eq!(
            parse_documents("a: |\n  b\n  c\n").unwrap(),
            [json!({"a": "b\nc\n"})]
        );
        assert_eq!(
            parse_documents("a: |\n  b\n  c").unwrap(),
            [json!({"a": "b\nc"})]
        );
        assert_eq!(
            parse_documents("a: |\n  b\nc: |\n  d").unwrap(),
            [json!({"a": "b\n", "c": "d"})]
        );
        assert_eq!(
            parse_documents("# only a comment\n").unwrap(),
            Vec::<Value>::new()
        );
        assert_eq!(parse("").unwrap(), Value::Null);
    }

    #[test]
    fn files_have_a_key_once() {
        assert_eq!(
            parse_file("a: yes\nb: {a: 1}\n").unwrap(),
            json!({"a": true, "b": {"a": 1}})
        );
        assert_eq!(
            parse_file("x: &x {a: 1}\nz:\n  <<: *x\n  a: 2\n").unwrap()["z"],
            json!({"a": 2})
        );
        assert_eq!(
            parse_file("on: 1\n010: {y: no}\n").unwrap(),
            json!({"on": 1, "010": {"y": false}})
        );
        let twice = YamlError {
            line: Some(3),
            message: "the key occurs twice: \"a\"".to_owned(),
        };
        assert_eq!(parse_file("a: 1\nb: 2\na: 1\n"), Err(twice.clone()));
        assert_eq!(parse_file("{\"a\": 1,\n\"b\": 2,\n\"a\": 1}"), Err(twice));
        assert_eq!(
            parse_file("{\"a\": \"\\ud83d\\ude00\",\t\"b\": 1}").unwrap(),
            json!({"a": "\u{1f600}", "b": 1})
        );
        assert!(parse_file("a: 1\n---\nb: 2\n").is_err());
        assert!(
            parse_file("a:\u{a0}1\nb: 2\n")
                .unwrap_err()
                .message
                .contains("in line 1 U+00A0")
        );
    }

    #[test]
    fn snippets() {
        assert_eq!(
            parse_snippet("a: &x 1\n---\nb: 2").unwrap(),
            json!({"a": 1})
        );
        assert_eq!(parse_snippet("").unwrap(), Value::Null);
        let refused = YamlError {
            line: Some(2),
            message: NO_ALIASES.to_owned(),
        };
        assert_eq!(parse_snippet("a: &x 1\nb: *x"), Err(refused.clone()));
        assert_eq!(parse_snippet("a: &x {}\n<<: *x"), Err(refused));
    }

    #[test]
    fn refused_with_a_line() {
        let line = |text: &str| parse_documents(text).unwrap_err().line;
        assert_eq!(line("a: 1\nb: [1, 2\nc: 3\n"), Some(3));
        assert_eq!(line("a: 1\nb: *x\n"), Some(2));
        assert_eq!(line("a: 1\n\n? [1, 2]\n: x\n"), Some(3));
        assert_eq!(line("a: 1\nb: .inf\n"), Some(2));
        assert_eq!(line("a: 1\nb: !!int x\n"), Some(2));
        assert_eq!(line("a: &x\n  b: *x\n"), Some(2));
        assert_eq!(line("a: 1\nb:\n  <<: 5\n"), Some(3));
        assert_eq!(line("mtls:\n\u{a0}\u{a0}enabledBackend: ca\n"), Some(2));
        assert_eq!(line("a:\n  b:\n  \u{2003}- c: 1\n"), Some(3));
        assert!(
            parse("a: \u{a0}b\n\"\u{a0}c\": d\n").is_ok(),
            "in values and in quotes it is meant"
        );
        assert!(
            parse("a: 1\n---\nb: 2\n")
                .unwrap_err()
                .to_string()
                .contains("one document is expected, the text has 2")
        );
        assert!(
            parse("a: 1\nb: *x\n")
                .unwrap_err()
                .to_string()
                .starts_with("yaml: line 2: ")
        );
    }

    #[test]
    fn limits() {
        assert!(parse(&"[".repeat(5000)).is_err());
        let deep = format!("{}1{}", "[".repeat(99), "]".repeat(99));
        assert!(parse(&format!("a: {deep}")).is_ok());
        let too_deep = format!("{}1{}", "[".repeat(101), "]".repeat(101));
        assert!(parse(&format!("a: {too_deep}")).is_err());
        // Nine levels of nine aliases each would be 387 million values.
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x]\n");
        for i in 1..9 {
            let previous = format!("*a{}, ", i - 1).repeat(9);
            bomb.push_str(&format!(
                "a{i}: &a{i} [{}]\n",
                previous.trim_end_matches(", ")
            ));
        }
        assert!(
            parse(&bomb)
                .unwrap_err()
                .message
                .starts_with("anchors and aliases repeat more than 64 MiB")
        );
        let nulls = format!("a: &a [{}]\nb: [{}]", "~,".repeat(1000), "*a,".repeat(2001));
        assert!(
            parse(&nulls)
                .unwrap_err()
                .message
                .starts_with("more than 2000000 values")
        );
        assert_eq!(
            parse_documents(&" ".repeat(MAX_BYTES + 1))
                .unwrap_err()
                .line,
            None
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]
        #[test]
        fn never_panics(text in "[-a-z0-9:&*!<>|{}\\[\\],'\"#%~\\n\\t .]{0,80}") {
            let _ = parse_documents(&text);
        }
    }
}
