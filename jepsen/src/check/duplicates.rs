//! No POST reaches an application twice, whether the same instance or another. Neither do the bytes
//! of a TCP connection.

use super::{Verdict, violations::ViolationCollector};
use crate::timeline::MeshTimeline;

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let mut violations = ViolationCollector::new(timeline);
    let mut repeated_gets = 0;
    for again in &timeline.repeated_arrivals {
        if again.is_get {
            repeated_gets += 1;
            continue;
        }

        let first = &timeline.arrivals[&again.id];
        let what = format!(
            "the call {} had already reached {} at {:.1} s",
            again.id, first.instance, first.at
        );
        violations.add(again.at, again.instance.clone(), what);
    }

    let mut posts = 0;
    let mut under_faults = 0;
    for arrival in timeline.arrivals.values().filter(|first| !first.is_get) {
        posts += 1;
        under_faults += usize::from(!timeline.is_quiet(arrival.at, arrival.at));
    }

    let missing = (under_faults == 0).then_some("no POST arrived under a fault");
    let looked_at = format!(
        "{posts} POSTs and TCP calls, {under_faults} of them under faults, {repeated_gets} \
         repetitions of GETs"
    );
    (violations.into_verdict(missing), looked_at)
}
