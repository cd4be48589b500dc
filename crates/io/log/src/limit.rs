//! What one place of the program may write in a time: strangers can make it write as often as they
//! like.

use parking_lot::Mutex;
use std::{
    collections::HashMap,
    time::{Duration, Instant},
};
use tracing::callsite::Identifier;

/// Lines of one place in [`PERIOD`].
pub const LINES: u64 = 50;
/// The time.
pub const PERIOD: Duration = Duration::from_secs(10);

struct Window {
    began: Instant,
    lines: u64,
}

/// Lines by the place that writes them; those of the crate `log` share one and are told apart by
/// their target.
#[derive(Default)]
pub struct Limit(Mutex<HashMap<(Identifier, String), Window>>);

/// Whether a line is written.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Yes, after so many were left out.
    Write { left_out: u64 },
    /// Yes, and no more for a while.
    Last,
    /// No.
    LeaveOut,
}

impl Limit {
    /// Of a line at this time.
    pub fn judge(&self, place: (Identifier, String), now: Instant) -> Verdict {
        let mut all = self.0.lock();
        let window = all.entry(place).or_insert(Window {
            began: now,
            lines: 0,
        });
        let mut left_out = 0;
        if now.saturating_duration_since(window.began) >= PERIOD {
            left_out = window.lines.saturating_sub(LINES);
            *window = Window {
                began: now,
                lines: 0,
            };
        }
        window.lines += 1;
        match window.lines {
            n if n < LINES => Verdict::Write { left_out },
            LINES => Verdict::Last,
            _ => Verdict::LeaveOut,
        }
    }
}
