//! The result of a controller for one mesh.

use crate::effort::Effort;
use ikada_model::Timestamp;
use ikada_policy::derived::Problem;
use ikada_world::Op;
use std::time::Duration;

/// What has to be written, and when to look again even if nothing changes (end of a grace period).
#[derive(Debug, Default)]
pub struct Plan {
    /// Operations of one command.
    pub ops: Vec<Op>,
    /// When the controller must run again.
    pub next: Option<Timestamp>,
    /// Lines for the log, once each.
    pub notes: Vec<String>,
    /// What could not be derived.
    pub problems: Vec<Problem>,
    /// The whole mesh was looked at: there is no other time.
    pub whole: bool,
    /// What making the plan took.
    pub effort: Effort,
}

impl Plan {
    /// Has the controller run again no later than `at`.
    pub fn run_again_at(&mut self, at: Timestamp) {
        self.next = Some(self.next.map_or(at, |known| known.min(at)));
    }
}

pub fn later(at: Timestamp, by: Duration) -> Timestamp {
    Timestamp(at.0.saturating_add(i64::try_from(by.as_nanos()).unwrap_or(i64::MAX)))
}
