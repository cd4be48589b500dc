//! How long a leader waits for a follower's answer to entries.

use std::time::Duration;
use tokio::time::Instant;

/// At first so many times the budget of one append. One late sync is no reason to send everything
/// again.
const FIRST: u32 = 4;
/// It doubles at most so often: 19 s with a heartbeat of 100 ms.
const DOUBLINGS: u32 = 6;
/// After so many budgets without a slow answer it is as at first, so that a dead connection is
/// noticed soon again.
const CALM: u32 = 64;

/// Grows with every wait in vain. What is given up is sent again whole, so that with a fixed time a
/// follower whose link or disk needs longer for one batch would never get it.
#[derive(Default)]
pub(crate) struct Patience {
    doublings: u32,
    /// When the follower was slow last.
    slow: Option<Instant>,
}

impl Patience {
    /// For a follower that has not been slow.
    pub(crate) fn first(budget: Duration) -> Duration {
        budget.saturating_mul(FIRST)
    }

    /// For a wait that began at `since`.
    pub(crate) fn limit(&mut self, since: Instant, budget: Duration) -> Duration {
        if self
            .slow
            .take_if(|slow| since.saturating_duration_since(*slow) > budget.saturating_mul(CALM))
            .is_some()
        {
            self.doublings = 0;
        }
        budget.saturating_mul(FIRST << self.doublings)
    }

    /// `node` did not answer within `waited`. Once may be a hiccup; from then on an operator should
    /// know why it lags.
    pub(crate) fn ran_out(&mut self, node: u64, waited: Duration) {
        if (1..DOUBLINGS).contains(&self.doublings) {
            let waited = waited.as_millis();
            tracing::warn!(
                "node {node} did not acknowledge entries within {waited} ms, so they are sent \
                 again: its disk, network or CPU is slow"
            );
        }
        *self = Patience {
            doublings: (self.doublings + 1).min(DOUBLINGS),
            slow: Some(Instant::now()),
        };
    }

    /// What was sent at `sent` is answered now.
    pub(crate) fn answered(&mut self, sent: Instant, budget: Duration) {
        // First: what has calmed down does not come back with one slow answer.
        self.limit(sent, budget);
        if self.doublings > 0 && sent.elapsed() > Patience::first(budget) {
            self.slow = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Duration = Duration::from_millis(75);

    #[tokio::test(start_paused = true)]
    async fn it_grows_to_a_bound_and_stays_while_answers_are_slow() {
        let mut patience = Patience::default();
        let ms = Duration::from_millis;
        assert_eq!(patience.limit(Instant::now(), BUDGET), ms(300));
        (0..100).for_each(|_| patience.ran_out(2, ms(300)));
        let begun = Instant::now();
        tokio::time::advance(ms(15_000)).await;
        assert_eq!(
            patience.limit(begun, BUDGET),
            ms(19_200),
            "a wait keeps its limit"
        );
        patience.answered(begun, BUDGET);
        // One slow sync answers many requests at once.
        for _ in 0..20 {
            let sent = Instant::now();
            tokio::time::advance(ms(1000)).await;
            patience.answered(sent, BUDGET);
            (0..10).for_each(|_| patience.answered(Instant::now(), BUDGET));
            assert_eq!(patience.limit(Instant::now(), BUDGET), ms(19_200));
        }
        tokio::time::advance(ms(5000)).await;
        assert_eq!(patience.limit(Instant::now(), BUDGET), ms(300));
    }
}
