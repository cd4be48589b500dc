//! A proxy that can reach a fit node enforces a committed denial within a minute. A call that was
//! denied throughout never reaches the application.

use super::{Verdict, violations::ViolationCollector};
use crate::timeline::MeshTimeline;

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut violations = ViolationCollector::new(timeline);
    let mut denied = 0;
    let mut was_denied_under_fault = false;
    let mut newly_denied = 0;
    let mut under_faults = 0;

    for call in &timeline.calls {
        // The application's record counts, even if the client has got an error or given up.
        let arrival = timeline.arrivals.get(&call.id);
        let at = arrival.map_or(call.at, |arrival| arrival.at);
        let permission = timeline.binding(&call.path, call.began, at);
        let Some(denial) = permission.filter(|permission| !permission.allows) else {
            continue;
        };

        denied += 1;
        was_denied_under_fault |= !timeline.is_quiet(call.began, at);
        if let Some(committed) = denial.committed {
            newly_denied += 1;
            under_faults += usize::from(!timeline.is_quiet(committed, committed));
        }

        let instance = match (arrival, &call.error) {
            (Some(arrival), _) => &arrival.instance,
            (None, None) => &call.path.service,
            (None, Some(_)) => continue,
        };
        let why = match denial.committed {
            Some(committed) => format!("{:.1} s after its denial was committed", at - committed),
            None => "although it was never allowed".to_owned(),
        };
        violations.add(
            at,
            format!("{} ({instance})", call.path),
            format!("the call {} reached the application {why}", call.id),
        );
    }

    // The permissions of a failover run do not change.
    let missing = if timeline.layout.failover.is_some() {
        (!was_denied_under_fault).then_some("no denied call was made under a fault")
    } else {
        (under_faults == 0).then_some("no denial that was written under a fault came due")
    };
    let looked_at = format!(
        "{denied} denied calls, {newly_denied} after a new denial, {under_faults} after one that \
         was written under faults"
    );
    (violations.into_verdict(missing), looked_at)
}
