//! Parses a body by its content type.

use super::{Malformed, Request, multipart, url};
use crate::evaluator::{Value, parse_json};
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
        // These have binary frames around their messages, even as `application/grpc+json`.
        let is_framed = ["application/grpc", "application/connect+"]
            .iter()
            .any(|prefix| content_type.starts_with(prefix));
        let mut named = Format::MARKS
            .iter()
            .filter(|(mark, _)| content_type.contains(mark) && !(is_framed && *mark == "+json"))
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
            // Some clients send a parameter without a value, as in `application/json; utf-8`.
            let (word, after) = rest.split_once(';').unwrap_or((rest, ""));
            if !word.contains(['=', '"', ',']) {
                rest = after;
                continue;
            }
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

/// Returns null for an empty body, and for a content type that has no parser.
pub(super) fn parse(request: &Request) -> Result<Value, Malformed> {
    if request.body.is_empty() {
        return Ok(Value::Null);
    }
    let content_type = request.header("content-type").unwrap_or_default();
    let Some(format) = Format::of(content_type)? else {
        return Ok(Value::Null);
    };
    let encoding = request.header("content-encoding").unwrap_or_default();
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity") {
        return Err(Malformed::Encoding);
    }
    let parameters = Parameters::parse(content_type)?;
    parameters.check_charset()?;
    match format {
        Format::Json => parse_json(&request.body).ok_or(Malformed::Json),
        Format::Form => url::form(&request.body).map(Value::from),
        Format::Multipart => {
            let boundary = parameters
                .get("boundary")
                .filter(|boundary| !boundary.is_empty() && !parameters.is_extended("boundary"))
                .ok_or(Malformed::Multipart)?;
            multipart::fields(&request.body, boundary)
        }
    }
}
