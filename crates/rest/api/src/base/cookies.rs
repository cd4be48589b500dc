//! The cookies of a browser's login.
//!
//! A browser sends cookies with requests that other pages cause. Three independent checks keep such
//! pages from using the session: the cookie is `SameSite=Strict`, it counts only on same-origin
//! requests, and a write needs a header that a form cannot set.

use crate::base::{
    error::ApiError,
    options::ApiOptions,
    origin::{self, OverTls},
};
use axum::response::Response;
use http::{HeaderValue, header, request::Parts};

/// The cookie with the session token.
pub const SESSION: &str = "ikada_session";
/// The header that a browser's write must have.
const CSRF_HEADER: &str = "x-requested-with";

/// The address of the API as browsers see it.
pub struct PublicUrl {
    /// The scheme, host and port.
    pub origin: String,
    /// The path without a trailing slash.
    pub path: String,
}

impl PublicUrl {
    /// `apiServer.rootUrl`, or else the address in the request. Forwarding headers are not trusted.
    pub fn of(options: &ApiOptions, parts: &Parts) -> PublicUrl {
        if let Some((scheme, rest)) = options
            .root_url
            .as_deref()
            .and_then(|url| url.split_once("://"))
        {
            let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            return PublicUrl {
                origin: format!("{scheme}://{host}"),
                path: path.trim_end_matches('/').to_owned(),
            };
        }
        let scheme = if parts.extensions.get::<OverTls>().is_some() {
            "https"
        } else {
            "http"
        };
        let host = origin::host(&parts.uri, &parts.headers).unwrap_or_default();
        PublicUrl {
            origin: format!("{scheme}://{host}"),
            path: options
                .root_url
                .as_ref()
                .unwrap_or(&options.base_path)
                .trim_end_matches('/')
                .to_owned(),
        }
    }

    /// The URL of a path of the API.
    pub fn join(&self, path: &str) -> String {
        format!("{}{}{path}", self.origin, self.path)
    }

    /// Sets a cookie that scripts cannot read. A lifetime of zero deletes it.
    pub fn set_cookie(&self, response: &mut Response, name: &str, value: &str, seconds: u64) {
        // The provider sends the browser back from another site, and the cookie of that attempt
        // must come along.
        let same_site = if name == SESSION { "Strict" } else { "Lax" };
        let secure = if self.origin.starts_with("https:") {
            "; Secure"
        } else {
            ""
        };
        let cookie = format!(
            "{name}={value}; Path={}/; Max-Age={seconds}; HttpOnly; SameSite={same_site}{secure}",
            self.path
        );
        response.headers_mut().extend(
            HeaderValue::from_str(&cookie)
                .ok()
                .map(|cookie| (header::SET_COOKIE, cookie)),
        );
        response
            .headers_mut()
            .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
}

/// The value of a cookie of the request.
pub fn get<'a>(parts: &'a Parts, name: &str) -> Option<&'a str> {
    let pairs = parts
        .headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut texts = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
    texts
        .find(|(found, value)| *found == name && !value.is_empty())
        .map(|(_, value)| value)
}

/// Whether the request comes from a page of this server, or from no page.
fn is_same_origin(options: &ApiOptions, parts: &Parts) -> bool {
    match parts.headers.get("sec-fetch-site") {
        Some(site) => site == "same-origin" || site == "none",
        // Browsers leave that header out on plain HTTP.
        None => parts
            .headers
            .get(header::ORIGIN)
            .is_none_or(|origin| *origin == PublicUrl::of(options, parts).origin),
    }
}

/// Checks that a write comes from a script of this server's own pages. The error is a 403.
pub fn check_write(options: &ApiOptions, parts: &Parts) -> Result<(), ApiError> {
    if is_same_origin(options, parts) && parts.headers.contains_key(CSRF_HEADER) {
        return Ok(());
    }
    Err(ApiError::denied(
        "a write with the session cookie must come from this server's own pages, and must have \
         the header X-Requested-With",
    ))
}

/// The credential in the session cookie, if the request may use it.
pub fn session<'a>(options: &ApiOptions, parts: &'a Parts) -> Result<Option<&'a str>, ApiError> {
    let Some(token) = get(parts, SESSION) else {
        return Ok(None);
    };
    if !parts.method.is_safe() {
        check_write(options, parts)?;
    }
    Ok(is_same_origin(options, parts).then_some(token))
}
