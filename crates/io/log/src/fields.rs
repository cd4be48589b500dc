//! Fields of log lines: whatever stands in them, they are on one line and of bounded length.

use ikada_text::escape::{escape_json, push_escaped};
use std::fmt::{self, Debug, Write};
use tracing::{
    field::{Field, Visit},
    span::Record,
};
use tracing_subscriber::{
    field::RecordFields,
    fmt::{FormatFields, FormattedFields, format::Writer},
};

/// Longest text of a field, bytes.
pub const LONGEST: usize = 4096;

/// The formatter of all fields, of events and of spans. As JSON they are the inside of an object.
pub struct Fields {
    pub json: bool,
}

/// Takes text while there is room; then what makes the text is told to stop.
struct Bounded {
    text: String,
    escape: bool,
    full: bool,
}

impl Write for Bounded {
    fn write_str(&mut self, s: &str) -> fmt::Result {
        for c in s.chars() {
            if self.text.len() >= LONGEST {
                self.full = true;
                return Err(fmt::Error);
            }
            if self.escape {
                push_escaped(&mut self.text, c)
            } else {
                self.text.push(c)
            }
        }
        Ok(())
    }
}

fn bounded(escape: bool, value: fmt::Arguments<'_>) -> String {
    let mut out = Bounded {
        text: String::new(),
        escape,
        full: false,
    };
    // An error is either that it is full, or of what makes the text: then there is as much as it
    // made.
    out.write_fmt(value).ok();
    if out.full {
        out.text.push_str("… (cut)");
    }
    out.text
}

/// A JSON text that shows itself.
pub fn quoted(text: &str) -> String {
    let json = serde_json::to_string(text).unwrap_or_default();
    escape_json(&json).into_owned()
}

struct Visitor<'a> {
    out: Writer<'a>,
    json: bool,
    empty: bool,
    result: fmt::Result,
}

impl Visitor<'_> {
    /// `text` is escaped and, as JSON, a whole value.
    fn put(&mut self, field: &Field, text: &str) {
        let name = field.name().strip_prefix("r#").unwrap_or(field.name());
        // Where a line of the crate `log` comes from; the line itself says it.
        if name.starts_with("log.") || self.result.is_err() {
            return;
        }
        let first = std::mem::replace(&mut self.empty, false);
        self.result = if self.json {
            write!(
                self.out,
                "{}{}:{text}",
                if first { "" } else { "," },
                quoted(name)
            )
        } else {
            let space = if first { "" } else { " " };
            match (name, self.out.has_ansi_escapes()) {
                ("message", _) => write!(self.out, "{space}{text}"),
                (_, true) => write!(self.out, "{space}\x1b[3m{name}\x1b[0m\x1b[2m=\x1b[0m{text}"),
                (_, false) => write!(self.out, "{space}{name}={text}"),
            }
        };
    }
    fn text(&mut self, field: &Field, value: fmt::Arguments<'_>) {
        let text = bounded(!self.json, value);
        let text = if self.json { quoted(&text) } else { text };
        self.put(field, &text);
    }
}

impl Visit for Visitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.text(field, format_args!("{value:?}"));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        if self.json || field.name() == "message" {
            self.text(field, format_args!("{value}"))
        } else {
            self.text(field, format_args!("{value:?}"))
        }
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, &value.to_string());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, &value.to_string());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, &value.to_string());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.put(field, &value.to_string())
        } else {
            self.text(field, format_args!("{value}"))
        }
    }
}

impl<'w> FormatFields<'w> for Fields {
    fn format_fields<R: RecordFields>(&self, out: Writer<'w>, fields: R) -> fmt::Result {
        let mut visitor = Visitor {
            out,
            json: self.json,
            empty: true,
            result: Ok(()),
        };
        fields.record(&mut visitor);
        visitor.result
    }
    fn add_fields(
        &self,
        current: &'w mut FormattedFields<Self>,
        fields: &Record<'_>,
    ) -> fmt::Result {
        if !current.fields.is_empty() {
            current.fields.push(if self.json { ',' } else { ' ' });
        }
        self.format_fields(current.as_writer(), fields)
    }
}
