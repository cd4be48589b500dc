//! Evaluates Envoy's string and header matchers, in their JSON form.

use ikada_model::request_path;
use regex::RegexBuilder;
use serde_json::Value;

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
        Request { method: "GET".to_owned(), path: "/".to_owned(), headers: Vec::new() }
    }
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let name = if name == ":authority" { "host" } else { name };
        match name {
            ":method" => Some(&self.method),
            ":path" => Some(&self.path),
            _ => self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str()),
        }
    }

    pub(crate) fn path_without_query(&self) -> &str {
        self.path.split(['?', '#']).next().unwrap_or_default()
    }

    /// The request as the HTTP filters of a filter chain see it. Where Envoy redirects an escaped slash, it is the request that follows.
    pub(crate) fn normalized_by(&self, chain: &Value) -> Request {
        let Some(manager) = items(&chain["filters"]).map(|filter| &filter["typedConfig"]).find(|config| config["normalizePath"] == true) else {
            return self.clone();
        };
        let (path, query) = self.path.split_at(self.path_without_query().len());
        // The client's proxy has already resolved the dot segments.
        let path = request_path::normalize(path);
        let path = if manager["mergeSlashes"] == true { request_path::normalize_with_slashes(&path) } else { path };
        Request { path: path + query, ..self.clone() }
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self.path.split_once('?')?.1.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }
}

/// The items of a JSON list. Any other value has none.
pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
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

/// A `RegexMatcher`, which must match the whole text.
pub(crate) fn regex(matcher: &Value, text: &str) -> Holds {
    // Only RE2 has `\C`, which is any byte.
    let pieces: Vec<String> = matcher["regex"].as_str()?.split(r"\\").map(|piece| piece.replace(r"\C", "(?s:.)")).collect();
    let pattern = format!("^(?:{})$", pieces.join(r"\\"));
    Some(RegexBuilder::new(&pattern).size_limit(1 << 20).build().ok()?.is_match(text))
}

/// A `StringMatcher`.
pub(crate) fn string(matcher: &Value, text: &str) -> Holds {
    let fold = |text: &str| if matcher["ignoreCase"] == true { text.to_ascii_lowercase() } else { text.to_owned() };
    let (kind, wanted) = matcher.as_object()?.iter().find(|(kind, _)| *kind != "ignoreCase")?;
    if kind == "safeRegex" {
        return regex(wanted, text);
    }
    let (text, wanted) = (fold(text), fold(wanted.as_str()?));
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
    let inverted = matcher["invertMatch"] == true;
    let value = request.header(matcher["name"].as_str()?).or((matcher["treatMissingHeaderAsEmpty"] == true).then_some(""));
    if let Some(present) = matcher["presentMatch"].as_bool() {
        return Some((value.is_some() == present) != inverted);
    }
    let Some(value) = value else { return Some(false) };
    let holds = match (matcher["exactMatch"].as_str(), matcher["prefixMatch"].as_str(), matcher.get("safeRegexMatch")) {
        (Some(exact), ..) => value == exact,
        (_, Some(prefix), _) => value.starts_with(prefix),
        (.., Some(pattern)) => regex(pattern, value)?,
        _ => string(&matcher["stringMatch"], value)?,
    };
    Some(holds != inverted)
}
