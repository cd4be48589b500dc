//! Text of strangers on its way to a log or a terminal: nothing in it may move the cursor, begin a
//! line or hide what follows.

use std::{borrow::Cow, fmt::Write};

/// Whether a character does something other than showing itself: controls, line separators, marks
/// without width or that turn the direction.
pub fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
        )
        || matches!(c, '\u{e0000}'..='\u{e007f}')
}

/// Appends a character, escaped as in a Rust string when it has to be.
pub fn push_escaped(out: &mut String, c: char) {
    if is_unsafe(c) {
        out.extend(c.escape_default())
    } else {
        out.push(c)
    }
}

/// One line that shows itself and nothing else.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_but(text, &[])
}

/// The same with line breaks left alone.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_but(text, &['\n'])
}

fn escape_but<'a>(text: &'a str, keep: &[char]) -> Cow<'a, str> {
    let bad = |c: char| is_unsafe(c) && !keep.contains(&c);
    if !text.contains(bad) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if bad(c) {
            push_escaped(&mut out, c)
        } else {
            out.push(c)
        }
    }
    Cow::Owned(out)
}

/// JSON (or YAML that quotes such texts) that means the same and has only characters that show
/// themselves. `json` is valid, so that they can only be within its texts; blanks between them
/// stay.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    let bad = |c: char| is_unsafe(c) && !matches!(c, '\n' | '\r' | '\t');
    if !json.contains(bad) {
        return Cow::Borrowed(json);
    }
    let mut out = String::with_capacity(json.len() + 16);
    for c in json.chars() {
        if bad(c) {
            // Writing to a String cannot fail.
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(out, "\\u{unit:04x}");
            }
        } else {
            out.push(c);
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_but_text_is_left() {
        assert!(matches!(escape("größer als 筏 \\ \"x\""), Cow::Borrowed(_)));
        assert_eq!(
            escape("a\nb\r\t\u{1b}[2J\u{9b}\u{202e}\0"),
            "a\\nb\\r\\t\\u{1b}[2J\\u{9b}\\u{202e}\\u{0}"
        );
        assert_eq!(escape_lines("a\nb\r"), "a\nb\\r");
        let json = "{\n\t\"a\": \"\u{7f}\u{9b}\u{e0041}\\n\"}";
        let safe = escape_json(json);
        assert_eq!(safe, "{\n\t\"a\": \"\\u007f\\u009b\\udb40\\udc41\\n\"}");
        let value = |t: &str| serde_json::from_str::<serde_json::Value>(t).unwrap();
        assert_eq!(value(json), value(&safe));
    }
}
