//! Rules shared by flat kinds.

use crate::{
    go_regex,
    labels::{TAG_PROTOCOL, TAG_SERVICE},
    protocol::is_known,
    violation::{Path, Violations},
};
use serde_json::{Map, Value};
use std::net::IpAddr;

/// Names already used and the like.
pub const EMPTY: &str = "cannot be empty";
/// A section that must be there.
pub const UNDEFINED: &str = "has to be defined";
/// A duration or number that must be there.
pub const ABOVE_ZERO: &str = "has to be greater than 0";
/// A selector or tags that name no service.
pub const SERVICE_MISSING: &str = "mandatory tag \"kuma.io/service\" is missing";
const PORT: &str = "port must be in the range [1, 65535]";
const POSITIVE: &str = "must have a positive value";
const PROTOCOLS: &str = "Allowed values: grpc, http, http2, kafka, tcp";

/// Tags or another map of texts, empty when absent; keys in byte order.
pub fn text_map<'a>(value: &'a Value, field: &str) -> Vec<(&'a str, &'a str)> {
    let map = value
        .get(field)
        .and_then(Value::as_object)
        .into_iter()
        .flat_map(Map::iter);
    let mut pairs: Vec<_> = map
        .map(|(k, v)| (k.as_str(), v.as_str().unwrap_or("")))
        .collect();
    pairs.sort_unstable();
    pairs
}

/// 1…65535.
pub fn port(at: &Path, port: u64, out: &mut Violations) {
    if !(1..=65535).contains(&port) {
        out.add(at, PORT);
    }
}

/// An IP address as Go's `net.ParseIP` reads it.
pub fn ip(text: &str) -> Option<IpAddr> {
    text.parse().ok()
}

/// An IP address, `/` and the length of a prefix, as Go's `net.ParseCIDR` reads them.
pub fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else {
        return false;
    };
    let most = match ip(address) {
        Some(IpAddr::V4(_)) => 32,
        Some(IpAddr::V6(_)) => 128,
        None => return false,
    };
    length.bytes().all(|b| b.is_ascii_digit()) && length.parse::<u8>().is_ok_and(|n| n <= most)
}

/// Address of a proxy or service: an IP address or a DNS name. The field is `<at>.address`.
pub fn address(at: &Path, address: &str, out: &mut Violations) {
    let at = at.field("address");
    if address.is_empty() {
        out.add(at, "address can't be empty");
    } else if matches!(address, "0.0.0.0" | "::") {
        out.add(at, "must not be 0.0.0.0 or ::");
    } else if ip(address).is_none() && !is_dns_name(address) {
        out.add(at, "address has to be valid IP address or domain name");
    }
}

/// Dot-separated labels of letters, digits, `_` and inner or final `-`, at most 255 bytes without
/// the dots; a final `.` or `_` is fine.
pub fn is_dns_name(text: &str) -> bool {
    let body = text.strip_suffix(['.', '_']).unwrap_or(text);
    if text.bytes().filter(|b| *b != b'.').count() > 255 {
        return false;
    }
    body.split('.').all(|label| {
        let bytes = label.as_bytes();
        (1..=63).contains(&bytes.len())
            && bytes.first().is_some_and(|b| *b != b'-')
            && bytes
                .iter()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-'))
    })
}

/// Which values a tag may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TagValues {
    /// Those of a proxy or service.
    Real,
    /// Those of a selector: `/` is legal, and `*` means any value.
    Selector,
}

/// Characters and emptiness of tags.
pub fn tags(at: &Path, tags: &[(&str, &str)], values: TagValues, out: &mut Violations) {
    for (key, value) in tags {
        tag_name(at, key, out);
        tag_value(&at.key(key), value, values, out);
    }
}

/// Letters, digits and the signs that names and values of tags share.
fn is_tag_character(b: u8) -> bool {
    b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_' | b':')
}

/// The characters of a tag's name are legal.
pub fn is_tag_name(name: &str) -> bool {
    name.bytes().all(|b| is_tag_character(b) || b == b'/')
}

/// The name of a tag in the map at `at`.
pub fn tag_name(at: &Path, name: &str, out: &mut Violations) {
    if name.is_empty() {
        out.add(at, "tag name must be non-empty");
    }
    if !is_tag_name(name) {
        out.add(
            at.key(name),
            "tag name must consist of alphanumeric characters, dots, dashes, slashes and \
             underscores",
        );
    }
}

/// The value of a tag; `at` is the tag itself.
pub fn tag_value(at: &Path, value: &str, values: TagValues, out: &mut Violations) {
    if value.is_empty() {
        out.add(at, "tag value must be non-empty");
    }
    match values {
        TagValues::Real if !value.bytes().all(is_tag_character) => {
            out.add(
                at,
                "tag value must consist of alphanumeric characters, dots, dashes and underscores",
            );
        }
        TagValues::Selector if value != "*" && !is_tag_name(value) => out.add(
            at,
            "tag value must consist of alphanumeric characters, dots, dashes, slashes and \
             underscores or be \"*\"",
        ),
        _ => {}
    }
}

/// Tag `kuma.io/service` is there.
pub fn has_service(pairs: &[(&str, &str)]) -> bool {
    pairs.iter().any(|(k, _)| *k == TAG_SERVICE)
}

/// Tag `kuma.io/protocol` holds a protocol that the control plane knows.
pub fn protocol_tag(at: &Path, pairs: &[(&str, &str)], out: &mut Violations) {
    if let Some((_, value)) = pairs.iter().find(|(k, _)| *k == TAG_PROTOCOL)
        && !is_known(value)
    {
        let quoted = crate::go::quote(value);
        out.add(
            at.key(TAG_PROTOCOL),
            format!("tag \"{TAG_PROTOCOL}\" has an invalid value {quoted}. {PROTOCOLS}"),
        );
    }
}

/// A field that holds a protocol.
pub fn protocol(at: &Path, value: &str, out: &mut Violations) {
    if !is_known(value) {
        out.add(
            at,
            format!(
                "has an invalid value {}. {PROTOCOLS}",
                crate::go::quote(value)
            ),
        );
    }
}

/// Nanoseconds of a canonical protobuf duration, 0 when absent.
pub fn nanos(value: Option<&Value>) -> i64 {
    value
        .and_then(Value::as_str)
        .and_then(|s| crate::go::parse_duration(s).ok())
        .unwrap_or(0)
}

/// A canonical protobuf duration that must be there and positive.
pub fn positive_duration(at: &Path, value: Option<&Value>, out: &mut Violations) {
    let nanos = nanos(value);
    if nanos == 0 {
        out.add(at, POSITIVE);
    } else if nanos < 0 {
        out.add(at, "must have a valid value");
    }
}

/// A canonical protobuf duration that may be absent, and is positive otherwise.
pub fn optional_duration(at: &Path, value: Option<&Value>, out: &mut Violations) {
    if value.is_some() && nanos(value) <= 0 {
        out.add(at, "has to be greater than 0 when defined");
    }
}

/// Between 0 and 100.
pub fn is_percentage(value: &Value) -> bool {
    value.as_f64().is_some_and(|p| (0.0..=100.0).contains(&p))
}

/// A percentage.
pub fn percentage(at: &Path, value: &Value, out: &mut Violations) {
    if !is_percentage(value) {
        out.add(at, "has to be in [0.0 - 100.0] range");
    }
}

/// A number that must not be 0.
pub fn threshold(at: &Path, value: u64, out: &mut Violations) {
    if value == 0 {
        out.add(at, POSITIVE);
    }
}

/// A path of a URL: starts with `/`, no control characters, sound percent-escapes.
pub fn is_url_path(text: &str) -> bool {
    text.starts_with('/') && has_sound_escapes(text)
}

/// No control characters or blanks, and every `%` is followed by two hexadecimal digits.
pub fn has_sound_escapes(text: &str) -> bool {
    let bytes = text.as_bytes();
    !bytes.iter().any(|b| *b <= b' ' || *b == 0x7f)
        && bytes
            .iter()
            .enumerate()
            .filter(|(_, b)| **b == b'%')
            .all(|(i, _)| {
                let hex = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_hexdigit);
                hex(i + 1) && hex(i + 2)
            })
}

/// Bytes of a regular expression. Its syntax tree takes some hundred times as much.
const MAX_EXPRESSION: usize = 16 << 10;

/// Why a string is not accepted as a regular expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    #[error("regular expressions have at most {MAX_EXPRESSION} bytes here")]
    TooLong,
    #[error(transparent)]
    Syntax(#[from] go_regex::RegexError),
}

/// Whether a text is a regular expression in Go's syntax; the error is Go's. It is not compiled: a
/// program for it can take many thousand times as much memory and time.
pub fn regular_expression(text: &str) -> Result<(), ExpressionError> {
    if text.len() > MAX_EXPRESSION {
        return Err(ExpressionError::TooLong);
    }
    go_regex::translate(text)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_names() {
        for ok in ["a", "kuma.io", "a.b.", "a_b.c", "kibana", "1.2.3", "a-"] {
            assert!(is_dns_name(ok), "{ok}");
        }
        for bad in ["", "..>_<..", "-a", "a..b", "a b", &"a".repeat(64), "a.b.."] {
            assert!(!is_dns_name(bad), "{bad}");
        }
    }

    #[test]
    fn ranges() {
        for ok in ["10.0.0.0/8", "0.0.0.0/0", "fd00::/64", "::1/128"] {
            assert!(is_cidr(ok), "{ok}");
        }
        for bad in [
            "10.0.0.0",
            "10.0.0.0/33",
            "10.0.0.0/+8",
            "10.0.0.0/",
            "fd00::/129",
            "a/8",
            "/8",
        ] {
            assert!(!is_cidr(bad), "{bad}");
        }
    }

    #[test]
    fn regular_expressions() {
        let long = r"\w".repeat(MAX_EXPRESSION / 2);
        for ok in [
            "",
            "a|b",
            r"^http\.(in|out)_[0-9]{3}$",
            r"[\w-]+\p{Greek}",
            "rq{.*}",
            &long,
        ] {
            assert_eq!(regular_expression(ok), Ok(()), "{ok:.40}");
        }
        for (bad, reason) in [
            ("(", "error parsing regexp: missing closing ): `(`"),
            (
                "a{1001}",
                "error parsing regexp: invalid repeat count: `{1001}`",
            ),
            (
                &format!("{long}a"),
                "regular expressions have at most 16384 bytes here",
            ),
        ] {
            assert_eq!(
                regular_expression(bad).unwrap_err().to_string(),
                reason,
                "{bad:.40}"
            );
        }
    }

    #[test]
    fn url_paths() {
        assert!(
            is_url_path("/a%20b")
                && !is_url_path("a")
                && !is_url_path("/%2")
                && !is_url_path("/a b")
        );
    }
}
