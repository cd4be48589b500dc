//! Compresses answers with gzip.
//!
//! The length of a compressed answer tells how well a text of the request matches a secret in it.
//! An answer that may have a secret is therefore sent as it is, and so is any answer to a page of
//! another site.

use crate::base::{
    endpoint::Endpoint,
    error::{ApiError, title},
};
use axum::{
    body::{Body, HttpBody},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderValue, StatusCode, header, request::Parts};
use std::io::Write;

/// A smaller answer fits into one packet anyway, in bytes.
const MIN_BYTES: u64 = 1024;
/// A low level is much faster than the default, and JSON still shrinks well.
const LEVEL: Compression = Compression::new(3);

/// Whether a value of `Accept-Encoding` lists gzip, or else `*`, with a weight above 0.
fn accepts_gzip<'a>(codings: impl Iterator<Item = &'a str> + Clone) -> bool {
    let weight = |wanted: &str| {
        let mut named = codings
            .clone()
            .map(|coding| coding.split_once(';').unwrap_or((coding, "q=1")));
        let (_, parameter) = named.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))?;
        Some(
            parameter
                .trim()
                .strip_prefix(['q', 'Q'])
                .and_then(|rest| rest.strip_prefix('=')?.parse::<f32>().ok())
                .unwrap_or_default(),
        )
    };
    weight("gzip")
        .or_else(|| weight("*"))
        .is_some_and(|weight| weight > 0.0)
}

/// Whether the answer to a request may be compressed, if its endpoint is not confidential. A write
/// may answer with a token.
pub fn is_wanted(endpoint: &Endpoint, parts: &Parts) -> bool {
    let codings: Vec<&str> = parts
        .headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .flat_map(|v| v.split(','))
        .collect();
    let is_own_site = parts
        .headers
        .get("sec-fetch-site")
        .is_none_or(|site| site == "same-origin" || site == "none");
    endpoint.only_reads
        && !endpoint.permission.is_open()
        && is_own_site
        && accepts_gzip(codings.iter().copied())
}

fn gzip(text: &Bytes) -> Option<Vec<u8>> {
    if std::str::from_utf8(text)
        .ok()
        .is_none_or(ikada_model::hidden::may_hold)
    {
        return None;
    }
    let mut encoder = GzEncoder::new(Vec::with_capacity(text.len() / 8), LEVEL);
    encoder.write_all(text).ok()?;
    encoder.finish().ok()
}

/// Compresses a complete answer. A stream stays as it is, and so does a single resource, whose ETag
/// stands for its exact bytes.
pub async fn response(response: Response) -> Response {
    let is_large = response
        .body()
        .size_hint()
        .exact()
        .is_some_and(|bytes| bytes >= MIN_BYTES);
    let is_fixed = [header::ETAG, header::CONTENT_ENCODING]
        .iter()
        .any(|name| response.headers().contains_key(name));
    if response.status() != StatusCode::OK || !is_large || is_fixed {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let encoded = match axum::body::to_bytes(body, usize::MAX).await {
        Ok(text) => ikada_shares::spawn_blocking(move || gzip(&text).ok_or(text))
            .await
            .map_err(|e| ApiError::internal(title::GET, e)),
        Err(e) => Err(ApiError::internal(title::GET, e)),
    };
    match encoded {
        Ok(Ok(compressed)) => {
            head.headers.remove(header::CONTENT_LENGTH);
            head.headers
                .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            head.headers
                .append(header::VARY, HeaderValue::from_static("accept-encoding"));
            Response::from_parts(head, Body::from(compressed))
        }
        Ok(Err(plain)) => Response::from_parts(head, Body::from(plain)),
        Err(error) => error.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_decide_whether_gzip_is_accepted() {
        for value in [
            "gzip",
            "br, GZIP",
            "gzip;q=0.5",
            "deflate, gzip ; q=1.0",
            "*",
            "gzip, *;q=0",
        ] {
            assert!(accepts_gzip(value.split(',')), "{value}");
        }
        for value in [
            "",
            "identity",
            "br",
            "gzip;q=0",
            "gzip;q=0.000, *",
            "gzip;q=",
            "gzip;q=NaN",
            "gzipped",
            ";é",
        ] {
            assert!(!accepts_gzip(value.split(',')), "{value}");
        }
    }
}
