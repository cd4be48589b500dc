//! A denial is due when its rollout is confirmed without a warning, or just after the service's
//! sidecar has rejected its listener. It is also due a minute after its commit, if the proxy can
//! reach a fit node. From then on no new call or connection of that client reaches the application,
//! and its open streams end within 10 s.

use super::{Verdict, violations::ViolationCollector};
use crate::{
    facts::{CallPath, Seconds, ServiceProtocol},
    timeline::{MeshTimeline, PermissionPeriod},
};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// The streams of a denied client end within this time.
const CLOSING_SECONDS: Seconds = 10.0;
/// A client or an application may notice the start or the end of a connection this much later. They
/// send once a second, and the machine is busy.
const NOTICE_SECONDS: Seconds = 2.0;

/// What the history shows about the services of one protocol.
#[derive(Default)]
struct ProtocolEvidence {
    calls_after_confirmation: usize,
    closed_streams: usize,
}

struct DenialChecker<'a> {
    timeline: &'a MeshTimeline,
    violations: ViolationCollector<'a>,
    protocols: BTreeMap<ServiceProtocol, ProtocolEvidence>,
    denied: usize,
    was_denied_under_fault: bool,
    newly_denied: usize,
    written_under_faults: usize,
    /// The bare connections at a time when no call failed.
    unexplained_connections: usize,
}

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut checker = DenialChecker::new(timeline);
    checker.check_calls();
    checker.check_bare_connections();
    checker.check_streams();
    checker.count_closed_streams();

    let missing = checker.missing_evidence();
    let looked_at = checker.looked_at();
    (
        checker.violations.into_verdict(missing.as_deref()),
        looked_at,
    )
}

impl<'a> DenialChecker<'a> {
    fn new(timeline: &'a MeshTimeline) -> Self {
        let protocols = timeline.layout.protocols.values();
        DenialChecker {
            timeline,
            violations: ViolationCollector::new(timeline),
            protocols: protocols
                .map(|protocol| (*protocol, ProtocolEvidence::default()))
                .collect(),
            denied: 0,
            was_denied_under_fault: false,
            newly_denied: 0,
            written_under_faults: 0,
            unexplained_connections: 0,
        }
    }

    fn check_calls(&mut self) {
        let timeline = self.timeline;
        for call in &timeline.calls {
            // The application's record counts, even if the client has got an error or given up.
            let arrival = timeline.arrivals.get(&call.id);
            let at = arrival.map_or(call.at, |arrival| arrival.at);
            let Some(denial) = due_denial(timeline, &call.path, call.began, at) else {
                continue;
            };

            self.denied += 1;
            self.was_denied_under_fault |= !timeline.is_quiet(call.began, at);
            if let Some(committed) = denial.committed {
                self.newly_denied += 1;
                self.written_under_faults += usize::from(!timeline.is_quiet(committed, committed));
            }
            if denial
                .confirmed
                .is_some_and(|confirmed| confirmed <= call.began)
                && let Some(evidence) = self.evidence(&call.path)
            {
                evidence.calls_after_confirmation += 1;
            }

            let instance = match (arrival, &call.error) {
                (Some(arrival), _) => &arrival.instance,
                (None, None) => &call.path.service,
                (None, Some(_)) => continue,
            };
            self.violations.add(
                at,
                format!("{} ({instance})", call.path),
                format!(
                    "the call {} reached the application {}",
                    call.id,
                    describe(denial, at)
                ),
            );
        }
    }

    /// A connection without a line names no client, but it belongs to a call that did not arrive.
    /// Each such call that was not denied yet explains one connection.
    fn check_bare_connections(&mut self) {
        let timeline = self.timeline;
        let mut explaining = HashSet::new();
        for bare in &timeline.bare_connections {
            let at = bare.accepted;
            let (denied, permitted): (Vec<_>, Vec<_>) = timeline
                .calls
                .iter()
                .filter(|call| call.path.service == bare.service)
                .filter(|call| call.began <= at && at <= call.at + NOTICE_SECONDS)
                .filter(|call| !timeline.arrivals.contains_key(&call.id))
                .partition(|call| due_denial(timeline, &call.path, call.began, at).is_some());

            if permitted.iter().any(|call| explaining.insert(call.id)) {
                continue;
            }
            if denied.is_empty() {
                self.unexplained_connections += 1;
                continue;
            }

            let clients = BTreeSet::from_iter(denied.iter().map(|call| call.path.client.as_str()));
            let what = format!(
                "the application accepted a connection that only a denied call explains, of {}",
                Vec::from_iter(clients).join(" or ")
            );
            self.violations.add(at, bare.service.clone(), what);
        }
    }

    /// Both the application and the client must see each stream end in time.
    fn check_streams(&mut self) {
        let timeline = self.timeline;
        let last_call = timeline.calls.last().map_or(0.0, |call| call.at);
        let client_ends: HashMap<u64, Seconds> = timeline
            .connections
            .iter()
            .filter_map(|held| Some((held.stream?, held.at)))
            .collect();

        for call in &timeline.calls {
            let client_end = client_ends.get(&call.id).copied();
            let application_end = match timeline.stream_ends.get(&call.id) {
                Some(end) => *end,
                None if client_end.is_some() => last_call,
                None => continue,
            };

            for denial in denials(timeline, &call.path) {
                let deadline = denial.due + CLOSING_SECONDS + NOTICE_SECONDS;
                // `check_calls` reports a stream that began later.
                if denial.due <= call.began || denial.until <= deadline {
                    continue;
                }

                let (side, end) = match client_end {
                    _ if application_end > deadline => ("application", application_end),
                    Some(end) if end > deadline => ("client", end),
                    _ => continue,
                };
                let what = format!(
                    "the {side} still had the stream of call {} {}",
                    call.id,
                    describe(denial, end.min(denial.until))
                );
                self.violations
                    .add(deadline, format!("a stream {}", call.path), what);
            }
        }
    }

    /// Counts the streams that only a denial can have ended.
    fn count_closed_streams(&mut self) {
        let timeline = self.timeline;
        for held in &timeline.connections {
            let has_ended = held
                .stream
                .is_some_and(|id| timeline.stream_ends.contains_key(&id));
            let is_denied = timeline
                .stored(&held.path, held.at, held.at)
                .is_some_and(|permission| !permission.allows);

            if has_ended
                && is_denied
                && held.error.is_some()
                && !timeline.explains_end(held)
                && let Some(evidence) = self.evidence(&held.path)
            {
                evidence.closed_streams += 1;
            }
        }
    }

    fn evidence(&mut self, path: &CallPath) -> Option<&mut ProtocolEvidence> {
        let protocol = self.timeline.layout.protocols.get(&path.service)?;
        self.protocols.get_mut(protocol)
    }

    fn missing_evidence(&self) -> Option<String> {
        // The permissions of a failover run do not change.
        if self.timeline.layout.failover.is_some() {
            return (!self.was_denied_under_fault)
                .then(|| "no denied call was made under a fault".to_owned());
        }
        if self.written_under_faults == 0 {
            return Some("no denial that was written under a fault came due".to_owned());
        }
        if self.unexplained_connections > 0 {
            return Some(format!(
                "no call explains {} connections that an application accepted",
                self.unexplained_connections
            ));
        }

        self.protocols.iter().find_map(|(protocol, evidence)| {
            if evidence.calls_after_confirmation == 0 {
                Some(format!("no {protocol} call followed a confirmed denial"))
            } else if evidence.closed_streams == 0 {
                Some(format!("no denial was seen to end a stream of {protocol}"))
            } else {
                None
            }
        })
    }

    fn looked_at(&self) -> String {
        let mut parts = vec![format!(
            "{} denied calls, {} after a new denial, {} after one that was written under faults",
            self.denied, self.newly_denied, self.written_under_faults
        )];
        for (protocol, evidence) in &self.protocols {
            parts.push(format!(
                "{protocol}: {} after a confirmation, {} streams ended",
                evidence.calls_after_confirmation, evidence.closed_streams
            ));
        }
        parts.push(format!(
            "{} bare connections",
            self.timeline.bare_connections.len()
        ));
        parts.join("; ")
    }
}

fn denials<'a>(
    timeline: &'a MeshTimeline,
    path: &CallPath,
) -> impl Iterator<Item = &'a PermissionPeriod> {
    let periods = timeline.permissions.get(path).into_iter().flatten();
    periods.filter(|period| !period.allows)
}

/// Returns the denial that the proxies had to enforce during all of this time.
fn due_denial<'a>(
    timeline: &'a MeshTimeline,
    path: &CallPath,
    from: Seconds,
    to: Seconds,
) -> Option<&'a PermissionPeriod> {
    timeline
        .binding(path, from, to)
        .filter(|permission| !permission.allows)
}

/// Says how long a denial had been known at a time.
fn describe(denial: &PermissionPeriod, at: Seconds) -> String {
    match (denial.confirmed, denial.committed) {
        (Some(confirmed), _) if confirmed <= at => {
            format!("{:.1} s after its denial was confirmed", at - confirmed)
        }
        (_, Some(committed)) => format!("{:.1} s after its denial was committed", at - committed),
        (_, None) => "although it was never allowed".to_owned(),
    }
}
