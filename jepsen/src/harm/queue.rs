//! The limited capacity of an application, for both executors.

use super::scenario::{ApplicationTraits, OverloadReaction};

/// The longest wait of an application that sheds load.
const SHORT_BACKLOG_MILLIS: usize = 1_000;
/// That of any other. It exceeds the client's timeout, so an overload wastes all the work.
const LONG_BACKLOG_MILLIS: usize = 15_000;

/// The work that an application has accepted. It is done even if its caller gives up.
#[derive(Clone, Copy, Default)]
pub struct WorkQueue {
    busy_until_millis: usize,
}

impl WorkQueue {
    /// Returns how many milliseconds a new call waits, or `None` if it is shed.
    pub fn admit(&mut self, traits: &ApplicationTraits, now_millis: usize) -> Option<usize> {
        let wait = self.busy_until_millis.saturating_sub(now_millis);
        let limit = match traits.overload {
            OverloadReaction::Sheds => SHORT_BACKLOG_MILLIS,
            OverloadReaction::Queues => LONG_BACKLOG_MILLIS,
        };
        if wait > limit {
            return None;
        }

        self.busy_until_millis = now_millis + wait + traits.work_millis;
        Some(wait)
    }
}
