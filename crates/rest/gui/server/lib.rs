//! Serves the GUI from files that are embedded in the program. The GUI itself is in `src/`, and
//! `make gui` builds it.
//!
//! Only `cp` depends on this crate, so that a change of the GUI rebuilds little.

mod files;
mod page;

use bytes::Bytes;
use files::File;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};

static EMBEDDED: &[File] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

const HTML: &str = "text/html; charset=utf-8";
const DISABLED: &str = "<!doctype html><title>GUI disabled</title><p>The GUI of this control \
                        plane is disabled (apiServer.gui.enabled, or a zone with a global).";
const NOT_BUILT: &str = "<!doctype html><title>No GUI</title><p>This ikada-cp was built without \
                         the GUI. To get it, install Ikada's packages, or install Node.js 26 and \
                         run <code>make gui</code> before you build again.";

/// The settings on which the GUI depends.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// Whether the GUI is on. Otherwise its path has a page that says so.
    pub enabled: bool,
    /// The GUI's path on this server, without a `/` at its end.
    pub base_path: &'a str,
    /// The GUI's path in browsers, if `apiServer.gui.rootUrl` sets it.
    pub public_path: Option<&'a str>,
    /// `apiServer.basePath`.
    pub api_base_path: &'a str,
    /// `apiServer.rootUrl`.
    pub api_root_url: Option<&'a str>,
    /// The version of Kuma whose API this is.
    pub kuma_version: &'a str,
    /// `zone` or `global`.
    pub mode: &'a str,
    /// `apiServer.readOnly`.
    pub read_only: bool,
    /// `apiServer.gui.serviceLinks`.
    pub service_links: &'a [String],
}

/// Whether this program contains the GUI.
pub fn is_built() -> bool {
    !EMBEDDED.is_empty()
}

/// The response, if the request reads a path of the GUI. It needs no authentication, because the
/// files hold no data of the mesh.
pub fn answer<B>(settings: &Settings<'_>, request: &Request<B>) -> Option<Response<Bytes>> {
    answer_from(EMBEDDED, settings, request)
}

fn answer_from<B>(
    files: &[File],
    settings: &Settings<'_>,
    request: &Request<B>,
) -> Option<Response<Bytes>> {
    let rest = request
        .uri()
        .path()
        .strip_prefix(settings.base_path)
        .filter(|_| matches!(*request.method(), Method::GET | Method::HEAD))?;
    let find = |name: &str| files.iter().find(|file| file.name == name);
    let mut response = match rest.strip_prefix('/') {
        None if rest.is_empty() => redirect(settings),
        None => return None,
        Some(_) if !settings.enabled => respond(StatusCode::OK, HTML, DISABLED),
        Some(name) => match (
            find(name).filter(|_| name != page::TEMPLATE),
            find(page::TEMPLATE),
        ) {
            (_, None) => respond(StatusCode::OK, HTML, NOT_BUILT),
            (Some(file), _) => file.response(request.headers()),
            // A tab that was opened before an upgrade asks for these.
            (None, _) if name.starts_with(files::HASHED) => {
                respond(StatusCode::NOT_FOUND, "text/plain", "404: Page Not Found")
            }
            (None, Some(template)) => {
                page::response(&String::from_utf8_lossy(template.content), settings, name)
            }
        },
    };
    if request.method() == Method::HEAD {
        let length = std::mem::take(response.body_mut()).len();
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, length.into());
    }
    Some(response)
}

fn redirect(settings: &Settings<'_>) -> Response<Bytes> {
    // A relative location also holds behind a reverse proxy that the settings do not mention.
    let relative = || {
        format!(
            "./{}/",
            settings.base_path.rsplit('/').next().unwrap_or_default()
        )
    };
    let mut response = respond(StatusCode::MOVED_PERMANENTLY, HTML, "");
    set(
        &mut response,
        header::LOCATION,
        &settings
            .public_path
            .map_or_else(relative, |path| format!("{path}/")),
    );
    response
}

/// A response that browsers do not keep, and in which nothing may run.
fn respond(status: StatusCode, content_type: &str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    set(&mut response, header::CONTENT_TYPE, content_type);
    set(&mut response, header::CACHE_CONTROL, "no-store");
    set(
        &mut response,
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; frame-ancestors 'none'",
    );
    set(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(&mut response, header::REFERRER_POLICY, "same-origin");
    response
}

fn set(response: &mut Response<Bytes>, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests;
