//! Tells an overloaded application from a hung one, although neither answers a probe.
//!
//! An overloaded one recovers when its calls leave, and stalls again when they return. Taking it
//! out only overloads the other instances. The control plane cannot decide this by the share of
//! failing instances, because most of them can really hang.

use std::time::{Duration, Instant};

/// An application that is relieved of its calls works off its queue within this time.
const RECOVERY_TIME: Duration = Duration::from_secs(60);
/// A stall that begins this soon after such a recovery is a relapse.
const RELAPSE_TIME: Duration = Duration::from_secs(15);
/// One relapse may be a second hang.
const RELAPSES: u32 = 2;
/// An overloaded application stays in service for this long, even if it hangs meanwhile.
const OVERLOAD_TIME: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct OverloadDetector {
    left_at: Option<Instant>,
    recovered_at: Option<Instant>,
    relapses: u32,
    overloaded_until: Option<Instant>,
}

impl OverloadDetector {
    /// Notes calls that have had no answer since `began`. Returns whether the port is to leave.
    pub fn note_stall(&mut self, began: Instant, now: Instant) -> bool {
        if self.overloaded_until.is_some_and(|end| now < end) {
            return false;
        }

        let recovered_at = self.recovered_at.take();
        let is_relapse = recovered_at.is_some_and(|at| began <= at + RELAPSE_TIME);
        self.relapses = if is_relapse { self.relapses + 1 } else { 0 };
        if self.relapses >= RELAPSES {
            tracing::warn!("the application answers only without load, so it stays in service");
            self.overloaded_until = Some(now + OVERLOAD_TIME);
            return false;
        }

        self.left_at = Some(now);
        true
    }

    pub fn note_answer(&mut self, now: Instant) {
        if let Some(left_at) = self.left_at.take()
            && now - left_at <= RECOVERY_TIME
        {
            self.recovered_at = Some(now);
        }
    }
}
