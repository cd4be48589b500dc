//! Standard output, and JSON and YAML for people.

#![expect(clippy::disallowed_methods, reason = "this module wraps them")]

use super::progress;
use anyhow::Context;
use ikada_model::escape::{escape_json, is_unsafe, push_escaped};
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::Value;
use std::{
    cell::RefCell,
    io::{IsTerminal, stderr, stdout},
};

fn needs_escape(c: char) -> bool {
    !matches!(c, ' '..='~' | '\n' | '\t') && is_unsafe(c)
}

/// Text for a terminal: what others stored or answered cannot move its cursor.
pub fn shown(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for part in text.split_inclusive(needs_escape) {
        let safe = part.strip_suffix(needs_escape).unwrap_or(part);
        out.push_str(safe);
        part[safe.len()..]
            .chars()
            .for_each(|c| push_escaped(&mut out, c));
    }
    out
}

/// Says something on standard error that is no failure.
pub fn warn(text: &str) {
    note(format_args!(
        "Warning: {}\n",
        ikada_model::escape::escape(text)
    ));
}

/// Writes to standard error. Unlike `eprint!` it ignores a failure, so a closed pipe or a full disk
/// neither stops a command halfway nor changes its exit status.
pub fn note(text: std::fmt::Arguments<'_>) {
    let _ = progress::write_to(stderr(), text.to_string().as_bytes());
}

/// Writes text to standard output, as it is [`shown`]; a closed pipe (`| head`) ends the program
/// quietly.
///
/// # Errors
/// Any other failure.
pub fn write(bytes: &[u8]) -> anyhow::Result<()> {
    write_unescaped(&shown(&String::from_utf8_lossy(bytes)))
}

/// Whether standard output is a terminal.
pub fn is_terminal() -> bool {
    stdout().is_terminal()
}

/// Clears the terminal, and moves its cursor to the top.
pub fn clear_screen() -> anyhow::Result<()> {
    write_unescaped("\u{1b}[H\u{1b}[2J")
}

fn write_unescaped(text: &str) -> anyhow::Result<()> {
    match progress::write_to(stdout(), text.as_bytes()) {
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        result => result.context("cannot write to standard output"),
    }
}

/// Writes a line.
///
/// # Errors
/// As [`write`].
pub fn line(text: &str) -> anyhow::Result<()> {
    write(format!("{text}\n").as_bytes())
}

/// A number of bytes for people.
pub fn size(bytes: u64) -> String {
    match bytes {
        0..0x10_0000 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        0x10_0000..0x4000_0000 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

/// What follows a list from which `count` items are left out.
pub fn and_more(count: usize) -> String {
    match count {
        0 => String::new(),
        _ => format!(" and {count} more"),
    }
}

/// The first `limit` names, and the number of the others.
pub fn first_names(names: impl ExactSizeIterator<Item: Into<String>>, limit: usize) -> String {
    let more = and_more(names.len().saturating_sub(limit));
    let first: Vec<String> = names.take(limit).map(Into::into).collect();
    first.join(", ") + &more
}

/// Indents JSON by two spaces and keeps the order of its keys. `json` is valid JSON.
pub fn pretty_json(json: &str) -> String {
    let newline = |out: &mut String, depth: usize| {
        out.push('\n');
        out.extend(std::iter::repeat_n("  ", depth));
    };

    let mut out = String::with_capacity(json.len() * 2);
    let mut depth = 0usize;
    let mut rest = json.trim_ascii_start();
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest));
        rest = after.trim_ascii_start();

        match token.as_bytes() {
            b"{" | b"[" if rest.starts_with(['}', ']']) => {
                out.extend([token, &rest[..1]]);
                rest = rest[1..].trim_ascii_start();
            }
            b"{" | b"[" => {
                depth += 1;
                out.push_str(token);
                newline(&mut out, depth);
            }
            b"}" | b"]" => {
                depth = depth.saturating_sub(1);
                newline(&mut out, depth);
                out.push_str(token);
            }
            b"," => {
                out.push(',');
                newline(&mut out, depth);
            }
            b":" => out.push_str(": "),
            _ => out.push_str(&escape_json(token)),
        }
    }
    out
}

/// The length of the string with which JSON begins, or else that of its first character.
fn token_length(json: &str) -> usize {
    if !json.starts_with('"') {
        return json.ceil_char_boundary(1);
    }

    let mut is_escaped = false;
    let end = json.bytes().skip(1).position(|byte| {
        let ends = !is_escaped && byte == b'"';
        is_escaped = !is_escaped && byte == b'\\';
        ends
    });
    end.map_or(json.len(), |at| at + 2)
}

/// What a terminal would not show, in double quotes as YAML escapes it.
fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if is_unsafe(c) => out.push_str(&format!("\\U{:08x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Stands for a text that the YAML writer would not escape as far as a terminal needs it.
const STAND_IN: &str = "escaped-text-of-this-output";

/// A value as the YAML writer sees it.
#[derive(Clone, Copy)]
struct YamlNode<'a> {
    value: &'a Value,
    /// The fields that come before the others.
    first: &'a [&'a str],
    /// The quoted text for each [`STAND_IN`] so far.
    set_aside: &'a RefCell<Vec<String>>,
}

impl<'a> YamlNode<'a> {
    fn child(self, value: &'a Value) -> Self {
        YamlNode {
            value,
            first: &[],
            ..self
        }
    }

    fn text(self, text: &'a str) -> &'a str {
        if !text.contains(needs_escape) && !text.contains(STAND_IN) {
            return text;
        }
        self.set_aside.borrow_mut().push(quoted(text));
        STAND_IN
    }
}

impl Serialize for YamlNode<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.value {
            Value::String(text) => to.serialize_str(self.text(text)),
            Value::Array(items) => to.collect_seq(items.iter().map(|item| self.child(item))),
            Value::Object(fields) => {
                let mut map = to.serialize_map(Some(fields.len()))?;
                for is_first in [true, false] {
                    for (name, value) in fields {
                        if self.first.contains(&name.as_str()) == is_first {
                            map.serialize_entry(self.text(name), &self.child(value))?;
                        }
                    }
                }
                map.end()
            }
            scalar => scalar.serialize(to),
        }
    }
}

/// YAML of a value, keys sorted.
///
/// # Errors
/// The value cannot be written.
pub fn yaml(value: &Value) -> anyhow::Result<String> {
    yaml_with_first(value, &[])
}

fn yaml_with_first(value: &Value, first: &[&str]) -> anyhow::Result<String> {
    let set_aside = RefCell::default();
    let node = YamlNode {
        value,
        first,
        set_aside: &set_aside,
    };
    let written = serde_saphyr::to_string(&node).context("cannot write YAML")?;

    let mut quoted = set_aside.into_inner().into_iter();
    let mut text = String::with_capacity(written.len());
    for part in written.split(STAND_IN) {
        text.push_str(part);
        text.extend(quoted.next());
    }
    if !text.ends_with('\n') {
        text.push('\n');
    }
    Ok(text)
}

/// YAML of one resource: meta data first, as kumactl prints it.
///
/// # Errors
/// As [`yaml`].
pub fn resource_yaml(resource: &Value) -> anyhow::Result<String> {
    const META: [&str; 7] = [
        "creationTime",
        "kri",
        "labels",
        "mesh",
        "modificationTime",
        "name",
        "type",
    ];
    yaml_with_first(resource, &META)
}

/// Writes a line to standard error, with its control characters escaped.
pub fn note_line(text: &str) {
    note(format_args!("{}\n", shown(text)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn json_keeps_order_and_text() {
        let text = "{\"type\":\"Mesh\",\"a\":[1,{\"b c\":\"x: [\\\"y\\\", {z}\\\\\"}],\n \
                    \"e\":[],\"f\": { } }";
        let pretty = pretty_json(text);
        assert_eq!(
            pretty,
            "{\n  \"type\": \"Mesh\",\n  \"a\": [\n    1,\n    {\n      \"b c\": \"x: [\\\"y\\\", \
             {z}\\\\\"\n    }\n  ],\n  \"e\": [],\n  \"f\": {}\n}"
        );
        let same = |t: &str| serde_json::from_str::<Value>(t).unwrap();
        assert_eq!(same(text), same(&pretty));
    }

    #[test]
    fn nothing_that_is_stored_reaches_the_terminal_as_a_command() {
        let evil = "a\u{1b}[2J\u{9b}1A\r\u{202e}\"\\\0b\nc\u{e0041}";
        let value = json!({"name": evil, "map": {evil: [evil]}, "plain": "x\ny\tz", "a": STAND_IN});
        let safe = |text: &str| {
            assert!(
                !text.contains(|c| is_unsafe(c) && !matches!(c, '\n' | '\t')),
                "{text:?}"
            )
        };
        let json = pretty_json(&value.to_string());
        safe(&json);
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), value);
        let yaml = resource_yaml(&value).unwrap();
        safe(&yaml);
        assert_eq!(ikada_cli::parse_yaml(&yaml).unwrap(), value, "{yaml}");
        safe(&shown(evil));
        assert_eq!(shown("a\tb\n"), "a\tb\n");
    }

    #[test]
    fn yaml_reads_back_and_starts_with_meta() {
        let value = json!({
            "type": "Mesh",
            "name": "a",
            "aspec": {
                "list": [{"x": "yes", "n": "1"}, "~", "a: b", ""],
                "empty": [],
                "none": null,
                "map": {},
            },
        });
        let text = resource_yaml(&value).unwrap();
        assert!(text.starts_with("name: a\ntype: Mesh\n"), "{text}");
        assert_eq!(ikada_cli::parse_yaml(&text).unwrap(), value, "{text}");
    }
}
