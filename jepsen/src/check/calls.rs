//! A fault of the control plane alone fails no allowed call, and closes no connection. Neither does
//! a fault of an application, a proxy or a link that the call does not use, or a change of another
//! client's permission.

use super::{Verdict, violations::ViolationCollector};
use crate::{
    facts::{CallPath, Seconds},
    timeline::MeshTimeline,
};

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut violations = ViolationCollector::new(timeline);

    let mut calls = 0;
    let mut under_faults = 0;
    for call in &timeline.calls {
        if !is_allowed(timeline, &call.path, call.began, call.at) {
            continue;
        }
        calls += 1;
        under_faults += usize::from(!timeline.is_quiet(call.began, call.at));

        let what = match (&call.error, timeline.arrivals.get(&call.id)) {
            (None, Some(_)) => continue,
            (Some(_), _) if timeline.is_disturbed(&call.path, call.began, call.at) => continue,
            (None, None) => "was answered, but by no application".to_owned(),
            (Some(error), None) => format!("failed before the application: {error}"),
            (Some(error), Some(arrival)) => {
                format!("reached {}, and then failed: {error}", arrival.instance)
            }
        };
        let what = format!("the allowed call {} {what}", call.id);
        violations.add(call.at, call.path.to_string(), what);
    }

    let mut connections = 0;
    for held in &timeline.connections {
        if !is_allowed(timeline, &held.path, held.began, held.at) {
            continue;
        }
        connections += 1;

        if let Some(error) = &held.error
            && !timeline.explains_end(held)
        {
            let what = format!("it broke after {:.1} s: {error}", held.at - held.began);
            violations.add(held.at, format!("a connection {}", held.path), what);
        }
    }

    let missing = match (calls, connections) {
        (0, _) => Some("no allowed call was made"),
        (_, 0) => Some("no connection was held"),
        _ => None,
    };
    let looked_at = format!(
        "{calls} allowed calls, {under_faults} of them under faults, {connections} held connections"
    );
    (violations.into_verdict(missing), looked_at)
}

pub(super) fn is_allowed(
    timeline: &MeshTimeline,
    path: &CallPath,
    from: Seconds,
    to: Seconds,
) -> bool {
    timeline
        .binding(path, from, to)
        .is_some_and(|permission| permission.allows)
}
