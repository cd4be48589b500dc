//! Two minutes after the last fault everything works, without a command or a restart: every node
//! accepts writes, calls follow the permissions, changes reach the proxies, and the tools say so.
//!
//! A run may end sooner, once each of these has been seen to work.

use super::{Verdict, violations::ViolationCollector};
use crate::{
    facts::{CallPath, HealthCommand, HealthLevel, Seconds, WriteOutcome},
    timeline::{MeshTimeline, PermissionPeriod, RECOVERY_SECONDS},
};
use std::collections::BTreeMap;

/// So many calls in a row must follow a new permission, because a service has several proxies.
pub const CONFIRMING_CALLS: usize = 8;

/// One attempt to use something that must work.
struct Observation {
    subject: String,
    began: Seconds,
    at: Seconds,
    problem: Option<String>,
}

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut violations = ViolationCollector::new(timeline);
    let healed = last_repair(timeline);
    let mut since_repair = 0;
    let mut took: Seconds = 0.0;

    for seen in observations(timeline) {
        if let Some(healed) = healed
            && seen.began >= healed
        {
            since_repair += 1;
            if seen.problem.is_some() {
                took = took.max(seen.began - healed);
            }
        }

        let is_due = timeline.is_quiet(seen.began - RECOVERY_SECONDS, seen.at);
        let follows_fault = !timeline.is_quiet(timeline.layout.at, seen.at);
        if let Some(problem) = seen.problem
            && is_due
            && follows_fault
        {
            violations.add(seen.at, seen.subject, format!("not recovered: {problem}"));
        }
    }

    let awaited = awaited(timeline);
    let missing = (!awaited.is_empty()).then(|| format!("not seen: {}", awaited.join("; ")));
    let looked_at = format!(
        "{since_repair} calls, writes and answers after the last fault, all good after {took:.1} s"
    );
    match violations.into_verdict(missing.as_deref()) {
        Verdict::Valid => (Verdict::Valid, looked_at),
        verdict => (
            verdict,
            format!("{since_repair} calls, writes and answers after the last fault"),
        ),
    }
}

/// Returns when the last fault ended, if there was one and it has ended.
pub fn last_repair(timeline: &MeshTimeline) -> Option<Seconds> {
    let last = timeline.periods.last()?;
    (last.is_quiet() && last.from.is_finite()).then_some(last.from)
}

/// Lists what has not been seen to work since the last fault.
pub fn awaited(timeline: &MeshTimeline) -> Vec<String> {
    let Some(healed) = last_repair(timeline) else {
        return vec!["the end of a fault".to_owned()];
    };

    let mut works = BTreeMap::new();
    for node in &timeline.layout.nodes {
        works.insert(format!("writes on {}", node.name), false);
        for tool in [HealthCommand::Check, HealthCommand::Status] {
            works.insert(format!("{tool} on {}", node.name), false);
        }
    }
    for seen in observations(timeline) {
        works.insert(seen.subject, seen.began >= healed && seen.problem.is_none());
    }

    // A proxy that gets no more changes still serves, and may happen to have the right permission.
    // Only calls that turn from one outcome to the other show its recovery.
    for (path, periods) in timeline
        .permissions
        .iter()
        .filter(|(_, periods)| periods.len() > 1)
    {
        let has_changed = periods.windows(2).any(|pair| {
            pair[1].committed >= Some(healed)
                && pair[0].allows != pair[1].allows
                && pair
                    .iter()
                    .all(|period| was_enforced(timeline, path, period))
        });
        works.remove(&format!("calls {path}"));
        works.insert(format!("a new permission for {path}"), has_changed);
    }

    works.retain(|_, works| !*works);
    works
        .into_keys()
        .map(|subject| format!("success of {subject}"))
        .collect()
}

/// Returns true if the last calls under this permission followed it.
fn was_enforced(timeline: &MeshTimeline, path: &CallPath, period: &PermissionPeriod) -> bool {
    let calls = timeline.calls.iter().rev().filter(|call| {
        call.path == *path && Some(call.began) >= period.committed && call.at <= period.until
    });
    calls
        .take_while(|call| call.error.is_none() == period.allows)
        .count()
        >= CONFIRMING_CALLS
}

/// Lists the observations. Those of one subject are in the order of the history.
fn observations(timeline: &MeshTimeline) -> impl Iterator<Item = Observation> {
    let calls = timeline.calls.iter().filter_map(|call| {
        let problem = if timeline.binding(&call.path, call.began, call.at)?.allows {
            call.error.clone()
        } else {
            call.error
                .is_none()
                .then(|| "a denied call succeeds".to_owned())
        };
        Some(Observation {
            subject: format!("calls {}", call.path),
            began: call.began,
            at: call.at,
            problem,
        })
    });

    let writes = timeline.writes.iter().map(|write| Observation {
        subject: format!("writes on {}", write.node),
        began: write.began,
        at: write.at,
        problem: match &write.outcome {
            WriteOutcome::Committed => None,
            WriteOutcome::Rejected(error) | WriteOutcome::Unknown(error) => Some(error.clone()),
        },
    });

    let readings = timeline.readings.iter().map(|reading| Observation {
        subject: format!("{} on {}", reading.tool, reading.node),
        began: reading.began,
        at: reading.at,
        problem: (reading.level != HealthLevel::Ok).then(|| reading.said.clone()),
    });

    // An alert over a range of time rightly outlasts its cause.
    let alerts = timeline.alerts.iter().map(|active| Observation {
        subject: "the alerts".to_owned(),
        began: active.at,
        at: active.at,
        problem: active
            .alerts
            .iter()
            .find(|alert| alert.firing && alert.range == 0.0)
            .map(|alert| format!("{} fires: {}", alert.name, alert.summary)),
    });

    calls.chain(writes).chain(readings).chain(alerts)
}
