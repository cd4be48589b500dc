//! Parses paths, queries and forms as Go's `net/url` does, which OPA's Envoy plugin uses.

use super::Malformed;
use percent_encoding::percent_decode;
use serde_json::Value;
use std::collections::BTreeMap;

fn unescape(text: &[u8]) -> Result<String, Malformed> {
    let is_escape = |rest: &[u8]| {
        rest.get(..2)
            .is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if !text.split(|byte| *byte == b'%').skip(1).all(is_escape) {
        return Err(Malformed::Escape);
    }
    Ok(percent_decode(text).decode_utf8_lossy().into_owned())
}

/// Returns the values of a query or a form, by name.
pub(super) fn form(text: &[u8]) -> Result<Value, Malformed> {
    if text.contains(&b';') {
        return Err(Malformed::Semicolon);
    }
    let spaced = |byte: &u8| if *byte == b'+' { b' ' } else { *byte };
    let text: Vec<u8> = text.iter().map(spaced).collect();
    let mut fields: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let pairs = text.split(|byte| *byte == b'&');
    for pair in pairs.filter(|pair| !pair.is_empty()) {
        let mut halves = pair.splitn(2, |byte| *byte == b'=');
        let name = unescape(halves.next().unwrap_or_default())?;
        let value = unescape(halves.next().unwrap_or_default())?;
        fields.entry(name).or_default().push(value);
    }
    Ok(Value::from_iter(fields))
}

/// The segments of a path without its query.
pub(super) struct Segments {
    pub exact: Vec<String>,
    /// What a lenient server reads, if that differs. Such a server takes `\` for `/`, and drops
    /// `;parameters`, `.` and repeated slashes.
    pub lenient: Option<Vec<String>>,
}

impl Segments {
    pub fn parse(path: &str) -> Result<Segments, Malformed> {
        let path = unescape(path.as_bytes())?;
        let exact: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let mut lenient: Vec<&str> = path
            .split(['/', '\\'])
            .map(|segment| segment.split_once(';').map_or(segment, |(name, _)| name))
            .collect();
        // Envoy has resolved each `..` that it could see.
        if lenient.contains(&"..") {
            return Err(Malformed::HiddenParent);
        }
        let is_named = |segment: &&str| !matches!(*segment, "" | ".");
        let is_folder = !lenient.last().is_some_and(is_named);
        lenient.retain(is_named);
        if is_folder {
            lenient.push("");
        }
        let owned = |segments: &[&str]| segments.iter().map(|&name| name.to_owned()).collect();
        Ok(Segments {
            lenient: (lenient != exact || path.starts_with("//")).then(|| owned(&lenient)),
            exact: owned(&exact),
        })
    }
}
