//! Evaluates Envoy's string and header matchers, in their JSON form.

use crate::path::{self, Normalized};
use ikada_model::JsonExt;
use regex::{Regex, RegexBuilder};
use serde_json::Value;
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
    pub(crate) fn normalized_by(&self, chain: &Value) -> Request {
        let manager = chain["filters"]
            .items()
            .iter()
            .map(|filter| &filter["typedConfig"])
            .find(|config| config["normalizePath"] == true);
        match manager.map(|manager| path::normalized(manager, &self.path)) {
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

/// A `RegexMatcher`, which must match the whole text.
pub(crate) fn regex(matcher: &Value, text: &str) -> Holds {
    Some(compiled(&format!("^(?:{})$", matcher["regex"].as_str()?))?.is_match(text))
}

/// A `StringMatcher`.
pub(crate) fn string(matcher: &Value, text: &str) -> Holds {
    let fold = |text: &str| {
        if matcher["ignoreCase"] == true {
            text.to_ascii_lowercase()
        } else {
            text.to_owned()
        }
    };
    let (kind, wanted) = matcher
        .as_object()?
        .iter()
        .find(|(kind, _)| *kind != "ignoreCase")?;
    if kind == "safeRegex" {
        return regex(wanted, text);
    }
    let text = fold(text);
    let wanted = fold(wanted.as_str()?);
    match kind.as_str() {
        "exact" => Some(text == wanted),
        "prefix" => Some(text.starts_with(&wanted)),
        "suffix" => Some(text.ends_with(&wanted)),
        "contains" => Some(text.contains(&wanted)),
        _ => None,
    }
}

/// A `HeaderMatcher`.
pub(crate) fn header(matcher: &Value, request: &Request) -> Holds {
    let name = matcher["name"].as_str()?.to_ascii_lowercase();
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
    joined.filter(|_| {
        joined
            == if matcher["invertMatch"] == true {
                all(each)
            } else {
                any(each)
            }
    })
}

fn header_value(matcher: &Value, value: Option<&str>) -> Holds {
    let inverted = matcher["invertMatch"] == true;
    let value = value.or((matcher["treatMissingHeaderAsEmpty"] == true).then_some(""));
    if let Some(present) = matcher["presentMatch"].as_bool() {
        return Some((value.is_some() == present) != inverted);
    }
    let Some(value) = value else {
        return Some(false);
    };
    let holds = match (
        matcher["exactMatch"].as_str(),
        matcher["prefixMatch"].as_str(),
        matcher.get("safeRegexMatch"),
    ) {
        (Some(exact), ..) => value == exact,
        (_, Some(prefix), _) => value.starts_with(prefix),
        (.., Some(pattern)) => regex(pattern, value)?,
        _ => string(&matcher["stringMatch"], value)?,
    };
    Some(holds != inverted)
}
