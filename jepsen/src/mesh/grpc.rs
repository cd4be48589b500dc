//! As much of gRPC as an echo needs. A message is a word, and so is the name of its method.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode, request::Builder, response,
};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;

pub const CONTENT_TYPE: &str = "application/grpc";
const STATUS: &str = "grpc-status";
const OK: &str = "0";
const UNIMPLEMENTED: &str = "12";
const INTERNAL: &str = "13";
const UNAVAILABLE: &str = "14";
/// A message begins with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;

pub fn message(content: &[u8]) -> Result<Bytes> {
    let mut message = vec![0];
    message.extend(u32::try_from(content.len())?.to_be_bytes());
    message.extend_from_slice(content);
    Ok(message.into())
}

/// Adds the error that corresponds to a status of HTTP.
pub fn with_error(response: response::Builder, status: StatusCode) -> response::Builder {
    let code = match status {
        StatusCode::NOT_FOUND => UNIMPLEMENTED,
        StatusCode::SERVICE_UNAVAILABLE => UNAVAILABLE,
        _ => INTERNAL,
    };
    response.header(STATUS, code)
}

pub fn request(builder: Builder, authority: &str, word: &str) -> Result<Request<Full<Bytes>>> {
    Ok(builder
        .method(Method::POST)
        .uri(format!("http://{authority}/chaos.Echo/{word}"))
        .header("content-type", CONTENT_TYPE)
        .header("te", "trailers")
        .body(Full::from(message(word.as_bytes())?))?)
}

pub fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert(STATUS, HeaderValue::from_static(OK));
    trailers
}

/// Envoy denies a call with the HTTP status 200, and an error among the headers.
pub fn ensure_no_error(headers: &HeaderMap) -> Result<()> {
    match headers.get(STATUS) {
        Some(status) if status != OK => bail!("{STATUS} {}", status.to_str()?),
        _ => Ok(()),
    }
}

/// Returns the word in the response to a unary call.
pub async fn read_answer(response: Response<Incoming>) -> Result<String> {
    let (head, body) = response.into_parts();
    ensure!(head.status.is_success(), "{}", head.status.as_u16());
    ensure_no_error(&head.headers)?;

    let body = body.collect().await?;
    ensure_no_error(body.trailers().context("no trailers")?)?;

    let message = body.to_bytes();
    let word = message.get(PREFIX_BYTES..).context("no message")?;
    Ok(String::from_utf8_lossy(word).into_owned())
}
