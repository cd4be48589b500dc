//! Envoy's rate limit protocol and gRPC's health check, on the connections of the local Envoy.

use crate::{
    Limiter,
    question::{self, Question},
    window::Verdict,
};
use envoy_types::pb::{
    envoy::{
        config::core::v3::HeaderValue,
        service::ratelimit::v3::{
            RateLimitResponse,
            rate_limit_response::{DescriptorStatus, RateLimit},
        },
    },
    google::protobuf,
};
use ikada_dp_common::{
    grpc::{self, Code},
    net::{collect, within},
};
use ikada_message::message;
use ikada_shares::{Holder, Pool};
use prost::Message;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::net::UnixListener;

const DECIDE: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const HEALTH: &str = "/grpc.health.v1.Health/Check";
const SERVING: HealthCheckResponse = HealthCheckResponse { status: 1 };
/// The largest request, in bytes, and the time in which it must arrive.
const MAX_MESSAGE: usize = 256 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection may have this many concurrent requests.
const MAX_STREAMS: u32 = 1024;

/// The open requests of each SPIFFE ID. The local Envoy passes on 1,024 at a time for all callers.
static REQUESTS: Pool = Pool::per_tenant(512);

#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

fn answer(question: &Question, verdicts: &[Verdict]) -> RateLimitResponse {
    let code = |is_allowed| if is_allowed { 1 } else { 2 };
    let statuses = question
        .counters
        .iter()
        .zip(verdicts)
        .map(|(counter, verdict)| {
            let unit = [(1000, 1), (60_000, 2), (3_600_000, 3), (86_400_000, 4)]
                .into_iter()
                .find(|(length, _)| *length == counter.limit.interval);
            message!(DescriptorStatus {
                code: code(verdict.is_allowed),
                current_limit: Some(message!(RateLimit {
                    name: String::new(),
                    requests_per_unit: counter.limit.num,
                    unit: unit.map_or(0, |(_, unit)| unit),
                })),
                limit_remaining: verdict.remaining,
                duration_until_reset: Some(message!(protobuf::Duration {
                    seconds: verdict.reset.div_ceil(1000).cast_signed(),
                    nanos: 0,
                })),
                quota: None,
            })
        });
    let wait = verdicts
        .iter()
        .filter(|verdict| !verdict.is_allowed)
        .map(|verdict| verdict.reset.div_ceil(1000))
        .max();
    let retry_after = wait.filter(|_| !question.is_shadow).map(|seconds| {
        message!(HeaderValue {
            key: "retry-after".to_owned(),
            value: seconds.to_string(),
        })
    });
    message!(RateLimitResponse {
        overall_code: code(wait.is_none()),
        statuses: statuses.collect(),
        response_headers_to_add: retry_after.into_iter().collect(),
    })
}

/// Returns the response, or a status with its message.
async fn call(
    limiter: &Limiter,
    request: grpc::Request,
) -> Result<grpc::Response, (Code, &'static str)> {
    let (head, body) = request.into_parts();
    // Envoy sets this header from the client's certificate, and removes the one that a client
    // sends.
    let caller = head
        .headers
        .get("x-forwarded-client-cert")
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let identity = question::identities(caller)
        .next()
        .ok_or((Code::Unauthenticated, "the service needs mTLS"))?;
    let _permit = REQUESTS
        .try_acquire(Holder::Tenant(identity.into()))
        .map_err(|_| {
            (
                Code::ResourceExhausted,
                "the caller has too many open requests",
            )
        })?;
    let body = within(READ_TIMEOUT, collect(body, MAX_MESSAGE))
        .await
        .map_err(|_| {
            (
                Code::InvalidArgument,
                "the request is too large or too slow",
            )
        })?;
    match head.uri.path() {
        HEALTH => Ok(grpc::unary(Ok(SERVING))),
        DECIDE => {
            let message = grpc::unframe(&body.to_bytes()).ok_or((
                Code::InvalidArgument,
                "the request must be one message without compression",
            ))?;
            let mut question =
                Question::read(caller, message).map_err(|why| (Code::InvalidArgument, why))?;
            let verdicts = limiter.decide(&mut question).await;
            Ok(grpc::unary(Ok(answer(&question, &verdicts))))
        }
        _ => Err((Code::Unimplemented, "this is a rate limit service")),
    }
}

async fn respond(limiter: Arc<Limiter>, request: grpc::Request) -> grpc::Response {
    call(&limiter, request)
        .await
        .unwrap_or_else(|(code, message)| {
            limiter.stats.rejected.fetch_add(1, Ordering::Relaxed);
            grpc::trailers_only(code, message)
        })
}

/// Serves requests until it is dropped. Only the local Envoy may be able to connect, because the
/// service trusts the caller's identity that Envoy reports.
pub async fn serve(limiter: Arc<Limiter>, listener: &UnixListener) {
    grpc::Server::default()
        .with_max_streams(MAX_STREAMS)
        .without_date_header()
        .serve(listener, move |request| respond(limiter.clone(), request))
        .await;
}
