//! Polls until something is true, and fails at a deadline.

use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

/// The time that any step may take on a busy machine.
pub const WAIT_LIMIT: Duration = Duration::from_secs(90);
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Waits until `check` returns true, and returns how long that took. The error names `what`.
pub async fn wait_until<F: Future<Output = bool>>(
    what: &str,
    limit: Duration,
    check: impl FnMut() -> F,
) -> Result<Duration> {
    Wait::new(what, limit).until(check).await
}

/// The deadline and the pace of one wait.
///
/// A loop that keeps state, returns a value or can fail early calls [`Wait::retry`] after each
/// attempt that did not succeed.
pub struct Wait {
    what: String,
    start: Instant,
    limit: Duration,
    interval: Option<Duration>,
}

impl Wait {
    /// Starts the clock. The pauses grow with the wait, because each poll takes CPU time from the
    /// programs under test.
    pub fn new(what: &str, limit: Duration) -> Wait {
        Wait {
            what: what.to_owned(),
            start: Instant::now(),
            limit,
            interval: None,
        }
    }

    /// Sets a fixed pause, for a costly check or for a wait whose duration is measured.
    pub fn every(mut self, interval: Duration) -> Wait {
        self.interval = Some(interval);
        self
    }

    /// Waits until `check` returns true, and returns the time since the start.
    pub async fn until<F: Future<Output = bool>>(
        &self,
        mut check: impl FnMut() -> F,
    ) -> Result<Duration> {
        while !check().await {
            self.retry("").await?;
        }
        Ok(self.start.elapsed())
    }

    /// Pauses before the next attempt. After the deadline it fails instead, and the error shows
    /// `last_seen`.
    pub async fn retry(&self, last_seen: &str) -> Result<()> {
        let pause = self.next_pause(last_seen)?;
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Does what [`Wait::retry`] does, outside of a runtime.
    pub fn retry_blocking(&self, last_seen: &str) -> Result<()> {
        self.next_pause(last_seen).map(std::thread::sleep)
    }

    fn next_pause(&self, last_seen: &str) -> Result<Duration> {
        let elapsed = self.start.elapsed();
        let separator = if last_seen.is_empty() {
            ""
        } else {
            "; last seen: "
        };
        ensure!(
            elapsed <= self.limit,
            "{}: not within {:?}{separator}{last_seen}",
            self.what,
            self.limit
        );
        let growing = (elapsed / 16).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        Ok(self.interval.unwrap_or(growing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    #[tokio::test]
    async fn a_wait_ends_at_the_first_true_check() {
        let mut checks = 0;
        let is_third = || {
            checks += 1;
            ready(checks == 3)
        };
        wait_until("the third check", WAIT_LIMIT, is_third)
            .await
            .unwrap();
        assert_eq!(checks, 3);
    }

    #[tokio::test]
    async fn a_wait_fails_at_its_deadline_with_what_was_last_seen() {
        let wait = Wait::new("a leader", Duration::from_millis(5));
        let error = wait.until(|| ready(false)).await.unwrap_err();
        assert_eq!(error.to_string(), "a leader: not within 5ms");
        let error = wait.retry_blocking("503").unwrap_err();
        assert_eq!(
            error.to_string(),
            "a leader: not within 5ms; last seen: 503"
        );
    }
}
