//! Exponential backoff, for every loop that retries or polls.

use std::{ops::RangeInclusive, time::Duration};

/// Delays that double from a first value up to a limit.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    jitter: Option<RangeInclusive<f64>>,
    /// How many delays were taken since the last reset.
    taken: u32,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Backoff {
            first,
            longest,
            jitter: None,
            taken: 0,
        }
    }

    /// Multiplies each delay by a random factor, so that many clients do not retry together. The
    /// limit applies before the factor.
    #[must_use]
    pub const fn with_jitter(mut self, factors: RangeInclusive<f64>) -> Self {
        self.jitter = Some(factors);
        self
    }

    /// Returns the delay with this index, from 0. It is for callers that count their own failures.
    pub fn nth_delay(&self, index: u32) -> Duration {
        let delay = self.without_jitter(index);
        match self.jitter.clone() {
            Some(factors) => {
                let (low, high) = factors.into_inner();
                delay.mul_f64(low + (high - low) * fastrand::f64())
            }
            None => delay,
        }
    }

    /// Returns the current delay, and doubles the next one.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.nth_delay(self.taken);
        self.taken = self.taken.saturating_add(1);
        delay
    }

    /// Sleeps for [`next_delay`](Self::next_delay).
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Starts again from the first delay.
    pub fn reset(&mut self) {
        self.taken = 0;
    }

    /// Returns whether the last delay that was taken had reached the limit.
    pub fn has_reached_limit(&self) -> bool {
        let last = self.taken.checked_sub(1);
        last.is_some_and(|index| self.without_jitter(index) == self.longest)
    }

    fn without_jitter(&self, index: u32) -> Duration {
        self.first
            .saturating_mul(2_u32.saturating_pow(index))
            .min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_the_limit_until_a_reset() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        for seconds in [1, 2, 4, 5, 5] {
            assert_eq!(backoff.next_delay(), seconds * SECOND);
            assert_eq!(backoff.has_reached_limit(), seconds == 5);
        }
        backoff.reset();
        assert!(!backoff.has_reached_limit());
        assert_eq!(backoff.next_delay(), SECOND);
        assert_eq!(backoff.nth_delay(u32::MAX), 5 * SECOND);
    }

    #[test]
    fn jitter_spreads_delays_within_its_range() {
        let backoff = Backoff::new(SECOND, 4 * SECOND).with_jitter(0.5..=1.5);
        let mut delays: Vec<_> = (0..1000).map(|_| backoff.nth_delay(9)).collect();
        delays.sort();
        assert!((2 * SECOND..3 * SECOND).contains(&delays[0]));
        assert!((5 * SECOND..=6 * SECOND).contains(&delays[999]));
    }
}
