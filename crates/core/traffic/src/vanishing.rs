//! Decides whether a change has made calls vanish.
//!
//! Envoy counts nothing for a call that finds no listener or route. Neither does it for a client
//! that has stopped calling, so a drop counts only where the preview has predicted a loss.

use std::time::Duration;

/// This many calls must have succeeded before the change, and have been expected after it.
const MIN_CALLS: f64 = 5.0;
/// If only some requests are lost, the drop must exceed chance by this many standard errors.
const MIN_STANDARD_ERRORS: f64 = 4.0;

/// Which of a client's calls to a destination a change makes unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// Those of some routes or backends, which the client may never use.
    Some,
    /// All of them.
    All,
}

/// The calls that were counted in a time.
#[derive(Clone, Copy)]
pub(crate) struct Rate {
    pub(crate) calls: u64,
    pub(crate) time: Duration,
}

impl Loss {
    /// Whether the calls have dropped by half or more.
    pub(crate) fn is_seen(self, before: Rate, after: Rate) -> bool {
        if before.time.is_zero() {
            return false;
        }
        let earlier = before.calls as f64;
        let later = after.calls as f64;
        let ratio = after.time.div_duration_f64(before.time);
        let expected = earlier * ratio;
        // At a steady rate, the calls of both periods are split binomially between them.
        let standard_error = ((earlier + later) * ratio).sqrt();
        earlier.min(expected) >= MIN_CALLS
            && later <= expected / 2.0
            && (self == Loss::All || expected - later >= MIN_STANDARD_ERRORS * standard_error)
    }
}
