//! Timers for periodic checks. Waking up costs an idle node more than the checks do, so they all
//! wake up at the same moments.

use std::{sync::LazyLock, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Waits until the next multiple of `period`, counted from one moment for the whole process. That
/// is at most `period`.
pub async fn next(period: Duration) {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    sleep_until(after(*ORIGIN, Instant::now(), period)).await;
}

fn after(origin: Instant, now: Instant, period: Duration) -> Instant {
    let elapsed = now.saturating_duration_since(origin).as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos(u64::try_from(elapsed).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_that_start_at_different_times_end_together() {
        let origin = Instant::now();
        let ms = Duration::from_millis;
        for (now, period, expected) in [
            (0, 500, 500),
            (1501, 500, 2000),
            (1003, 1000, 2000),
            (1999, 1000, 2000),
            (2000, 1000, 3000),
        ] {
            assert_eq!(
                after(origin, origin + ms(now), ms(period)),
                origin + ms(expected)
            );
        }
    }
}
