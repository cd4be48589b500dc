//! Evaluates Envoy's matchers of strings, headers and query parameters.

use crate::{
    path::{self, Normalized},
    reader::{ChainView, TextComparison, TextMatcher},
};
use envoy_types::pb::envoy::config::route::v3::{
    HeaderMatcher, QueryParameterMatcher, header_matcher::HeaderMatchSpecifier,
};
use regex::{Regex, RegexBuilder};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

/// The most compiled expressions that are cached. Each takes at most 1 MiB.
const MAX_EXPRESSIONS: usize = 64;

/// The result of a condition. It is `None` if it depends on something that is not known.
pub(crate) type Holds = Option<bool>;

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The method, in upper case.
    pub method: String,
    /// The path with its query.
    pub path: String,
    /// The other headers.
    pub headers: Vec<(String, String)>,
}

impl Default for Request {
    fn default() -> Self {
        Request {
            method: "GET".to_owned(),
            path: "/".to_owned(),
            headers: Vec::new(),
        }
    }
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let name = if name == ":authority" { "host" } else { name };
        match name {
            ":method" => Some(&self.method),
            ":path" => Some(&self.path),
            _ => self
                .headers
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))
                .map(|(_, value)| value.as_str()),
        }
    }

    /// The protocol that it asks to switch to. Envoy ignores a request for `h2c`.
    pub(crate) fn upgrade(&self) -> Option<&str> {
        let is_asked = self
            .header("connection")?
            .split(',')
            .any(|token| token.trim().eq_ignore_ascii_case("upgrade"));
        self.header("upgrade")
            .filter(|protocol| is_asked && !protocol.eq_ignore_ascii_case("h2c"))
    }

    pub(crate) fn path_without_query(&self) -> &str {
        self.path.split(['?', '#']).next().unwrap_or_default()
    }

    /// The request as the HTTP filters of a filter chain see it. Where Envoy redirects an escaped
    /// slash, it is the request that follows.
    pub(crate) fn normalized_by(&self, chain: &ChainView) -> Request {
        let manager = chain.manager().filter(|it| it.paths.normalizes);
        match manager.map(|manager| path::normalized(manager.paths, &self.path)) {
            Some(Normalized::Path(path) | Normalized::Redirect(path)) => Request {
                path,
                ..self.clone()
            },
            _ => self.clone(),
        }
    }

    /// The request as an HTTP client sends it, which encodes the bytes of the path that are not
    /// printable.
    pub(crate) fn as_sent(&self) -> Request {
        let encoded = |byte: u8| {
            if byte.is_ascii_graphic() {
                char::from(byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        };
        Request {
            path: self.path.bytes().map(encoded).collect(),
            ..self.clone()
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.headers
            .retain(|(key, _)| !key.eq_ignore_ascii_case(name));
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.remove(name);
        self.headers.push((name.to_owned(), value.to_owned()));
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self
            .path
            .split_once('?')?
            .1
            .split('&')
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }
}

pub(crate) fn any(conditions: impl Iterator<Item = Holds>) -> Holds {
    all(conditions.map(|holds| holds.map(|h| !h))).map(|none| !none)
}

pub(crate) fn all(conditions: impl Iterator<Item = Holds>) -> Holds {
    let mut result = Some(true);
    for holds in conditions {
        match holds {
            Some(false) => return Some(false),
            None => result = None,
            Some(true) => {}
        }
    }
    result
}

/// An expression of RE2. Compiling one takes much longer than matching it, so the result is cached.
pub(crate) fn compiled(pattern: &str) -> Option<Arc<Regex>> {
    static CACHE: Mutex<BTreeMap<String, Arc<Regex>>> = Mutex::new(BTreeMap::new());
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = cache().get(pattern) {
        return Some(known.clone());
    }
    // Only RE2 has `\C`, which is any byte.
    let pieces: Vec<String> = pattern
        .split(r"\\")
        .map(|piece| piece.replace(r"\C", "(?s:.)"))
        .collect();
    let new = Arc::new(
        RegexBuilder::new(&pieces.join(r"\\"))
            .size_limit(1 << 20)
            .build()
            .ok()?,
    );
    let mut all = cache();
    if all.len() >= MAX_EXPRESSIONS {
        all.pop_first();
    }
    all.insert(pattern.to_owned(), new.clone());
    Some(new)
}

impl TextComparison {
    /// A regular expression must match the whole text.
    pub(crate) fn holds(self, wanted: &str, text: &str) -> Holds {
        Some(match self {
            Self::Exact => text == wanted,
            Self::Prefix => text.starts_with(wanted),
            Self::Suffix => text.ends_with(wanted),
            Self::Contains => text.contains(wanted),
            Self::Regex => compiled(&format!("^(?:{wanted})$"))?.is_match(text),
            Self::Unknown => return None,
        })
    }
}

impl TextMatcher {
    pub(crate) fn matches(&self, text: &str) -> Holds {
        if self.ignores_case && self.comparison != TextComparison::Regex {
            let wanted = self.text.to_ascii_lowercase();
            return self.comparison.holds(&wanted, &text.to_ascii_lowercase());
        }
        self.comparison.holds(&self.text, text)
    }
}

pub(crate) fn parameter(matcher: &QueryParameterMatcher, request: &Request) -> Holds {
    let Some(value) = request.parameter(&matcher.name) else {
        return Some(false);
    };
    TextMatcher::of_parameter(matcher).map_or(Some(true), |it| it.matches(value))
}

pub(crate) fn header(matcher: &HeaderMatcher, request: &Request) -> Holds {
    let name = matcher.name.to_ascii_lowercase();
    // Every request has a host, and proxies add or remove the other headers with values of their
    // own.
    let is_implied = [
        "host",
        ":authority",
        "x-request-id",
        "x-forwarded-for",
        "x-forwarded-client-cert",
    ]
    .contains(&name.as_str());
    if name.starts_with("x-envoy-") || is_implied && request.header(&name).is_none() {
        return None;
    }
    let values: Vec<&str> = request
        .headers
        .iter()
        .filter(|(key, _)| key.eq_ignore_ascii_case(&name))
        .map(|(_, value)| value.as_str())
        .collect();
    if values.len() < 2 {
        return header_value(matcher, request.header(&name));
    }
    // Depending on its version, Envoy compares the values of a repeated header one by one, or
    // joined with commas.
    let joined = header_value(matcher, Some(&values.join(",")));
    let each = values
        .iter()
        .map(|value| header_value(matcher, Some(value)));
    let separate = if matcher.invert_match {
        all(each)
    } else {
        any(each)
    };
    if joined == separate { joined } else { None }
}

fn header_value(matcher: &HeaderMatcher, value: Option<&str>) -> Holds {
    let value = value.or(matcher.treat_missing_header_as_empty.then_some(""));
    let holds = match (&matcher.header_match_specifier, value) {
        (Some(HeaderMatchSpecifier::PresentMatch(present)), _) => value.is_some() == *present,
        (_, Some(value)) => TextMatcher::of_header(matcher)?.matches(value)?,
        (_, None) => return Some(false),
    };
    Some(holds != matcher.invert_match)
}
