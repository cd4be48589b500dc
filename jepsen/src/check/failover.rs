//! From thirty seconds after a fault begins, at least 99% of new calls succeed if a healthy
//! instance is reachable in any zone. A slow or long-polling instance is never ejected.
//!
//! Under an application that deadlocks, answers only errors or closes its connections, 60% must
//! succeed. Its suspicion expires, and real calls then try it again.
//!
//! Each fault and each client is counted separately, so that good ones cannot hide a bad one.

use super::{Verdict, violations::ViolationCollector};
use crate::{
    facts::{CallPath, ClientCall, FailoverPaths},
    faults::traffic,
    timeline::{FAILOVER_SECONDS, MeshTimeline, TimedEvent, TrafficFaultPeriod},
};

/// Fewer calls than this show nothing.
const MIN_CALLS: usize = 100;
/// The share of the calls that may fail.
const FAILED_PERCENT: usize = 1;
/// That share if real calls keep trying the broken application.
const FAILED_PERCENT_WITH_TRIALS: usize = 40;

/// The outcomes of some calls.
pub struct CallOutcomes<'a> {
    allowed_percent: usize,
    total: usize,
    failed: Vec<&'a TimedEvent<ClientCall>>,
}

impl<'a> CallOutcomes<'a> {
    /// Counts the calls that began after the bound and before the repair. One that succeeded only
    /// after the repair may have waited for it, and is left out.
    pub fn under_fault(
        timeline: &'a MeshTimeline,
        path: &CallPath,
        fault: &TrafficFaultPeriod<'_>,
    ) -> Self {
        Self::count(timeline, path, fault, |call| {
            (fault.from + FAILOVER_SECONDS..fault.until).contains(&call.began)
                && (call.error.is_some() || call.at <= fault.until)
        })
    }

    /// Also counts the calls after the repair, for as long as the checker `calls` excuses them.
    fn including_repair(
        timeline: &'a MeshTimeline,
        path: &CallPath,
        fault: &TrafficFaultPeriod<'_>,
    ) -> Self {
        let window = fault.from + FAILOVER_SECONDS..fault.repaired + FAILOVER_SECONDS;
        Self::count(timeline, path, fault, |call| {
            window.contains(&call.began) && call.at < fault.next_fault
        })
    }

    fn count(
        timeline: &'a MeshTimeline,
        path: &CallPath,
        fault: &TrafficFaultPeriod<'_>,
        is_counted: impl Fn(&TimedEvent<ClientCall>) -> bool,
    ) -> Self {
        let mut outcomes = CallOutcomes {
            allowed_percent: if traffic::is_tried_by_calls(fault.name) {
                FAILED_PERCENT_WITH_TRIALS
            } else {
                FAILED_PERCENT
            },
            total: 0,
            failed: Vec::new(),
        };
        for call in &timeline.calls {
            if is_counted(call) && call.path == *path {
                outcomes.total += 1;
                if call.error.is_some() {
                    outcomes.failed.push(call);
                }
            }
        }
        outcomes
    }

    /// Returns true if there were enough calls, and enough of them succeeded.
    pub fn show_success(&self) -> bool {
        self.total >= MIN_CALLS && !self.show_failure()
    }

    /// Returns the percentage of failed calls, if it exceeds what any fault may cost.
    pub fn lasting_loss_percent(&self) -> Option<usize> {
        let percent = (self.failed.len() * 100).div_ceil(self.total.max(1));
        (percent > FAILED_PERCENT).then_some(percent)
    }

    fn show_failure(&self) -> bool {
        self.failed.len() * 100 > self.total * self.allowed_percent
    }

    fn report(&self, violations: &mut ViolationCollector<'_>) {
        let Some(first) = self.failed.first() else {
            return;
        };
        let what = format!(
            "{} of {} calls failed later than {FAILOVER_SECONDS} s after the fault began: {}",
            self.failed.len(),
            self.total,
            first.error.as_deref().unwrap_or_default()
        );
        violations.add(first.began, first.path.to_string(), what);
    }
}

/// Returns the verdict, and what it rests on.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let Some(paths) = &timeline.layout.failover else {
        let why = "the run was made without --failover".to_owned();
        return (Verdict::Unknown(why), "nothing".to_owned());
    };
    let mut violations = ViolationCollector::new(timeline);
    let faults = timeline.traffic_faults();
    let mut missing = None;
    if !faults.iter().any(TrafficFaultPeriod::outlasts_bound) {
        missing = Some("no fault on the path of calls lasted long enough".to_owned());
    }

    let mut total = 0;
    let mut failed = 0;
    for fault in &faults {
        for path in [&paths.local, &paths.remote] {
            let under_fault = CallOutcomes::under_fault(timeline, path, fault);
            let including_repair = CallOutcomes::including_repair(timeline, path, fault);
            total += under_fault.total;
            failed += under_fault.failed.len();

            if under_fault.show_failure() {
                under_fault.report(&mut violations);
            } else if including_repair.show_failure() {
                including_repair.report(&mut violations);
            } else if fault.outlasts_bound() && !under_fault.show_success() {
                missing = Some(format!("too few calls {path} ended under {}", fault.name));
            }
        }
    }

    let slow = check_slow_services(timeline, paths, &mut violations);
    if slow == 0 {
        missing = Some("no call reached a slow service".to_owned());
    }
    let looked_at = format!(
        "{} faults, {total} calls after their first {FAILOVER_SECONDS} s, of which {failed} \
         failed, {slow} slow calls and long polls",
        faults.len()
    );
    (violations.into_verdict(missing.as_deref()), looked_at)
}

/// Returns how many calls reached them. The checker `calls` reports those that failed.
fn check_slow_services(
    timeline: &MeshTimeline,
    paths: &FailoverPaths,
    violations: &mut ViolationCollector<'_>,
) -> usize {
    let mut count = 0;
    for call in &timeline.calls {
        if paths.slow.contains(&call.path)
            && let Some(arrival) = timeline.arrivals.get(&call.id)
        {
            count += 1;
            if arrival.instance != call.path.service {
                let what = format!(
                    "its healthy instance was ejected: the call {} went to {}",
                    call.id, arrival.instance
                );
                violations.add(arrival.at, call.path.to_string(), what);
            }
        }
    }
    count
}
