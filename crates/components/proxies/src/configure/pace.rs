//! Limits the CPU that pushes take from new proxies.
//!
//! Publishing a snapshot takes microseconds, but its stream then has to encrypt and send it. So
//! nothing but this limit slows the publisher down. A proxy waits for only one push, however many
//! changes affect it, and the pushes therefore merge when they have to wait.

use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::LazyLock,
    time::{Duration, Instant},
};

/// The call reads files of the cgroup.
pub(super) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(2, |n| n.get()));

/// The estimated CPU time for a response and its ACK, and for each of its bytes.
const PUSH_COST: Duration = Duration::from_micros(50);
const BYTE_COST: Duration = Duration::from_nanos(2);
/// Pushes get one part in this many of the cores.
const SHARE: u32 = 2;
const STORM_SHARE: u32 = 8;
/// The share of this much idle time can be used at once.
const BURST: Duration = Duration::from_millis(50);
/// It is a storm when this many proxies have got their first generation within the window.
pub(crate) const STORM_ARRIVALS: usize = 64;
const STORM_WINDOW: Duration = Duration::from_secs(3);
/// A storm ends when no proxy has arrived for this long.
const CALM: Duration = Duration::from_millis(500);

/// A node that is overloaded takes new proxies more slowly than in a storm. These are its window
/// and its calm.
const INFLUX_WINDOW: Duration = Duration::from_secs(30);
const INFLUX_CALM: Duration = Duration::from_secs(3);
/// While proxies arrive, each core sends 2 MB a second of what can wait, ...
const DEFERRABLE_BYTE_TIME: Duration = Duration::from_nanos(500);
/// ... or as much as reaches every proxy in this time.
const LONGEST_CIRCLE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Pace {
    /// The moving average of the bytes in a push.
    usual_bytes: Mutex<u32>,
    /// When the latest new proxies were generated, oldest first.
    arrivals: Mutex<VecDeque<Instant>>,
    /// When the pushes so far are paid for.
    paid_at: Mutex<Option<Instant>>,
}

impl Pace {
    /// Counts the first generation of a proxy.
    pub(crate) fn arrived(&self, now: Instant) {
        let mut arrivals = self.arrivals.lock();
        if arrivals.len() == STORM_ARRIVALS {
            arrivals.pop_front();
        }
        arrivals.push_back(now);
    }

    /// Whether many proxies are connecting.
    pub(super) fn is_storm(&self, now: Instant) -> bool {
        self.has_arrivals(now, STORM_WINDOW, CALM)
    }

    /// Whether proxies keep connecting, even if the node is too busy to take them as in a storm.
    pub(super) fn is_influx(&self, now: Instant) -> bool {
        self.has_arrivals(now, INFLUX_WINDOW, INFLUX_CALM)
    }

    /// The pause after a push that can wait, in a mesh of which the node has this many proxies.
    ///
    /// Each new proxy is a new instance. When thousands arrive, every push has most of the
    /// catalogue. Without a pause, those would leave no time for the proxies that still wait.
    pub(super) fn deferrable_pause(&self, proxies: usize, now: Instant) -> Duration {
        if !self.is_influx(now) {
            return Duration::ZERO;
        }

        let for_bytes = (DEFERRABLE_BYTE_TIME * *self.usual_bytes.lock()).div_f64(*CORES as f64);
        for_bytes.min(LONGEST_CIRCLE.div_f64(proxies.max(1) as f64))
    }

    fn has_arrivals(&self, now: Instant, window: Duration, calm: Duration) -> bool {
        let arrivals = self.arrivals.lock();
        arrivals.len() == STORM_ARRIVALS
            && arrivals.front().is_some_and(|at| now < *at + window)
            && arrivals.back().is_some_and(|at| now < *at + calm)
    }

    /// Charges a push of this many bytes.
    pub(crate) fn pushed(&self, bytes: usize, now: Instant) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut usual = self.usual_bytes.lock();
        *usual = (*usual - *usual / 16).saturating_add(bytes / 16);
        drop(usual);

        let cost = PUSH_COST + BYTE_COST * bytes;
        let share = if self.is_storm(now) {
            STORM_SHARE
        } else {
            SHARE
        };
        let cores = u32::try_from(*CORES).unwrap_or(u32::MAX);
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let mut paid_at = self.paid_at.lock();
        *paid_at = Some(paid_at.map_or(earliest, |at| at.max(earliest)) + cost * share / cores);
    }

    /// When the next push may be queued.
    pub(super) fn next_push(&self, now: Instant) -> Instant {
        self.paid_at.lock().map_or(now, |at| at.max(now))
    }

    #[cfg(test)]
    pub(crate) fn reset(&self) {
        *self.paid_at.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pushes_at_once(pace: &Pace, bytes: usize, now: Instant) -> usize {
        pace.reset();
        let mut pushes = 0;
        while pace.next_push(now) == now {
            pace.pushed(bytes, now);
            pushes += 1;
        }
        pushes
    }

    #[test]
    fn large_pushes_and_a_storm_lower_the_rate() {
        let now = Instant::now();
        let pace = Pace::default();
        let small = pushes_at_once(&pace, 100, now);
        assert!(small > 400 * *CORES, "{small}");
        assert!(pushes_at_once(&pace, 500_000, now) < small / 15);
        (0..STORM_ARRIVALS).for_each(|_| pace.arrived(now));
        assert!(pushes_at_once(&pace, 100, now) < small / 3);
        assert_eq!(pushes_at_once(&pace, 100, now + CALM), small);
    }

    #[test]
    fn only_large_pushes_pause_and_only_while_proxies_arrive() {
        let now = Instant::now();
        let pace = Pace::default();
        (0..200).for_each(|_| pace.pushed(1 << 20, now));
        assert!(pace.deferrable_pause(1000, now).is_zero());

        (0..STORM_ARRIVALS).for_each(|_| pace.arrived(now));
        assert!(pace.deferrable_pause(1000, now) > Duration::from_millis(1));
        assert!(pace.deferrable_pause(10_000, now) * 10_000 <= LONGEST_CIRCLE);
        assert!(pace.deferrable_pause(1000, now + INFLUX_CALM).is_zero());

        (0..200).for_each(|_| pace.pushed(1000, now));
        assert!(pace.deferrable_pause(1000, now) < Duration::from_millis(1));
    }

    #[test]
    fn steady_arrivals_are_no_storm() {
        let mut now = Instant::now();
        let pace = Pace::default();
        for _ in 0..1000 {
            now += Duration::from_millis(100);
            pace.arrived(now);
            assert!(!pace.is_storm(now));
        }
    }
}
