//! Interprets the response of a collector by the rules of the OTLP specification.

use crate::{ExportError, Failure};
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderMap, response::Parts};
use ikada_net::retry::retry_after;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message;
use prost_types::{Any, Duration as Delay};
use std::{borrow::Cow, time::Duration};

/// The longest response that is read, in bytes, before and after decompression.
pub(crate) const MAX_RESPONSE: usize = 1 << 20;
const RETRYABLE_HTTP: [u16; 4] = [429, 502, 503, 504];
/// CANCELLED, DEADLINE_EXCEEDED, ABORTED, OUT_OF_RANGE, UNAVAILABLE and DATA_LOSS.
const RETRYABLE_GRPC: [u8; 6] = [1, 4, 10, 11, 14, 15];
/// Retryable only with a `RetryInfo`; without one it usually means that the request is too large.
const RESOURCE_EXHAUSTED: u8 = 8;

pub(crate) type Outcome = Result<Option<PartialSuccess>, Failure>;

/// A collector has accepted a request, but has rejected some of its items or has a warning. Those
/// items must not be sent again.
#[derive(Debug, PartialEq, Eq)]
pub struct PartialSuccess {
    /// The number of rejected items.
    pub rejected: u64,
    /// The collector's own explanation.
    pub detail: String,
}

/// `google.rpc.Status`. It and the message below are gRPC's, so `opentelemetry-proto` does not
/// have them.
#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.rpc.RetryInfo`.
#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    delay: Option<Delay>,
}

fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// A body that is not valid gzip, or that decompresses to more than [`MAX_RESPONSE`], counts as
/// empty.
fn decompressed(body: &[u8], is_gzip: bool) -> Cow<'_, [u8]> {
    if is_gzip {
        ikada_net::http_client::gunzip(body, MAX_RESPONSE, |_| Ok(()))
            .unwrap_or_default()
            .into()
    } else {
        body.into()
    }
}

/// The responses of all three signals have the same fields. A body that cannot be decoded does not
/// undo the success.
fn partial_success(message: &[u8]) -> Option<PartialSuccess> {
    let partial = ExportTraceServiceResponse::decode(message)
        .ok()?
        .partial_success?;
    let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
    let detail = partial.error_message;
    (rejected > 0 || !detail.is_empty()).then_some(PartialSuccess { rejected, detail })
}

pub(crate) fn of_http(head: &Parts, body: &[u8]) -> Outcome {
    let body = decompressed(
        body,
        header(&head.headers, "content-encoding")
            .is_some_and(|encoding| encoding.eq_ignore_ascii_case("gzip")),
    );
    if head.status.is_success() {
        return Ok(partial_success(&body));
    }
    Err(Failure {
        error: ExportError::Http {
            status: head.status,
            detail: Status::decode(&*body).unwrap_or_default().message,
        },
        is_retryable: RETRYABLE_HTTP.contains(&head.status.as_u16()),
        retry_after: retry_after(&head.headers),
    })
}

/// A response without a body has its `trailers` in the head.
pub(crate) fn of_grpc(trailers: &HeaderMap, body: &[u8]) -> Outcome {
    let code = header(trailers, "grpc-status")
        .and_then(|code| code.parse::<u8>().ok())
        .ok_or(Failure::permanent(ExportError::NoGrpcStatus))?;
    if code == 0 {
        // Servers compress the response to a compressed request.
        return Ok(body
            .split_first_chunk::<5>()
            .and_then(|([flag, ..], message)| {
                partial_success(&decompressed(message, *flag == 1))
            }));
    }
    let detail =
        percent_encoding::percent_decode_str(header(trailers, "grpc-message").unwrap_or_default())
            .decode_utf8_lossy()
            .into_owned();
    let retry_after = header(trailers, "grpc-status-details-bin").and_then(retry_info);
    let is_retryable =
        RETRYABLE_GRPC.contains(&code) || (code == RESOURCE_EXHAUSTED && retry_after.is_some());
    Err(Failure {
        error: ExportError::Grpc { code, detail },
        is_retryable,
        retry_after,
    })
}

fn retry_info(details: &str) -> Option<Duration> {
    let status = Status::decode(
        STANDARD_NO_PAD
            .decode(details.trim_end_matches('='))
            .ok()?
            .as_slice(),
    )
    .ok()?;
    let info = status
        .details
        .iter()
        .find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let Delay { seconds, nanos } = RetryInfo::decode(info.value.as_slice())
        .ok()?
        .delay
        .unwrap_or_default();
    Some(
        Duration::from_secs(seconds.try_into().ok()?)
            .saturating_add(Duration::from_nanos(nanos.try_into().ok()?)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTracePartialSuccess;

    fn head(status: u16, headers: &[(&str, &str)]) -> Parts {
        let response = headers.iter().fold(
            http::Response::builder().status(status),
            |response, (name, value)| response.header(*name, *value),
        );
        response.body(()).unwrap().into_parts().0
    }

    fn described(outcome: Outcome) -> String {
        match outcome {
            Ok(partial) => format!(
                "accepted {:?}",
                partial.map(|partial| (partial.rejected, partial.detail))
            ),
            Err(Failure {
                is_retryable: true,
                retry_after,
                ..
            }) => format!("retry {retry_after:?}"),
            Err(Failure { error, .. }) => format!("{error} [{}]", error.detail()),
        }
    }

    #[test]
    fn a_compressed_response_is_read_up_to_the_limit() {
        let trailers = head(200, &[("grpc-status", "0")]).headers;
        for (length, expected) in [(3, Some(2)), (MAX_RESPONSE, None)] {
            let partial_success = Some(ExportTracePartialSuccess {
                rejected_spans: 2,
                error_message: "x".repeat(length),
            });
            let body = ikada_net::http_client::gzip(
                &ExportTraceServiceResponse { partial_success }.encode_to_vec(),
            )
            .unwrap();
            for outcome in [
                of_http(&head(200, &[("content-encoding", "gzip")]), &body),
                of_grpc(&trailers, &frame(&body, true)),
            ] {
                assert_eq!(outcome.unwrap().map(|partial| partial.rejected), expected);
            }
        }
    }

    #[test]
    fn http_responses() {
        let of = |status, headers: &[(&str, &str)], body: &[u8]| {
            described(of_http(&head(status, headers), body))
        };
        assert_eq!(of(200, &[], b"\x0a\x00"), "accepted None");
        assert_eq!(of(202, &[], b"{}"), "accepted None");
        assert_eq!(
            of(400, &[("retry-after", "1")], b"\x08\x03\x12\x03bad"),
            "the collector returned 400 Bad Request [bad]"
        );
        assert_eq!(of(504, &[("retry-after", "soon")], b""), "retry None");
        assert_eq!(of(429, &[("retry-after", "7")], b""), "retry Some(7s)");
        assert_eq!(
            of(
                503,
                &[("retry-after", "Sun, 06 Nov 1994 08:49:37 GMT")],
                b""
            ),
            "retry Some(0ns)"
        );
    }

    #[test]
    fn grpc_responses() {
        let of = |trailers: &[(&str, &str)], body: &[u8]| {
            described(of_grpc(&head(200, trailers).headers, body))
        };
        assert_eq!(
            of(
                &[("grpc-status", "0")],
                &frame(b"\x0a\x07\x08\x02\x12\x03old", false)
            ),
            "accepted Some((2, \"old\"))"
        );
        let value = RetryInfo {
            delay: Some(Delay {
                seconds: 2,
                nanos: 500_000_000,
            }),
        }
        .encode_to_vec();
        let details = vec![Any {
            type_url: "type.googleapis.com/google.rpc.RetryInfo".to_owned(),
            value,
        }];
        let details = STANDARD_NO_PAD.encode(
            Status {
                message: String::new(),
                details,
            }
            .encode_to_vec(),
        );
        assert_eq!(
            of(
                &[("grpc-status", "8"), ("grpc-status-details-bin", &details)],
                b""
            ),
            "retry Some(2.5s)"
        );
        assert_eq!(
            of(
                &[("grpc-status", "8"), ("grpc-message", "too%20large")],
                b""
            ),
            "the collector returned the gRPC status 8 (ResourceExhausted) [too large]"
        );
        assert_eq!(of(&[("grpc-status", "14")], b""), "retry None");
        assert_eq!(of(&[], b""), "the response has no gRPC status []");
    }
}
