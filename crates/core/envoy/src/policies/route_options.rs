//! Applies the timeouts, retries and branches of a MeshHTTPRoute's rule to its Envoy routes.

use super::conf::duration;
use crate::{parts::resilience, wire::proto::u32v};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::RuntimeFractionalPercent,
            route::v3::{
                RetryPolicy, Route, RouteAction, retry_policy::RetryBackOff, route::Action,
            },
        },
        r#type::v3::{FractionalPercent, fractional_percent::DenominatorType},
    },
    google::protobuf::Duration,
};
use ikada_message::message;
use ikada_model::{GoDuration, kinds::mesh_http_route::Retry};
use ikada_policy::route_options::{Branch, RuleOptions};

/// If an application refuses a connection, its sidecar has already accepted it. The client then
/// sees a reset. Envoy also counts the timeout of an attempt as one.
const RETRY_ON: &str = "connect-failure,refused-stream,reset,unavailable";
const DEFAULT_BACKOFF: GoDuration = GoDuration::from_millis(25);
/// Envoy waits at most this many base intervals before a retry.
const BACKOFF_GROWTH: i64 = 10;
/// A request without a timeout may be silent for this long, so that abandoned ones end.
const IDLE_SECONDS: i64 = 3600;
/// Envoy counts in milliseconds, so it would take a shorter timeout for none.
const SHORTEST: GoDuration = GoDuration::from_millis(1);
/// Envoy rejects the longest durations that a policy can have.
const LONGEST: GoDuration = GoDuration::from_secs(365 * 24 * 3600);

/// Limits a route to the share of its branch. Envoy draws one number for a request, and compares it
/// with the threshold of each route in turn.
pub(crate) fn limit_to_branch(route: &mut Route, branch: &Branch) {
    let fraction = branch.threshold.map(|numerator| {
        message!(RuntimeFractionalPercent {
            default_value: Some(message!(FractionalPercent {
                numerator,
                denominator: DenominatorType::Million as i32,
            })),
        })
    });
    route.r#match.get_or_insert_default().runtime_fraction = fraction;
}

/// Sets the timeouts and retries of a rule. It runs after the policies, which it overrides.
pub(crate) fn override_policies(route: &mut Route, options: &RuleOptions) {
    let Some(Action::Route(action)) = &mut route.action else {
        return;
    };
    if let Some(retry) = &options.retry {
        action.retry_policy = retry_policy(retry).inspect(crate::budget::copy);
    }
    let request = options.timeouts.request;
    let attempt = options.timeouts.backend_request;
    let retry = options.retry.as_ref().filter(|retry| attempts(retry) > 0);
    let limited_attempt = attempt.filter(|limit| !limit.is_zero());
    let total = match (limited_attempt, retry) {
        (None, _) => request.or(attempt),
        (Some(attempt), Some(retry)) => request.or(Some(all_attempts(attempt, retry))),
        // Envoy never retries after this timeout, so a MeshRetry cannot repeat a slow request.
        (Some(attempt), None) => {
            let request = request.filter(|limit| !limit.is_zero());
            Some(request.map_or(attempt, |request| request.min(attempt)))
        }
    };
    let Some(total) = total else { return };
    action.timeout = timeout(total);
    if let Some(policy) = &mut action.retry_policy {
        policy.per_try_timeout = retry.and(limited_attempt).and_then(timeout);
    }
    extend_idle_timeout(action, total);
}

fn timeout(limit: GoDuration) -> Option<Duration> {
    let shortest = if limit.is_zero() { limit } else { SHORTEST };
    duration(Some(limit.clamp(shortest, LONGEST)))
}

fn attempts(retry: &Retry) -> u32 {
    retry.attempts.unwrap_or(1)
}

fn backoff(retry: &Retry) -> GoDuration {
    let given = retry.backoff.unwrap_or(DEFAULT_BACKOFF);
    given.clamp(SHORTEST, LONGEST)
}

/// The longest time that the attempts and the waits between them can take.
fn all_attempts(attempt: GoDuration, retry: &Retry) -> GoDuration {
    let wait = backoff(retry).nanos() * BACKOFF_GROWTH;
    let one_retry = attempt.nanos().saturating_add(wait);
    let retries = one_retry.saturating_mul(attempts(retry).into());
    GoDuration::from_nanos(attempt.nanos().saturating_add(retries))
}

fn retry_policy(retry: &Retry) -> Option<RetryPolicy> {
    let codes = retry.codes.clone().unwrap_or_default();
    let mut retry_on = RETRY_ON.to_owned();
    if !codes.is_empty() {
        retry_on.push_str(",retriable-status-codes");
    }
    (attempts(retry) > 0).then(|| {
        message!(RetryPolicy {
            retry_on,
            retriable_status_codes: codes,
            num_retries: u32v(attempts(retry)),
            retry_back_off: Some(message!(RetryBackOff {
                base_interval: duration(Some(backoff(retry))),
                max_interval: None,
            })),
            ..resilience::connect_retries()
        })
    })
}

/// A request that waits for its response is idle, and must not end before its timeout.
fn extend_idle_timeout(action: &mut RouteAction, total: GoDuration) {
    let seconds = if total.is_zero() {
        IDLE_SECONDS
    } else {
        total.min(LONGEST).secs() + 2
    };
    let is_enough = |idle: Duration| idle == Duration::default() || idle.seconds >= seconds;
    if !action.idle_timeout.is_some_and(is_enough) {
        action.idle_timeout = Some(message!(Duration { seconds, nanos: 0 }));
    }
}
