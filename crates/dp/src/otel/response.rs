//! Interprets the response of a collector by the rules of the OTLP specification. An error is a rejection that must not be retried.

use crate::client::gunzip;
use anyhow::anyhow;
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderMap, response::Parts};
use prost::Message;
use std::time::{Duration, SystemTime};

const RETRYABLE_HTTP: [u16; 4] = [429, 502, 503, 504];
/// CANCELLED, DEADLINE_EXCEEDED, ABORTED, OUT_OF_RANGE, UNAVAILABLE and DATA_LOSS.
const RETRYABLE_GRPC: [u8; 6] = [1, 4, 10, 11, 14, 15];
/// Retryable only with a `RetryInfo`; without one it usually means that the request is too large.
const RESOURCE_EXHAUSTED: u8 = 8;

#[derive(Debug)]
pub enum Outcome {
    /// `partial` describes the collector's `partial_success`. The rejected items must not be sent again.
    Accepted { partial: Option<String> },
    /// `after` is the pause that the collector has asked for.
    Retry { reason: anyhow::Error, after: Option<Duration> },
}

/// The responses of all three signals have this form.
#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// `google.rpc.Status`.
#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

#[derive(Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `google.rpc.RetryInfo`.
#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    delay: Option<Delay>,
}

#[derive(Message)]
struct Delay {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

fn with_detail(summary: String, detail: &str) -> String {
    if detail.is_empty() { summary } else { format!("{summary}: {detail}") }
}

/// A body that cannot be decoded does not undo the success.
fn accepted(message: &[u8]) -> Outcome {
    let partial = ExportResponse::decode(message).ok().and_then(|response| response.partial_success);
    let partial = partial.filter(|partial| partial.rejected != 0 || !partial.error_message.is_empty());
    Outcome::Accepted { partial: partial.map(|partial| with_detail(format!("{} items were rejected", partial.rejected), &partial.error_message)) }
}

pub fn of_http(head: &Parts, body: &[u8]) -> anyhow::Result<Outcome> {
    if head.status.is_success() {
        return Ok(accepted(body));
    }
    let reason = anyhow!(with_detail(format!("the collector returned {}", head.status), &Status::decode(body).unwrap_or_default().message));
    if !RETRYABLE_HTTP.contains(&head.status.as_u16()) {
        return Err(reason);
    }
    Ok(Outcome::Retry { reason, after: header(&head.headers, "retry-after").and_then(retry_after) })
}

/// The header holds either seconds or a date.
fn retry_after(value: &str) -> Option<Duration> {
    let until = || Some(httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).unwrap_or_default());
    value.parse().ok().map(Duration::from_secs).or_else(until)
}

pub fn of_grpc(head: &Parts, trailers: Option<&HeaderMap>, body: &[u8]) -> anyhow::Result<Outcome> {
    if !head.status.is_success() {
        // A load balancer in front of the collector has answered.
        return of_http(head, &[]);
    }
    let end = trailers.unwrap_or(&head.headers);
    let code = header(end, "grpc-status").and_then(|code| code.parse::<u8>().ok()).ok_or_else(|| anyhow!("the response has no gRPC status"))?;
    if code == 0 {
        return Ok(match body.split_first_chunk::<5>() {
            // Servers compress the response to a compressed request.
            Some(([1, ..], message)) => accepted(&gunzip(message, 1 << 20, |_| Ok(())).unwrap_or_default()),
            other => accepted(other.map_or(&[], |(_, message)| message)),
        });
    }
    let message = percent_encoding::percent_decode_str(header(end, "grpc-message").unwrap_or_default()).decode_utf8_lossy();
    let reason = anyhow!(with_detail(format!("the collector returned the gRPC status {code}"), &message));
    let after = header(end, "grpc-status-details-bin").and_then(retry_info);
    if RETRYABLE_GRPC.contains(&code) || (code == RESOURCE_EXHAUSTED && after.is_some()) { Ok(Outcome::Retry { reason, after }) } else { Err(reason) }
}

fn retry_info(details: &str) -> Option<Duration> {
    let status = Status::decode(STANDARD_NO_PAD.decode(details.trim_end_matches('=')).ok()?.as_slice()).ok()?;
    let info = status.details.iter().find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let Delay { seconds, nanos } = RetryInfo::decode(info.value.as_slice()).ok()?.delay.unwrap_or_default();
    Some(Duration::from_secs(seconds.try_into().ok()?).saturating_add(Duration::from_nanos(nanos.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::{super::protocol::frame, *};

    fn head(status: u16, headers: &[(&str, &str)]) -> Parts {
        let response = headers.iter().fold(http::Response::builder().status(status), |response, (name, value)| response.header(*name, *value));
        response.body(()).unwrap().into_parts().0
    }

    fn described(outcome: anyhow::Result<Outcome>) -> String {
        match outcome {
            Ok(Outcome::Accepted { partial }) => format!("accepted {partial:?}"),
            Ok(Outcome::Retry { after, .. }) => format!("retry {after:?}"),
            Err(e) => e.to_string(),
        }
    }

    #[test]
    fn http_responses() {
        let of = |status, headers: &[(&str, &str)], body: &[u8]| described(of_http(&head(status, headers), body));
        assert_eq!(of(200, &[], b"\x0a\x00"), "accepted None");
        assert_eq!(of(202, &[], b"{}"), "accepted None");
        assert_eq!(of(400, &[("retry-after", "1")], b"\x08\x03\x12\x03bad"), "the collector returned 400 Bad Request: bad");
        assert_eq!(of(504, &[("retry-after", "soon")], b""), "retry None");
        assert_eq!(of(429, &[("retry-after", "7")], b""), "retry Some(7s)");
        assert_eq!(of(503, &[("retry-after", "Sun, 06 Nov 1994 08:49:37 GMT")], b""), "retry Some(0ns)");
        assert!(retry_after("Fri, 31 Dec 9999 23:59:59 GMT").unwrap() > Duration::from_secs(1 << 30));
    }

    #[test]
    fn grpc_responses() {
        let of = |trailers: &[(&str, &str)], body: &[u8]| described(of_grpc(&head(200, &[]), Some(&head(200, trailers).headers), body));
        let partial = b"\x0a\x07\x08\x02\x12\x03old";
        for body in [frame(partial, false), frame(&crate::client::gzip(partial).unwrap(), true)] {
            assert_eq!(of(&[("grpc-status", "0")], &body), "accepted Some(\"2 items were rejected: old\")");
        }
        let value = RetryInfo { delay: Some(Delay { seconds: 2, nanos: 500_000_000 }) }.encode_to_vec();
        let details = vec![Any { type_url: "type.googleapis.com/google.rpc.RetryInfo".to_owned(), value }];
        let details = STANDARD_NO_PAD.encode(Status { message: String::new(), details }.encode_to_vec());
        assert_eq!(of(&[("grpc-status", "8"), ("grpc-status-details-bin", &details)], b""), "retry Some(2.5s)");
        assert_eq!(of(&[("grpc-status", "8"), ("grpc-message", "too%20large")], b""), "the collector returned the gRPC status 8: too large");
        assert_eq!(described(of_grpc(&head(200, &[("grpc-status", "14")]), None, b"")), "retry None");
        assert_eq!(described(of_grpc(&head(503, &[]), None, b"")), "retry None");
        assert_eq!(of(&[], b""), "the response has no gRPC status");
    }
}
