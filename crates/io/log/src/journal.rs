//! Gives each line its priority in systemd's journal, so that `journalctl -p warning` finds
//! warnings. The journal removes the prefixes, which sd-daemon(3) describes.

use nix::sys::stat::fstat;
use std::io::{self, Write};

const ERROR: &[u8] = b"<3>";
const WARNING: &[u8] = b"<4>";
const DEBUG: &[u8] = b"<7>";

/// A child process inherits the variable, also if its standard error is a pipe.
pub fn has_stderr() -> bool {
    let own = fstat(io::stderr()).map(|file| format!("{}:{}", file.st_dev, file.st_ino));
    own.is_ok_and(|own| std::env::var("JOURNAL_STREAM").is_ok_and(|journal| journal == own))
}

/// Reads the level of a line of ours, as text or JSON, or of Envoy's. It stands before the message,
/// so a message cannot change it.
fn prefix(line: &[u8]) -> &'static [u8] {
    let level = match line.first() {
        // `[2027-01-01 10:00:00.000][7][warning]`
        Some(b'[') => line.split(|byte| *byte == b'[').nth(3),
        // `{"timestamp":"2027-01-01T10:00:00.000000Z","level":"WARN"`
        Some(b'{') => line.split(|byte| *byte == b'"').nth(7),
        // `2027-01-01T10:00:00.000000Z  WARN`
        Some(b'0'..=b'9') => {
            let words = line.split(|byte| *byte == b' ');
            words.filter(|word| !word.is_empty()).nth(1)
        }
        _ => line.split(|byte| *byte == b' ').next(),
    };

    match level.unwrap_or_default() {
        b"ERROR" | b"error]" | b"critical]" => ERROR,
        // The programs give these to `print_error`.
        b"Error:" | b"ikada-cp:" => ERROR,
        b"WARN" | b"warning]" => WARNING,
        b"DEBUG" | b"TRACE" | b"debug]" | b"trace]" => DEBUG,
        _ => b"",
    }
}

pub struct JournalWriter<W> {
    out: W,
    /// A very long line comes in pieces.
    is_within_line: bool,
}

impl<W> JournalWriter<W> {
    pub fn new(out: W) -> Self {
        JournalWriter {
            out,
            is_within_line: false,
        }
    }
}

impl<W: Write> Write for JournalWriter<W> {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut prefixed = Vec::with_capacity(lines.len() + WARNING.len());
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_within_line {
                prefixed.extend_from_slice(prefix(line));
            }
            prefixed.extend_from_slice(line);
            self.is_within_line = !line.ends_with(b"\n");
        }

        self.out.write_all(&prefixed)?;
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(pieces: &[&str]) -> String {
        let mut writer = JournalWriter::new(Vec::new());
        for piece in pieces {
            writer.write_all(piece.as_bytes()).unwrap();
        }
        String::from_utf8(writer.out).unwrap()
    }

    #[test]
    fn a_line_gets_the_priority_of_its_level_and_not_of_its_message() {
        for (line, priority) in [
            ("2027-01-01T10:00:00.0Z  WARN ERROR\n", "<4>"),
            ("2027-01-01T10:00:00.0Z ERROR failed\n", "<3>"),
            ("2027-01-01T10:00:00.0Z  INFO WARN\n", ""),
            ("{\"timestamp\":\"2027\",\"level\":\"WARN\"}\n", "<4>"),
            ("[2027-01-01 10:00:00.0][7][warning][main] text\n", "<4>"),
            ("[2027-01-01 10:00:00.0][7][info][main] [error]\n", ""),
            ("Error: cannot start\n", "<3>"),
            ("ikada-cp: invalid settings\n", "<3>"),
            ("\n", ""),
        ] {
            assert_eq!(
                written(&[line, line]),
                format!("{priority}{line}").repeat(2)
            );
        }
    }

    #[test]
    fn the_rest_of_a_long_line_gets_no_prefix() {
        assert_eq!(written(&["a ", "Error: b\n"]), "a Error: b\n");
    }
}
