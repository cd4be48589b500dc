//! The conditions of a permission on the path and the method of a request.
//!
//! Servers disagree about some spellings of a path. A `deny` therefore matches if any server could
//! take the request for its path, and an `allow` only if every server would.

use super::matches::{extension, or, single};
use crate::wire::{encode::pack, proto::boolv, resources::Hcm};
use envoy_types::pb::{
    envoy::{
        extensions::filters::network::http_connection_manager::v3::http_connection_manager::PathWithEscapedSlashesAction,
        r#type::matcher::v3::HttpRequestHeaderMatchInput,
    },
    xds::r#type::matcher::v3::{
        RegexMatcher,
        matcher::matcher_list::{Predicate, predicate::MatchType},
        regex_matcher::{EngineType, GoogleRe2},
        string_matcher::MatchPattern,
    },
};
use ikada_message::message;
use ikada_model::{
    kinds::mesh_traffic_permission::{AmbiguousSlashes, PathMatch, PathMatchType, RequestMatch},
    mesh::MeshBehaviour,
    request_path::{self, Part},
};
use serde::Deserialize;
use serde_json::Value;

/// The optional `;` parameters of a segment, which Java servers drop.
const PARAMETERS: &str = "(?:(?:;|%3[Bb])[^/?]*)?";
/// The optional query, which is part of the header `:path`. `\C` is any byte, whereas `.` would not
/// match invalid UTF-8.
const QUERY: &str = r"(?:\?\C*)?";
/// The same with any further segments.
const BELOW: &str = r"(?:[/?]\C*)?";
/// The paths whose segments depend on the server: they have an escaped slash, an empty segment, or
/// a dot segment with parameters.
const AMBIGUOUS: &str = r"[^?]*(?:%2[Ff]|%5[Cc]|//|/(?:;|%3[Bb])[^/?]*/|/\.\.?(?:;|%3[Bb]))\C*";
/// The methods with a small letter. Some servers take `post` for `POST`.
const AMBIGUOUS_METHOD: &str = ".*[a-z].*";

/// The predicates that a request must all meet. It is `None` if the conditions cannot be read.
pub(super) fn predicates(
    item: &Value,
    denies: bool,
    behaviour: MeshBehaviour,
) -> Option<Vec<Predicate>> {
    if ["path", "method", "methods"]
        .iter()
        .all(|field| item[field].is_null())
    {
        return Some(Vec::new());
    }
    let RequestMatch {
        method,
        methods,
        path,
        ..
    } = RequestMatch::deserialize(item).ok()?;
    let mut all = Vec::new();
    if let Some(mut methods) = methods.or(method.map(|method| vec![method])) {
        // Most servers answer HEAD by running the handler of GET.
        if denies && methods.iter().any(|method| method == "GET") {
            methods.push("HEAD".to_owned());
        }
        methods.sort();
        methods.dedup();

        let mut patterns: Vec<_> = methods.into_iter().map(MatchPattern::Exact).collect();
        // A wider denial drains the inbound, which an upgrade alone must not do.
        if denies && !patterns.is_empty() && behaviour.is_ikada() {
            patterns.push(regex_pattern(AMBIGUOUS_METHOD.to_owned()));
        }
        let any = patterns.into_iter().map(|one| header(":method", one));
        all.push(or(any.collect())?);
    }
    match path {
        Some(path) if denies => all.push(path_matches(format!(
            "{}|{AMBIGUOUS}",
            pattern(&path, true)
        ))),
        Some(path) => {
            let is_unambiguous = message!(Predicate {
                match_type: Some(MatchType::NotMatcher(Box::new(path_matches(
                    AMBIGUOUS.to_owned(),
                )))),
            });
            all.extend([path_matches(pattern(&path, false)), is_unambiguous]);
        }
        None => {}
    }
    Some(all)
}

fn header(name: &str, pattern: MatchPattern) -> Predicate {
    single(
        extension(
            "envoy.matching.inputs.request_headers",
            pack(&message!(HttpRequestHeaderMatchInput {
                header_name: name.to_owned(),
            })),
        ),
        pattern,
    )
}

fn path_matches(regex: String) -> Predicate {
    header(":path", regex_pattern(regex))
}

fn regex_pattern(regex: String) -> MatchPattern {
    MatchPattern::SafeRegex(message!(RegexMatcher {
        regex,
        engine_type: Some(EngineType::GoogleRe2(message!(GoogleRe2 {}))),
    }))
}

/// The regular expression for a path. That of a denial also covers a trailing slash, and parameters
/// in any segment.
fn pattern(PathMatch { kind, value }: &PathMatch, denies: bool) -> String {
    let mut parts = request_path::template(value);
    let is_prefix = *kind == PathMatchType::PathPrefix;
    if is_prefix || denies {
        parts.pop_if(|last| *last == Part::Byte(b'/'));
    }
    let (parameters, excluded) = if denies {
        (PARAMETERS, "?")
    } else {
        ("", "?;")
    };
    let of_part = |(i, part): (usize, Part)| match part {
        Part::Byte(b'/') if i > 0 => format!("{parameters}/"),
        Part::Byte(byte) => spellings(byte),
        Part::Placeholder => format!("[^/{excluded}]+"),
        Part::Rest => format!("[^{excluded}]*"),
    };
    let path: String = parts.into_iter().enumerate().map(of_part).collect();
    match (is_prefix, denies) {
        (true, _) => format!("{path}{parameters}{BELOW}"),
        (false, true) => format!("{path}{parameters}(?:/{parameters})?{QUERY}"),
        (false, false) => format!("{path}{QUERY}"),
    }
}

/// The regular expression for one byte of a normalized path. Envoy has decoded only the unreserved
/// bytes.
fn spellings(byte: u8) -> String {
    let plain = regex::escape(char::from(byte).encode_utf8(&mut [0; 4]));
    let encoded = format!("(?i:%{byte:02X})");
    match byte {
        _ if byte == b'/' || request_path::is_unreserved(byte) => plain,
        _ if byte != b'?' && byte.is_ascii_graphic() => format!("(?:{plain}|{encoded})"),
        _ => encoded,
    }
}

/// Makes the proxy judge the path that the application acts on. Otherwise `/public/../admin` would
/// pass a rule about `/admin`.
pub(super) fn normalize_paths(hcm: &mut Hcm, slashes: AmbiguousSlashes) {
    hcm.manager.normalize_path = boolv(true);
    if slashes == AmbiguousSlashes::Normalize {
        hcm.manager.merge_slashes = true;
        hcm.manager.path_with_escaped_slashes_action =
            PathWithEscapedSlashesAction::UnescapeAndRedirect as i32;
    }
}
