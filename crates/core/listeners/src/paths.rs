//! The paths that Envoy's normalization changes. A rule about paths says nothing about one of them
//! on a chain that does not normalize.

use envoy_types::pb::envoy::{
    config::rbac::v3::{
        Permission, Policy, Principal, Rbac, permission, principal::Identifier, rbac::Action,
    },
    r#type::matcher::v3::{
        PathMatcher, RegexMatcher, StringMatcher, path_matcher, string_matcher::MatchPattern,
    },
};
use ikada_message::message;
use regex::Regex;
use std::sync::LazyLock;

/// A segment of dots, a backslash, or an escape of a character that needs none.
const NOT_NORMAL: &str =
    r"/\.\.?(?:/|$)|\\|%(?:2[DEde]|3[0-9]|[46][1-9A-Fa-f]|[57][0-9Aa]|5[Ff]|7[Ee])";

pub fn is_not_normal(path: &str) -> bool {
    static PATTERN: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(NOT_NORMAL).ok());

    PATTERN.as_ref().is_some_and(|it| it.is_match(path))
}

/// Whether a pattern for `:path` has the form of a policy's, which accepts any query. A report has
/// no query, so it cannot be compared with a patch's pattern that reads one.
pub fn ignores_query(pattern: &str) -> bool {
    const ENDINGS: [&str; 3] = [r"(?:\?\C*)?", r"(?:[/?]\C*)?", r"\C*"];

    let mut rest = pattern.replace(r"\\", "").replace(r"\.", "");
    let has_ending = ENDINGS.iter().any(|it| rest.ends_with(it));
    for ending in ENDINGS {
        rest = rest
            .trim_end_matches(ending)
            .replace(&format!("{ending}|"), "|");
    }
    has_ending && ![".", r"\C", r"\?"].iter().any(|it| rest.contains(it))
}

/// The rules that deny such a path to every client.
pub fn deny_not_normal() -> Rbac {
    let pattern = MatchPattern::SafeRegex(message!(RegexMatcher {
        regex: format!(r"\C*(?:{NOT_NORMAL})\C*"),
    }));
    let path = message!(PathMatcher {
        rule: Some(path_matcher::Rule::Path(message!(StringMatcher {
            match_pattern: Some(pattern),
            ignore_case: false,
        }))),
    });
    let policy = message!(Policy {
        permissions: vec![message!(Permission {
            rule: Some(permission::Rule::UrlPath(path)),
        })],
        principals: vec![message!(Principal {
            identifier: Some(Identifier::Any(true)),
        })],
    });
    message!(Rbac {
        action: Action::Deny.into(),
        policies: [("path_is_not_normal".to_owned(), policy)].into(),
    })
}
