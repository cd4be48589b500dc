//! Limits how often a warning is logged.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A warning about a failure that can repeat. It is logged at most once a minute.
#[derive(Debug, Default)]
pub struct ThrottledWarning(Mutex<Option<Instant>>);

impl ThrottledWarning {
    pub fn log(&self, text: std::fmt::Arguments<'_>) {
        let mut last = self.0.lock();
        if last.is_none_or(|at| at.elapsed() > Duration::from_secs(60)) {
            *last = Some(Instant::now());
            tracing::warn!("{text}");
        }
    }
}
