//! What an HTTP connection manager does to the path of a request before any filter sees it.

use crate::reader::PathSettings;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use hcm::http_connection_manager::PathWithEscapedSlashesAction as SlashAction;
use ikada_model::request_path::{self, is_unreserved};

/// The result of normalization. The paths include the query.
pub(crate) enum Normalized {
    Path(String),
    /// Envoy answers with status 307.
    Redirect(String),
    /// Envoy answers with status 400.
    Rejected,
}

/// Splits a path before its query.
pub(crate) fn split_query(target: &str) -> (&str, &str) {
    target.split_at(target.find('?').unwrap_or(target.len()))
}

/// Applies the settings of a connection manager in Envoy's order: escaped slashes,
/// `normalize_path`, `merge_slashes`.
pub(crate) fn normalized(settings: PathSettings, target: &str) -> Normalized {
    let (given, query) = split_query(target);
    let unescaped = given
        .replace("%2f", "/")
        .replace("%2F", "/")
        .replace("%5c", "\\")
        .replace("%5C", "\\");
    let on_slashes = if unescaped == given {
        SlashAction::KeepUnchanged
    } else {
        settings.on_escaped_slashes
    };
    if target.contains('#')
        || on_slashes == SlashAction::RejectRequest
        || settings.normalizes && given.contains("%00")
    {
        return Normalized::Rejected;
    }

    let mut path = match on_slashes {
        SlashAction::UnescapeAndForward | SlashAction::UnescapeAndRedirect => unescaped,
        _ => given.to_owned(),
    };
    if settings.normalizes {
        path = resolve_dots(&recode(&without_dot_parameters(&path)));
    }
    if settings.merges_slashes && path.contains("//") {
        let segments: Vec<&str> = path
            .split('/')
            .filter(|segment| !segment.is_empty())
            .collect();
        path = format!(
            "/{}{}",
            segments.join("/"),
            if path.ends_with('/') { "/" } else { "" }
        );
    }

    if on_slashes == SlashAction::UnescapeAndRedirect {
        Normalized::Redirect(path + query)
    } else {
        Normalized::Path(path + query)
    }
}

/// Envoy does this before it decodes, so `%2e%2e;x` becomes a dot segment only in the next proxy.
fn without_dot_parameters(path: &str) -> String {
    let segments = path
        .split('/')
        .map(|segment| match segment.split_once(';') {
            Some((dots @ ("." | ".."), _)) => dots,
            _ => segment,
        });
    segments.collect::<Vec<_>>().join("/")
}

/// The byte that `text` begins with, and the length of its spelling.
fn first(text: &[u8]) -> Option<(u8, usize)> {
    let digit = |at: usize| u8::try_from(char::from(*text.get(at)?).to_digit(16)?).ok();
    Some(match (*text.first()?, digit(1).zip(digit(2))) {
        (b'%', Some((high, low))) => (high * 16 + low, 3),
        (byte, _) => (byte, 1),
    })
}

/// Decodes unreserved bytes, encodes unsafe ones, and turns backslashes into slashes.
fn recode(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    let digit = |text: &[u8]| {
        first(text)
            .filter(|(byte, _)| byte.is_ascii_hexdigit())
            .map(|(_, length)| length)
    };
    while let Some((byte, length)) = first(rest) {
        let (spelling, after) = rest.split_at(length);
        match byte {
            _ if is_unreserved(byte) => out.push(char::from(byte)),
            _ if length == 3 => out.extend(spelling.iter().copied().map(char::from)),
            b'\\' => out.push('/'),
            // Decoding must not produce a new escape.
            b'%' if digit(after).is_some_and(|length| digit(&after[length..]).is_some()) => {
                out.push_str("%25")
            }
            _ if byte.is_ascii_graphic() && !b"\"<>^`{|}".contains(&byte) => {
                out.push(char::from(byte))
            }
            _ => out.push_str(&format!("%{byte:02X}")),
        }
        rest = after;
    }
    out
}

fn resolve_dots(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let mut segments = path.strip_prefix('/').unwrap_or(path).split('/').peekable();
    while let Some(segment) = segments.next() {
        if segment == ".." {
            kept.pop();
        }
        if !matches!(segment, "." | "..") {
            kept.push(segment);
        } else if segments.peek().is_none() {
            kept.push("");
        }
    }
    format!("/{}", kept.join("/"))
}

/// The path of a request that the path of a permission matches.
pub(crate) fn example_path(template: &str) -> String {
    let spelling = |part| match part {
        request_path::Part::Byte(byte) if byte.is_ascii_graphic() && !b"%?#".contains(&byte) => {
            char::from(byte).to_string()
        }
        request_path::Part::Byte(byte) => format!("%{byte:02X}"),
        _ => "x".to_owned(),
    };
    request_path::template(template)
        .into_iter()
        .map(spelling)
        .collect()
}
