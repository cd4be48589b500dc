//! While an ingress on each side and the link between them are healthy, a fault fails only the
//! connections that were open through what it hit. Otherwise calls pass 30 s after the repair. No
//! call reaches another instance than the one that it names.
//!
//! A TCP call is a new connection all the way, so it must succeed from the moment of the fault. An
//! HTTP request may get a connection that its sidecar had open, until the sidecar has noticed.

use super::{Verdict, calls::is_allowed, violations::ViolationCollector};
use crate::{
    facts::{CallPath, CallRoute, ClientCall, Seconds, TunnelLoss},
    faults::tunnels::DROPPED_NAT,
    timeline::{FAILOVER_SECONDS, MeshTimeline, TimedEvent},
};

/// The resets of a killed process reach every sidecar within this time.
const RESET_SECONDS: Seconds = 2.0;
/// A call that begins within this time is right after a fault.
const IMMEDIATE_SECONDS: Seconds = 1.0;

/// What the calls of a history show.
#[derive(Default)]
struct TunnelEvidence {
    required: usize,
    after_faults: usize,
    after_nat_drops: usize,
    slowest: Seconds,
    failed_on_open_connections: usize,
    failed_without_route: usize,
    /// The longest time from a repair to the start of a call that still failed.
    longest_recovery: Seconds,
}

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut violations = ViolationCollector::new(timeline);
    let mut evidence = TunnelEvidence::default();
    for route in &timeline.layout.routes {
        check_arrivals(timeline, route, &mut violations);
        check_calls(timeline, route, &mut violations, &mut evidence);
        check_connections(timeline, route, &mut violations);
    }

    let losses = &timeline.tunnel_losses;
    let missing = if timeline.is_quiet(timeline.layout.at, Seconds::MAX) || evidence.required == 0 {
        Some("no call had to succeed in a run with faults")
    } else if evidence.after_nat_drops == 0 && losses.iter().any(|it| it.fault == DROPPED_NAT) {
        Some("no new connection began right after a NAT had dropped its state")
    } else {
        None
    };
    let looked_at = format!(
        "{} calls had to succeed, the slowest took {:.1} s; {} new connections right after a \
         fault, {} of them after a NAT drop; {} calls failed on open connections, and {} without \
         a route, until {:.1} s after a repair",
        evidence.required,
        evidence.slowest,
        evidence.after_faults,
        evidence.after_nat_drops,
        evidence.failed_on_open_connections,
        evidence.failed_without_route,
        evidence.longest_recovery,
    );
    (violations.into_verdict(missing), looked_at)
}

fn check_arrivals(
    timeline: &MeshTimeline,
    route: &CallRoute,
    violations: &mut ViolationCollector<'_>,
) {
    for call in timeline.calls.iter().filter(|call| call.path == route.path) {
        if let Some(arrival) = timeline.arrivals.get(&call.id)
            && arrival.instance != route.instance
        {
            let what = format!(
                "the call {} for {} reached {}",
                call.id, route.instance, arrival.instance
            );
            violations.add(arrival.at, format!("the server of {}", route.path), what);
        }
    }
}

fn check_calls(
    timeline: &MeshTimeline,
    route: &CallRoute,
    violations: &mut ViolationCollector<'_>,
    evidence: &mut TunnelEvidence,
) {
    let path = &route.path;
    for call in timeline.calls.iter().filter(|call| call.path == *path) {
        if !is_allowed(timeline, path, call.began, call.at) {
            continue;
        }

        if let Some(repaired) = end_of_blockage(timeline, path, call.began, call.at) {
            if call.error.is_some() {
                evidence.failed_without_route += 1;
                evidence.longest_recovery = evidence.longest_recovery.max(call.began - repaired);
            }
            continue;
        }
        if losses_during(timeline, route, call.began, call.at).count() > 0 {
            evidence.failed_on_open_connections += usize::from(call.error.is_some());
            continue;
        }

        evidence.count_required(timeline, route, call);
        if let Some(error) = &call.error {
            let what = format!(
                "the call {} had a healthy route, and failed after {:.1} s: {error}",
                call.id,
                call.at - call.began
            );
            violations.add(call.began, path.to_string(), what);
        }
    }
}

fn check_connections(
    timeline: &MeshTimeline,
    route: &CallRoute,
    violations: &mut ViolationCollector<'_>,
) {
    let path = &route.path;
    for held in timeline.connections.iter().filter(|it| it.path == *path) {
        let Some(error) = &held.error else { continue };

        // The client notices a silent loss only when its timeout has passed.
        let is_explained = losses_during(timeline, route, held.began, held.at)
            .any(|loss| held.at <= noticed(loss, route) + FAILOVER_SECONDS);
        if !is_explained
            && end_of_blockage(timeline, path, held.at, held.at).is_none()
            && is_allowed(timeline, path, held.began, held.at)
        {
            let what = format!(
                "it passed through nothing that was lost, and broke after {:.1} s: {error}",
                held.at - held.began
            );
            violations.add(held.at, format!("a connection {path}"), what);
        }
    }
}

/// Lists the losses that may have broken a connection which the client used during this time.
fn losses_during<'a>(
    timeline: &'a MeshTimeline,
    route: &'a CallRoute,
    from: Seconds,
    to: Seconds,
) -> impl Iterator<Item = &'a TimedEvent<TunnelLoss>> {
    timeline.tunnel_losses.iter().filter(move |loss| {
        loss.paths.contains(&route.path) && loss.began <= to && from < noticed(loss, route)
    })
}

/// Returns the time from which no new call may get a connection that this loss has broken.
fn noticed(loss: &TimedEvent<TunnelLoss>, route: &CallRoute) -> Seconds {
    match (route.is_pooled, loss.is_silent) {
        (false, _) => loss.at,
        (true, false) => loss.at + RESET_SECONDS,
        (true, true) => loss.at + FAILOVER_SECONDS,
    }
}

/// If the path had no route during this time or just before it, returns when that was repaired.
fn end_of_blockage(
    timeline: &MeshTimeline,
    path: &CallPath,
    from: Seconds,
    to: Seconds,
) -> Option<Seconds> {
    let blockage = timeline.periods.iter().rfind(|period| {
        period.from <= to
            && from - FAILOVER_SECONDS < period.until
            && period.faults.blocked.contains(path)
    })?;
    Some(blockage.until)
}

impl TunnelEvidence {
    fn count_required(
        &mut self,
        timeline: &MeshTimeline,
        route: &CallRoute,
        call: &TimedEvent<ClientCall>,
    ) {
        self.required += 1;
        self.slowest = self.slowest.max(call.at - call.began);

        let just_before: Vec<_> = timeline
            .tunnel_losses
            .iter()
            .filter(|loss| (loss.at..=loss.at + IMMEDIATE_SECONDS).contains(&call.began))
            .filter(|loss| loss.paths.contains(&route.path))
            .collect();
        self.after_faults += usize::from(!just_before.is_empty());
        self.after_nat_drops += usize::from(just_before.iter().any(|it| it.fault == DROPPED_NAT));
    }
}
