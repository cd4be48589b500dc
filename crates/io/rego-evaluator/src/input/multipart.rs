//! Parses `multipart/form-data`.
//!
//! Servers disagree about bodies that bend the format, so a lenient parser would let a client show
//! one form to the modules and another to the application. This one rejects such bodies.

use super::{Malformed, body::Parameters};
use crate::evaluator::{Value, parse_json};
use memchr::memmem;
use std::collections::BTreeMap;

const LINE_END: &[u8] = b"\r\n";

/// Returns the values of the parts, by name. A part of the type JSON is parsed.
pub(super) fn fields(body: &[u8], boundary: &str) -> Result<Value, Malformed> {
    let delimiter = format!("--{boundary}");
    let mut fields: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut starts = memmem::find_iter(body, &delimiter);
    let first = starts.next().ok_or(Malformed::Multipart)?;
    if first > 0 && !body[..first].ends_with(LINE_END) {
        return Err(Malformed::Multipart);
    }
    let mut position = first + delimiter.len();
    for next in starts {
        let part = body[position..next]
            .strip_prefix(LINE_END)
            .and_then(|part| part.strip_suffix(LINE_END))
            .ok_or(Malformed::Multipart)?;
        let (name, value) = field(part)?;
        fields.entry(name).or_default().push(value);
        position = next + delimiter.len();
    }
    if body[position..].trim_ascii_end() != b"--" {
        return Err(Malformed::Multipart);
    }
    let field = |(name, values): (String, Vec<Value>)| (Value::from(name), Value::from(values));
    Ok(BTreeMap::from_iter(fields.into_iter().map(field)).into())
}

fn field(part: &[u8]) -> Result<(String, Value), Malformed> {
    let (head, content) = match memmem::find(part, b"\r\n\r\n") {
        Some(end) => (&part[..end], &part[end + 4..]),
        None => (part.strip_suffix(LINE_END).unwrap_or(part), &[][..]),
    };
    let head = String::from_utf8_lossy(head);
    let headers = headers(&head).ok_or(Malformed::Multipart)?;
    let header = |name: &str| headers.get(name).copied();
    let is_plain = |encoding: &str| {
        ["7bit", "8bit", "binary"]
            .iter()
            .any(|plain| plain.eq_ignore_ascii_case(encoding))
    };
    if !header("content-transfer-encoding").is_none_or(is_plain) {
        return Err(Malformed::Encoding);
    }
    let disposition = Parameters::parse(header("content-disposition").unwrap_or_default())?;
    let name = disposition
        .get("name")
        .filter(|_| disposition.subject == "form-data" && !disposition.is_extended("name"))
        .ok_or(Malformed::Multipart)?;
    let content_type = Parameters::parse(header("content-type").unwrap_or_default())?;
    if disposition.get("filename").is_none() {
        content_type.check_charset()?;
    }
    let value = if content_type.subject.contains("application/json") {
        parse_json(content).ok_or(Malformed::Json)?
    } else {
        String::from_utf8_lossy(content).into_owned().into()
    };
    Ok((name.to_owned(), value))
}

/// Returns `None` for a repeated header, a folded line, and a bare CR or LF.
fn headers(head: &str) -> Option<BTreeMap<String, &str>> {
    let mut headers = BTreeMap::new();
    for line in head.split("\r\n") {
        let (name, value) = line.split_once(':')?;
        let is_valid = name.bytes().all(|byte| byte.is_ascii_graphic())
            && !value.contains(['\r', '\n'])
            && headers
                .insert(name.to_ascii_lowercase(), value.trim())
                .is_none();
        if !is_valid {
            return None;
        }
    }
    Some(headers)
}
