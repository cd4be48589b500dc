//! Standard output, and JSON and YAML for people.

use anyhow::Context;
use ikada_model::escape::{escape_json, is_unsafe, push_escaped};
use serde_json::{Map, Value};
use std::io::Write;

/// Text for a terminal: what others stored or answered cannot move its cursor.
pub fn shown(text: &str) -> String {
    let needs_escape = |c: char| !matches!(c, ' '..='~' | '\n' | '\t') && is_unsafe(c);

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
    let _ = std::io::stderr().write_fmt(text);
}

/// Writes text to standard output, as it is [`shown`]; a closed pipe (`| head`) ends the program
/// quietly.
///
/// # Errors
/// Any other failure.
pub fn write(bytes: &[u8]) -> anyhow::Result<()> {
    let text = shown(&String::from_utf8_lossy(bytes));
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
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

/// Replaces texts that have to be escaped by words, which are given with them.
fn set_aside(value: &mut Value, odd: &mut Vec<(String, String)>) {
    let is_odd = |text: &str| text.contains(|c| is_unsafe(c) && !matches!(c, '\n' | '\t'));
    let mut word = |text: &str| {
        let word = format!("escaped-text-{}-of-this-output", odd.len());
        odd.push((word.clone(), quoted(text)));
        word
    };
    match value {
        Value::String(text) if is_odd(text) => *text = word(text),
        Value::Array(items) => items.iter_mut().for_each(|item| set_aside(item, odd)),
        Value::Object(map) => {
            if map.keys().any(|k| is_odd(k)) {
                *map = std::mem::take(map)
                    .into_iter()
                    .map(|(k, v)| if is_odd(&k) { (word(&k), v) } else { (k, v) })
                    .collect();
            }
            map.values_mut().for_each(|v| set_aside(v, odd));
        }
        _ => {}
    }
}

/// YAML of a value, keys sorted.
///
/// # Errors
/// The value cannot be written.
pub fn yaml(value: &Value) -> anyhow::Result<String> {
    let mut odd = Vec::new();
    let mut value = value.clone();
    set_aside(&mut value, &mut odd);
    let mut text = serde_saphyr::to_string(&value).context("cannot write YAML")?;
    for (word, escaped) in &odd {
        text = text.replacen(word, escaped, 1);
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
    let Value::Object(all) = resource else {
        return yaml(resource);
    };
    let (meta, rest): (Map<_, _>, Map<_, _>) = all
        .clone()
        .into_iter()
        .partition(|(k, _)| META.contains(&k.as_str()));
    let mut text = String::new();
    for part in [meta, rest] {
        if !part.is_empty() {
            text.push_str(&yaml(&Value::Object(part))?);
        }
    }
    Ok(text)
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
        let value = json!({"name": evil, "map": {evil: [evil]}, "plain": "x\ny\tz"});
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
