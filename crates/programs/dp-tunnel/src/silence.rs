//! Decides when a tunnel in use is dead.
//!
//! If the whole link is silent, it may return, and TCP then repeats what was lost. So a call waits
//! long. If the other tunnels of the link have answered all the time, a NAT has forgotten this one.
//! Its call is then reset before a request's default timeout of 15 s, so that a sidecar can retry.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Time is counted in ticks, so that a pause of this process counts as only one.
pub(crate) const TICK: Duration = Duration::from_millis(2500);
pub(crate) const TICKS_BEFORE_PING: u8 = 2;
const MAX_SILENT_TICKS: u8 = 12;
/// A ping can be 5 s late. TCP needs less to repeat it after an outage of [`MAX_GAP`].
const MAX_SILENT_TICKS_OF_STEADY_LINK: u8 = 5;
/// An idle tunnel answers each second. The first one after a NAT's restart comes in this time too.
const MAX_GAP: Duration = Duration::from_secs(3);
/// On a slower link, TCP can need all that time to repeat a ping that was lost a few times.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(200);

/// A time in which a link has answered quickly, and without a gap.
#[derive(Clone, Copy)]
struct SteadyPeriod {
    since: Instant,
    heard_at: Instant,
}

/// When the idle tunnels between two ingresses have answered.
#[derive(Default)]
pub(crate) struct LinkActivity(Mutex<Option<SteadyPeriod>>);

impl LinkActivity {
    pub fn note_answer(&self, round_trip: Duration) {
        let now = Instant::now();
        let mut period = self.0.lock();
        let continued =
            period.filter(|it| now - it.heard_at <= MAX_GAP && round_trip <= MAX_ROUND_TRIP);
        *period = Some(SteadyPeriod {
            since: continued.map_or(now, |it| it.since),
            heard_at: now,
        });
    }

    pub fn heard_at(&self) -> Option<Instant> {
        self.0.lock().map(|period| period.heard_at)
    }

    fn has_been_steady_for(&self, time: Duration) -> bool {
        let period = *self.0.lock();
        period.is_some_and(|it| it.heard_at.elapsed() <= MAX_GAP && it.since.elapsed() >= time)
    }

    /// Whether a tunnel of this link is dead after so many ticks without a byte.
    pub fn is_tunnel_dead(&self, silent_ticks: u8) -> bool {
        silent_ticks >= MAX_SILENT_TICKS
            || (silent_ticks >= MAX_SILENT_TICKS_OF_STEADY_LINK
                && self.has_been_steady_for(TICK * u32::from(silent_ticks)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;
    use tokio::time::advance;

    /// The ticks after which a silent tunnel is dead. The link answers at each tick, except at
    /// those of `outage`.
    async fn ticks_until_dead(outage: Range<u8>, round_trip: Duration) -> u8 {
        let link = LinkActivity::default();
        link.note_answer(round_trip);

        let mut ticks = 0;
        while !link.is_tunnel_dead(ticks) {
            advance(TICK).await;
            ticks += 1;
            if !outage.contains(&ticks) {
                link.note_answer(round_trip);
            }
        }
        ticks
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_that_alone_is_silent_is_dead_before_a_request_times_out() {
        let ticks = ticks_until_dead(0..0, MAX_ROUND_TRIP).await;

        assert!(TICK * u32::from(ticks) < Duration::from_secs(15));
        assert!(ticks > 2 * TICKS_BEFORE_PING);
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_gets_the_full_time_if_its_link_was_silent_too() {
        for outage in [1..2, 2..5, 4..6, 1..u8::MAX] {
            let ticks = ticks_until_dead(outage.clone(), MAX_ROUND_TRIP).await;

            assert_eq!(ticks, MAX_SILENT_TICKS, "{outage:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_gets_the_full_time_on_a_slow_link() {
        let ticks = ticks_until_dead(0..0, 2 * MAX_ROUND_TRIP).await;

        assert_eq!(ticks, MAX_SILENT_TICKS);
    }
}
