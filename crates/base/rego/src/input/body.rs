//! Decides whether a body is whole, and parses it by its content type.

use super::{Malformed, Request, multipart, url};
use serde_json::Value;
use std::collections::BTreeMap;

/// The beginnings of the names of character sets that keep the meaning of ASCII's bytes.
const ASCII_CHARSETS: [&str; 12] = [
    "utf-8",
    "utf8",
    "us-ascii",
    "ascii",
    "iso-8859-",
    "latin",
    "windows-125",
    "koi8-",
    "shift_jis",
    "euc-",
    "gb",
    "big5",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Json,
    Form,
    Multipart,
}

impl Format {
    /// OPA's plugin looks for these texts anywhere in the header, apart from `+json`.
    const MARKS: [(&str, Format); 4] = [
        ("application/json", Format::Json),
        ("+json", Format::Json),
        ("application/x-www-form-urlencoded", Format::Form),
        ("multipart/form-data", Format::Multipart),
    ];

    fn of(content_type: &str) -> Result<Option<Format>, Malformed> {
        let content_type = content_type.to_ascii_lowercase();
        let mut named = Format::MARKS
            .iter()
            .filter(|(mark, _)| content_type.contains(mark))
            .map(|(_, format)| *format);
        let first = named.next();
        if named.any(|other| Some(other) != first) {
            return Err(Malformed::ContentType);
        }
        Ok(first)
    }
}

/// The value of a header of the form `subject; name=value; name="value"`.
pub(super) struct Parameters {
    /// It is in lower case, as the names are.
    pub subject: String,
    values: BTreeMap<String, String>,
}

impl Parameters {
    pub fn parse(header: &str) -> Result<Parameters, Malformed> {
        let (subject, mut rest) = header.split_once(';').unwrap_or((header, ""));
        let mut values = BTreeMap::new();
        while !rest.trim().is_empty() {
            let (name, after) = rest.split_once('=').ok_or(Malformed::ContentType)?;
            let name = name.trim().to_ascii_lowercase();
            let (value, after) = leading_value(after.trim_start()).ok_or(Malformed::ContentType)?;
            if name.contains([';', '"', ' ']) || values.insert(name, value).is_some() {
                return Err(Malformed::ContentType);
            }
            rest = after;
        }
        Ok(Parameters {
            subject: subject.trim().to_ascii_lowercase(),
            values,
        })
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Whether a parameter also has a form of RFC 2231, which only some servers prefer.
    pub fn is_extended(&self, name: &str) -> bool {
        let prefix = format!("{name}*");
        self.values.keys().any(|key| key.starts_with(&prefix))
    }

    pub fn check_charset(&self) -> Result<(), Malformed> {
        let charset = self.get("charset").unwrap_or("utf-8").to_ascii_lowercase();
        let is_readable = ASCII_CHARSETS.iter().any(|name| charset.starts_with(name));
        if is_readable && !self.is_extended("charset") {
            Ok(())
        } else {
            Err(Malformed::Encoding)
        }
    }
}

/// Returns the value of a parameter, and what follows its semicolon.
fn leading_value(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_once(';').unwrap_or((text, ""));
        let value = value.trim_end();
        return (!value.contains(['"', ',', ' '])).then(|| (value.to_owned(), rest));
    };
    let mut value = String::new();
    let mut characters = quoted.chars();
    loop {
        match characters.next()? {
            '"' => break,
            // Any other backslash stands for itself, as in the path of a file on Windows.
            '\\' if characters.as_str().starts_with(['"', '\\']) => value.push(characters.next()?),
            other => value.push(other),
        }
    }
    match characters.as_str().trim_start() {
        "" => Some((value, "")),
        rest => Some((value, rest.strip_prefix(';')?)),
    }
}

impl Request {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Whether the application may get more of the body than the modules do.
    ///
    /// Envoy's own header is not enough. It says that a body is whole if the client pauses after
    /// exactly the largest size, and Envoy reads no body of a request for an upgrade.
    pub(super) fn is_truncated(&self) -> bool {
        if self.header("x-envoy-auth-partial-body") == Some("true") {
            return true;
        }
        let length = self.header("content-length");
        match (
            length.and_then(|text| text.parse::<usize>().ok()),
            self.max_body,
        ) {
            (Some(length), Some(_)) => length > self.body.len(),
            (Some(length), None) => !self.body.is_empty() && length > self.body.len(),
            (None, Some(largest)) => {
                let is_unread = self.header("x-envoy-auth-partial-body").is_none()
                    && self.header("transfer-encoding").is_some();
                is_unread || self.body.len() >= largest
            }
            (None, None) => false,
        }
    }

    /// Returns null for an empty body, and for a content type that has no parser.
    pub(super) fn parsed_body(&self) -> Result<Value, Malformed> {
        if self.body.is_empty() {
            return Ok(Value::Null);
        }
        let content_type = self.header("content-type").unwrap_or_default();
        let Some(format) = Format::of(content_type)? else {
            return Ok(Value::Null);
        };
        let encoding = self.header("content-encoding").unwrap_or_default();
        if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity") {
            return Err(Malformed::Encoding);
        }
        let parameters = Parameters::parse(content_type)?;
        parameters.check_charset()?;
        match format {
            Format::Json => serde_json::from_slice(&self.body).map_err(|_| Malformed::Json),
            Format::Form => url::form(&self.body),
            Format::Multipart => {
                let boundary = parameters
                    .get("boundary")
                    .filter(|boundary| !boundary.is_empty() && !parameters.is_extended("boundary"))
                    .ok_or(Malformed::Multipart)?;
                multipart::fields(&self.body, boundary)
            }
        }
    }
}
