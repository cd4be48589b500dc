//! Forwards Envoy's standard output and standard error, escaped like this program's own log. Envoy
//! prints values from policies and requests unchanged, so they could otherwise send commands to a
//! terminal. A log destination that fails or stalls does not reach Envoy either.

use ikada_model::escape::{escape_json, push_escaped};
use std::{
    collections::HashSet,
    io::{self, BufRead, BufReader, PipeReader, Read},
};
use tokio::sync::oneshot;

/// A longer line is forwarded in pieces, and shorter ones in batches of about this many bytes.
const PIECE: usize = 256 << 10;
/// Envoy has fewer fields than this that it marks as work in progress.
const MAX_REMEMBERED: usize = 64;

/// Envoy warns of a field that it marks as work in progress once for each use, and every HTTP
/// listener uses `allow_custom_methods`.
#[derive(Default)]
struct FieldWarnings(HashSet<String>);

impl FieldWarnings {
    fn is_repeated(&mut self, line: &str) -> bool {
        let Some((_, warning)) = line.split_once("][warning][misc] ") else {
            return false;
        };
        let Some((field, _)) = warning.split_once(" is marked as work-in-progress") else {
            return false;
        };

        let is_repeated = self.0.contains(field);
        if self.0.len() < MAX_REMEMBERED {
            self.0.insert(field.to_owned());
        }
        is_repeated
    }
}

/// Starts a thread that forwards what is written to the pipe. The receiver completes when the pipe
/// is closed and empty.
pub fn forward_from(
    reader: PipeReader,
    sink: &'static ikada_log::Sink,
) -> io::Result<oneshot::Receiver<()>> {
    let (finish, finished) = oneshot::channel();
    std::thread::Builder::new()
        .name("envoy-output".to_owned())
        .spawn(move || {
            let is_log = std::ptr::eq(sink, ikada_log::stderr());
            forward(reader, is_log, |lines| sink.send(lines.as_bytes()));
            let _ = finish.send(());
        })?;
    Ok(finished)
}

/// `is_log` is false for standard output, where requests can put any text into access logs.
fn forward(from: impl Read, is_log: bool, mut send: impl FnMut(&str)) {
    let mut reader = BufReader::with_capacity(64 << 10, from);
    let mut line = Vec::new();
    let mut batch = String::new();
    let mut field_warnings = FieldWarnings::default();
    while reader
        .by_ref()
        .take(PIECE as u64)
        .read_until(b'\n', &mut line)
        .is_ok_and(|length| length > 0)
    {
        let text = String::from_utf8_lossy(&line);
        if !(is_log && field_warnings.is_repeated(&text)) {
            push_line(&mut batch, &text);
        }
        line.clear();
        if batch.len() >= PIECE || !(batch.is_empty() || reader.buffer().contains(&b'\n')) {
            send(&batch);
            batch.clear();
        }
    }
}

/// Tabs stay, since access log formats use them as separators. A JSON access log line stays valid
/// JSON.
fn push_line(out: &mut String, line: &str) {
    let line = if line.starts_with('{') {
        escape_json(line)
    } else {
        line.into()
    };
    if line
        .bytes()
        .all(|byte| matches!(byte, b' '..=b'~' | b'\n' | b'\t'))
    {
        return out.push_str(&line);
    }
    line.chars().for_each(|c| {
        if matches!(c, '\n' | '\t') {
            out.push(c)
        } else {
            push_escaped(out, c)
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(bytes: &[u8]) -> String {
        let mut all = String::new();
        forward(bytes, true, |lines| all.push_str(lines));
        all
    }

    #[test]
    fn control_characters_are_escaped_and_the_rest_is_unchanged() {
        assert_eq!(
            forwarded("a\u{1b}]0;title\u{7}\rb\u{9b}\u{202e}\n".as_bytes()),
            "a\\u{1b}]0;title\\u{7}\\rb\\u{9b}\\u{202e}\n"
        );
        assert_eq!(forwarded(b"raw \x9b byte"), "raw \u{fffd} byte");
        let plain = format!("GET\t/größe\n\n{}\nlast", "x".repeat(3 * PIECE));
        assert!(forwarded(plain.as_bytes()) == plain);
    }

    #[test]
    fn the_warning_about_a_field_is_forwarded_once() {
        let warning = |time: u32, field: &str| {
            format!("[{time}][7][warning][misc] field {field} is marked as work-in-progress.\n")
        };
        let lines = [
            warning(1, "a"),
            warning(2, "a"),
            warning(3, "b"),
            warning(4, "a"),
        ];

        assert_eq!(
            forwarded(lines.concat().as_bytes()),
            warning(1, "a") + &warning(3, "b")
        );
    }

    #[test]
    fn a_json_line_keeps_its_meaning() {
        let line = "{\"agent\":\"\u{9b}2J\u{202e}\"}\n";
        let escaped = forwarded(line.as_bytes());
        let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        assert!(
            escaped.is_ascii() && value(&escaped) == value(line),
            "{escaped}"
        );
    }
}
