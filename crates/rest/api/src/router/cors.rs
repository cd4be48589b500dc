//! `apiServer.corsAllowedDomains`: the other sites whose pages may read the API's responses.
//!
//! Such a page is never the local administrator, and the browser sends no cookies for it. It needs
//! a token, or anonymous access.

use axum::response::Response;
use http::{HeaderMap, HeaderValue, Method, header};
use ikada_config_types::api::AllowedOrigins;

/// The response headers that a page may read, beside the standard ones.
const EXPOSED: &str = "Ikada-Revision, Ikada-Warning, Ikada-Lasting-Warnings, Ikada-Last-Contact, \
                       Ikada-Known-Leader, ETag, Retry-After";
/// How long a browser may keep the answer to a preflight request, in seconds.
const PREFLIGHT_LIFETIME: &str = "600";

/// The request's `Origin`, if it is allowed.
pub fn origin_of(allowed: &AllowedOrigins, headers: &HeaderMap) -> Option<HeaderValue> {
    headers
        .get(header::ORIGIN)
        .filter(|origin| origin.to_str().is_ok_and(|origin| allowed.allows(origin)))
        .cloned()
}

/// Adds the headers that let a page of `origin` read the response.
pub fn label(allowed: &AllowedOrigins, origin: Option<HeaderValue>, response: &mut Response) {
    let headers = response.headers_mut();
    if !allowed.is_empty() {
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
    }
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static(EXPOSED),
        );
    }
}

/// The answer to a preflight request, or `None` for any other request. Browsers send no token with
/// it, so it is the same for every path.
pub fn preflight(method: &Method, request: &HeaderMap) -> Option<Response> {
    if *method != Method::OPTIONS || !request.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD) {
        return None;
    }
    let mut response = Response::default();
    let headers = response.headers_mut();
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, PUT, POST, DELETE"),
    );
    headers.insert(
        header::ACCESS_CONTROL_MAX_AGE,
        HeaderValue::from_static(PREFLIGHT_LIFETIME),
    );
    if let Some(asked) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
    }
    Some(response)
}
