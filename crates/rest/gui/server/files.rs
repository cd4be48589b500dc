//! Scripts, styles, fonts and images.

use crate::{respond, set};
use bytes::Bytes;
use flate2::read::GzDecoder;
use http::{HeaderMap, Response, StatusCode, header};
use std::io::Read;

/// The names of the files in this folder contain a hash of their content.
pub const HASHED: &str = "assets/";

pub struct File {
    /// Its path below the GUI's.
    pub name: &'static str,
    pub is_gzipped: bool,
    pub content: &'static [u8],
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let mut codings = headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','));
    codings.any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        name.trim().eq_ignore_ascii_case("gzip")
            && weight
                .trim()
                .strip_prefix("q=")
                .and_then(|weight| weight.parse::<f32>().ok())
                != Some(0.0)
    })
}

impl File {
    pub fn response(&self, headers: &HeaderMap) -> Response<Bytes> {
        let content_type = match self.name.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("woff2") => "font/woff2",
            _ => "application/octet-stream",
        };
        let mut response = respond(StatusCode::OK, content_type, self.content);
        if self.is_gzipped && accepts_gzip(headers) {
            set(&mut response, header::CONTENT_ENCODING, "gzip");
        } else if self.is_gzipped {
            let mut plain = Vec::new();
            if GzDecoder::new(self.content)
                .read_to_end(&mut plain)
                .is_err()
            {
                return respond(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "text/plain",
                    "This file of the GUI is damaged. Build ikada-cp again.",
                );
            }
            *response.body_mut() = plain.into();
        }
        set(&mut response, header::VARY, "Accept-Encoding");
        set(
            &mut response,
            header::CACHE_CONTROL,
            if self.name.starts_with(HASHED) {
                "max-age=31536000, immutable"
            } else {
                "max-age=3600"
            },
        );
        response
    }
}
