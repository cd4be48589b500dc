//! Envoy's rate limit protocol and gRPC's health check, on the connections of the local Envoy.

use crate::{
    Limiter,
    question::{self, Question},
    window::Verdict,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Empty, Full, Limited, combinators::BoxBody};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncWrite};

const DECIDE: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const HEALTH: &str = "/grpc.health.v1.Health/Check";
/// A `HealthCheckResponse` with the status `SERVING`.
const SERVING: [u8; 2] = [8, 1];
/// The largest question, in bytes, and the time in which it must arrive.
const MAX_MESSAGE: usize = 256 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The questions of one connection at a time.
const MAX_STREAMS: u32 = 1024;

const INVALID_ARGUMENT: u16 = 3;
const UNIMPLEMENTED: u16 = 12;
const UNAUTHENTICATED: u16 = 16;

/// `RateLimitResponse`.
#[derive(Clone, PartialEq, Message)]
struct Answer {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(message, repeated, tag = "2")]
    statuses: Vec<Status>,
    #[prost(message, repeated, tag = "3")]
    response_headers: Vec<Header>,
}

#[derive(Clone, PartialEq, Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(message, optional, tag = "2")]
    limit: Option<Rate>,
    #[prost(uint32, tag = "3")]
    remaining: u32,
    #[prost(message, optional, tag = "4")]
    until_reset: Option<Seconds>,
}

#[derive(Clone, PartialEq, Message)]
struct Rate {
    #[prost(uint32, tag = "1")]
    num: u32,
    #[prost(int32, tag = "2")]
    unit: i32,
}

#[derive(Clone, PartialEq, Message)]
struct Seconds {
    #[prost(uint64, tag = "1")]
    seconds: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

fn answer(question: &Question, verdicts: &[Verdict]) -> Answer {
    let code = |is_allowed| if is_allowed { 1 } else { 2 };
    let statuses = question
        .counters
        .iter()
        .zip(verdicts)
        .map(|(counter, verdict)| {
            let unit = [(1000, 1), (60_000, 2), (3_600_000, 3), (86_400_000, 4)]
                .into_iter()
                .find(|(length, _)| *length == counter.limit.interval);
            Status {
                code: code(verdict.is_allowed),
                limit: Some(Rate {
                    num: counter.limit.num,
                    unit: unit.map_or(0, |(_, unit)| unit),
                }),
                remaining: verdict.remaining,
                until_reset: Some(Seconds {
                    seconds: verdict.reset.div_ceil(1000),
                }),
            }
        });
    let wait = verdicts
        .iter()
        .filter(|verdict| !verdict.is_allowed)
        .map(|verdict| verdict.reset.div_ceil(1000))
        .max();
    let retry_after = wait.filter(|_| !question.is_shadow).map(|seconds| Header {
        key: "retry-after".to_owned(),
        value: seconds.to_string(),
    });
    Answer {
        code: code(wait.is_none()),
        statuses: statuses.collect(),
        response_headers: retry_after.into_iter().collect(),
    }
}

/// The encoded response, or a status with its message.
async fn call(
    limiter: &Limiter,
    request: Request<Incoming>,
) -> Result<Vec<u8>, (u16, &'static str)> {
    let (head, body) = request.into_parts();
    // Envoy sets this header from the client's certificate, and removes the one that a client
    // sends.
    let caller = head
        .headers
        .get("x-forwarded-client-cert")
        .and_then(|value| value.to_str().ok());
    let caller = caller
        .filter(|header| question::identities(header).next().is_some())
        .ok_or((UNAUTHENTICATED, "the service needs mTLS"))?;
    let body = tokio::time::timeout(READ_TIMEOUT, Limited::new(body, MAX_MESSAGE).collect()).await;
    let body = body
        .ok()
        .and_then(Result::ok)
        .ok_or((INVALID_ARGUMENT, "the request is too large or too slow"))?
        .to_bytes();
    match (head.uri.path(), body.first_chunk()) {
        (HEALTH, _) => Ok(SERVING.to_vec()),
        (DECIDE, Some(&[0, a, b, c, d]))
            if u32::from_be_bytes([a, b, c, d]) as usize == body.len() - 5 =>
        {
            let mut question =
                Question::read(caller, body.slice(5..)).map_err(|why| (INVALID_ARGUMENT, why))?;
            let verdicts = limiter.decide(&mut question).await;
            Ok(answer(&question, &verdicts).encode_to_vec())
        }
        (DECIDE, _) => Err((
            INVALID_ARGUMENT,
            "the request must be one message without compression",
        )),
        _ => Err((UNIMPLEMENTED, "this is a rate limit service")),
    }
}

async fn respond(
    limiter: Arc<Limiter>,
    request: Request<Incoming>,
) -> http::Result<Response<BoxBody<Bytes, Infallible>>> {
    let response =
        Response::builder().header("content-type", HeaderValue::from_static("application/grpc"));
    match call(&limiter, request).await {
        Ok(message) => {
            let framed = [
                &[0][..],
                &u32::try_from(message.len())
                    .unwrap_or_default()
                    .to_be_bytes(),
                &message,
            ]
            .concat();
            let trailers = HeaderMap::from_iter([(
                HeaderName::from_static("grpc-status"),
                HeaderValue::from_static("0"),
            )]);
            response.body(
                Full::new(Bytes::from(framed))
                    .with_trailers(std::future::ready(Some(Ok(trailers))))
                    .boxed(),
            )
        }
        Err((status, message)) => {
            limiter.stats.rejected.fetch_add(1, Ordering::Relaxed);
            response
                .header("grpc-status", status)
                .header("grpc-message", message)
                .body(Empty::new().boxed())
        }
    }
}

/// Answers the questions of one connection. Only the local Envoy may be able to open one, because
/// it is believed about who asks.
///
/// # Errors
/// The connection has failed.
pub async fn serve(
    limiter: Arc<Limiter>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> hyper::Result<()> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    // Envoy resets the stream of each question that times out, which is no attack.
    builder
        .auto_date_header(false)
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize);
    builder
        .serve_connection(
            TokioIo::new(stream),
            service_fn(move |request| respond(limiter.clone(), request)),
        )
        .await
}
