//! `apiServer.corsAllowedDomains`: the other sites whose pages may read the API's responses.
//!
//! Such a page is never the local administrator, and the browser sends no cookies for it. It needs a token, or anonymous access.

use axum::response::Response;
use http::{HeaderMap, HeaderValue, Method, header};
use regex::{Regex, RegexBuilder};

/// The response headers that a page may read, beside the standard ones.
const EXPOSED: &str = "Ikada-Revision, Ikada-Warning, Ikada-Last-Contact, Ikada-Known-Leader, ETag, Retry-After";
/// How long a browser may keep the answer to a preflight request, in seconds.
const PREFLIGHT_LIFETIME: &str = "600";

/// An entry of the setting is not a valid regular expression.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an origin, a host name or a regular expression")]
pub struct InvalidOrigin(String);

/// The origins that are allowed. By default there are none.
#[derive(Clone, Debug, Default)]
pub struct AllowedOrigins(Vec<Regex>);

impl AllowedOrigins {
    /// Each entry is an origin, a host name, or a regular expression that matches all of one. In the first two a dot is only a dot.
    pub fn parse(entries: &[String]) -> Result<Self, InvalidOrigin> {
        let parse = |entry: &String| {
            let is_literal = entry.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:/".contains(&b));
            let pattern = if is_literal { regex::escape(entry.trim_end_matches('/')) } else { entry.clone() };
            // It is compiled alone first, so that an unbalanced parenthesis cannot escape from the anchors.
            let anchored = Regex::new(&pattern).and_then(|_| RegexBuilder::new(&format!("^(?:{pattern})$")).case_insensitive(true).build());
            anchored.map_err(|_| InvalidOrigin(entry.clone()))
        };
        entries.iter().filter(|entry| !entry.is_empty()).map(parse).collect::<Result<_, _>>().map(AllowedOrigins)
    }

    fn allows(&self, origin: &str) -> bool {
        let Some((_, authority)) = origin.split_once("://") else { return false };
        let host = authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(authority, |(host, _)| host);
        self.0.iter().any(|allowed| [origin, authority, host].into_iter().any(|form| allowed.is_match(form)))
    }

    /// The request's `Origin`, if it is allowed.
    pub(crate) fn origin_of(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        headers.get(header::ORIGIN).filter(|origin| origin.to_str().is_ok_and(|origin| self.allows(origin))).cloned()
    }

    /// Adds the headers that let a page of `origin` read the response.
    pub(crate) fn label(&self, origin: Option<HeaderValue>, response: &mut Response) {
        let headers = response.headers_mut();
        if !self.0.is_empty() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        if let Some(origin) = origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED));
        }
    }
}

/// The answer to a preflight request, or `None` for any other request. Browsers send no token with it, so it is the same for every path.
pub(crate) fn preflight(method: &Method, request: &HeaderMap) -> Option<Response> {
    if *method != Method::OPTIONS || !request.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD) {
        return None;
    }
    let mut response = Response::default();
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, PUT, POST, DELETE"));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_LIFETIME));
    if let Some(asked) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_matches_a_whole_origin_or_host() {
        let allowed = AllowedOrigins::parse(&["https://a.example.com/", "b.example.com", r".*\.corp\.example"].map(String::from)).unwrap();
        for origin in ["https://a.example.com", "http://B.example.com:3000", "https://x.corp.example"] {
            assert!(allowed.allows(origin), "{origin}");
        }
        for origin in ["http://a.example.com", "https://bxexample.com", "https://b.example.com.evil.example", "https://x.corp.example.org", "null"] {
            assert!(!allowed.allows(origin), "{origin}");
        }
        for entry in ["*", "*.example.com", "a)|(b"] {
            assert!(AllowedOrigins::parse(&[entry.to_owned()]).is_err(), "{entry}");
        }
    }
}
