//! The one HTML page. Every path of the GUI that is not a file gets it, with the settings and a new
//! nonce.

use crate::{HTML, Settings, respond, set};
use bytes::Bytes;
use http::{Response, StatusCode, header};
use serde_json::json;

pub const TEMPLATE: &str = "index.html";
/// Vite's preview reads the same file.
const POLICY: &str = include_str!("../content-security-policy.txt");

/// The page for a path below the GUI's, which does not start with `/`.
///
/// Unless the settings give the public URLs, the page finds its files and the API by relative ones.
/// It then works below any prefix that a reverse proxy removes.
pub fn response(template: &str, settings: &Settings<'_>, path: &str) -> Response<Bytes> {
    let up = |path: &str| "/..".repeat(path.matches('/').count());
    let base = settings
        .public_path
        .map_or_else(|| format!(".{}", up(path)), str::to_owned);
    let api = match (settings.api_root_url, settings.public_path) {
        (Some(url), _) => url.to_owned(),
        (None, Some(_)) => settings.api_base_path.to_owned(),
        (None, None) => format!(".{}{}", up(settings.base_path), settings.api_base_path),
    };
    let config = json!({
        "apiUrl": api,
        "version": settings.kuma_version,
        "ikadaVersion": env!("CARGO_PKG_VERSION"),
        "mode": settings.mode,
        "apiReadOnly": settings.read_only,
        "serviceLinks": settings.service_links,
    });
    let nonce = uuid::Uuid::new_v4().simple().to_string();
    let page = template
        .replace("{{nonce}}", &nonce)
        .replace(
            "{{base}}",
            &base.replace('&', "&amp;").replace('"', "&quot;"),
        )
        // Inside of a script element, nothing may look like its end.
        .replace(
            "\"{{config}}\"",
            &config.to_string().replace('<', "\\u003c"),
        );
    // The API may have another origin than the page.
    let other_origin = if api.contains("://") {
        format!(" {api}/")
    } else {
        String::new()
    };
    let mut response = respond(StatusCode::OK, HTML, page);
    set(
        &mut response,
        header::CONTENT_SECURITY_POLICY,
        &POLICY
            .trim()
            .replace("{{nonce}}", &nonce)
            .replace("{{api}}", &other_origin),
    );
    response
}
