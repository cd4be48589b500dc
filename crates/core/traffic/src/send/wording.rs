//! The sentences of a diagnosis.

use super::{Counts, EndpointCounts};
use ikada_api_types::{
    explain::{CallPath, Verdict},
    send::{Hop, HopFailure, HopRole, SendOutcome},
};

/// Names a hop within a sentence, as in "the ingress in-1 of zone west at 10.0.0.1:10001".
pub(super) fn name(hop: &Hop) -> String {
    let role = match hop.role {
        HopRole::ClientSidecar => "the client's sidecar",
        HopRole::Egress => "the egress",
        HopRole::Ingress => "the ingress",
        HopRole::ServerSidecar => "the server's sidecar",
        HopRole::Application if hop.name.is_some() => "the application behind",
        HopRole::Application => "the application",
    };
    let parts = [
        Some(role.to_owned()),
        hop.name.clone(),
        hop.zone.as_ref().map(|zone| format!("of zone {zone}")),
        hop.address.as_ref().map(|address| format!("at {address}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Names a hop at the start of a sentence.
pub(super) fn subject(hop: &Hop) -> String {
    name(hop).replacen("the", "The", 1)
}

fn timeout(call: &CallPath) -> String {
    let Some(route) = &call.route else {
        return String::new();
    };
    let policy = route.timeout_policy.as_ref();
    let source = policy.map(|policy| format!(", set by {} {}", policy.kind, policy.name));
    let request = route.timeout.iter().filter(|timeout| *timeout != "0s");
    let request = request.map(|timeout| {
        let source = source.as_deref().unwrap_or_default();
        format!(" The request timeout is {timeout}{source}.")
    });
    let attempt = route.per_try_timeout.iter();
    let attempt = attempt.map(|timeout| format!(" Each attempt may take {timeout}."));
    request.chain(attempt).collect()
}

/// Says how a call has failed at a hop.
pub(super) fn failure(hop: &Hop, cause: HopFailure, call: &CallPath) -> String {
    let what = match cause {
        HopFailure::Denied => "denied the call",
        HopFailure::Timeout => "ended the call with a timeout",
        HopFailure::NoHealthyEndpoint => "has no healthy endpoint for the service",
        HopFailure::NoRoute => "has no route for the service",
        HopFailure::Missing => "is missing or offline, and the call needs one",
        HopFailure::ConnectionRefused => "refused the connection",
        HopFailure::Silent => "did not answer",
        HopFailure::ConnectionFailed => "did not accept the connection",
        HopFailure::ConnectionClosed => "closed the connection without an answer",
        HopFailure::Tls => "did not complete the TLS handshake",
        HopFailure::CircuitBreaker => "rejected the call, because a circuit breaker is open",
        HopFailure::RateLimit => "rejected the call, because a rate limit is used up",
        HopFailure::FaultInjection => "aborted the call with an injected fault",
        HopFailure::ProxyAnswer => "answered in place of the application",
        HopFailure::ErrorStatus => "answered with an error",
    };
    let detail = match (hop.role, cause) {
        (HopRole::ClientSidecar, HopFailure::Timeout) => timeout(call),
        (_, HopFailure::Denied) if call.verdict == Verdict::Denied => format!(" {}", call.reason),
        _ => String::new(),
    };
    format!("{} {what}.{detail}", subject(hop))
}

/// The client's connection leads through both ingresses, so its failure blames neither.
pub(super) fn tunnel_failure(entrance: &Hop, closed: &Hop) -> String {
    format!(
        "The call did not pass the tunnel to zone {}, which begins at {}.",
        closed.zone.as_deref().unwrap_or_default(),
        name(entrance)
    )
}

fn list(all: &[(u64, &str)]) -> String {
    let risen = all.iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = risen
        .map(|(count, what)| format!("{what} +{count}"))
        .collect();
    parts.join(", ")
}

/// Says what a proxy has counted during the call.
pub(super) fn counted(hop: &Hop, counts: &Counts) -> String {
    let risen = list(&[
        (counts.connections, "connections"),
        (counts.failed_connections, "failed connections"),
        (counts.connect_timeouts, "connect timeouts"),
        (counts.no_endpoint, "no healthy endpoint"),
        (counts.overflows, "circuit breaker"),
        (counts.requests, "calls"),
        (counts.retries, "retries"),
        (counts.server_errors, "5xx"),
        (counts.rejected_certificates, "rejected certificates"),
        (counts.denied, "denied"),
        (counts.rate_limited, "rate limited"),
        (counts.unmatched, "unmatched connections"),
    ]);
    let what = match risen.as_str() {
        "" if counts.sent_bytes > 0 => "bytes on an open connection",
        "" => "nothing",
        risen => risen,
    };
    let proxy = Hop {
        address: None,
        ..hop.clone()
    };
    format!("{} counted {what}.", subject(&proxy))
}

/// Says what the client's sidecar has counted for one endpoint.
pub(super) fn endpoint(place: &str, counts: &EndpointCounts) -> String {
    let risen = list(&[
        (counts.connections, "connections"),
        (counts.failed_connections, "failed connections"),
        (counts.requests, "calls"),
        (counts.errors, "errors"),
    ]);
    format!("For {place}, it counted {risen}.")
}

/// Says how a result contradicts the prediction. The prediction says nothing about the application.
pub(super) fn difference(
    call: &CallPath,
    outcome: SendOutcome,
    hop: Option<&Hop>,
    cause: Option<HopFailure>,
) -> Option<String> {
    let has_arrived =
        outcome == SendOutcome::Reached || hop.is_some_and(|hop| hop.role == HopRole::Application);
    let is_denied = cause == Some(HopFailure::Denied);
    let (predicted, real) = match call.verdict {
        _ if outcome == SendOutcome::Unknown => return None,
        Verdict::Allowed if is_denied => ("allows the call", "it was denied"),
        Verdict::Allowed if !has_arrived => ("allows the call", "it failed"),
        Verdict::Denied if has_arrived => ("denies the call", "it passed all proxies"),
        Verdict::Denied if hop.is_some() && !is_denied => {
            ("denies the call", "it failed for another reason")
        }
        Verdict::Unreachable if outcome == SendOutcome::Reached => {
            ("stops the call", "it passed all proxies")
        }
        _ => return None,
    };
    Some(format!("The configuration {predicted}, but {real}."))
}
