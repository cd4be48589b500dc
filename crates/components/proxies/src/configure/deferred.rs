//! Records which revisions reach some proxies only with a batch, and decides when batches begin.
//!
//! Such a revision leaves no record with those proxies. Whoever waits for it starts its batch, and
//! waits until they have ACKed a snapshot of that revision or a later one.

use crate::{
    Proxies,
    progress::sync::{self, Waiting},
};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// The pause after a batch is this many times as long as the batch took, up to [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The pause is also at least this long for each proxy beyond [`UNPACED_PROXIES`]. So batches reach
/// about 100 proxies a second, and their cost does not grow with the mesh.
const PAUSE_PER_PROXY: Duration = Duration::from_millis(10);
const UNPACED_PROXIES: usize = 1000;
/// The number of ranges of revisions that are kept for each mesh.
const MAX_RANGES: usize = 1024;

/// The revisions that are left for batches, by mesh.
#[derive(Default)]
pub(crate) struct Deferred(Mutex<HashMap<Arc<str>, Revisions>>);

#[derive(Default)]
struct Revisions {
    /// The latest ones, in order.
    kept: VecDeque<RangeInclusive<u64>>,
    /// Any revision up to this one may have been deferred too.
    forgotten: u64,
    /// Any revision after this one may still be deferred, although it has been planned.
    followed: Option<u64>,
    /// The latest one that somebody waits for.
    awaited: u64,
}

impl Deferred {
    pub(super) fn add(&self, mesh: &Arc<str>, range: RangeInclusive<u64>) {
        let mut all = self.0.lock();
        let revisions = all.entry(mesh.clone()).or_default();
        revisions.kept.push_back(range);
        if revisions.kept.len() > MAX_RANGES
            && let Some(oldest) = revisions.kept.pop_front()
        {
            revisions.forgotten = *oldest.end();
        }
    }

    /// Records that all deferred revisions up to this one have been added.
    pub(super) fn set_followed(&self, mesh: &Arc<str>, revision: u64) {
        self.0.lock().entry(mesh.clone()).or_default().followed = Some(revision);
    }

    pub(super) fn remove(&self, mesh: &str) {
        self.0.lock().remove(mesh);
    }

    pub(crate) fn last(&self, mesh: &str) -> u64 {
        let all = self.0.lock();
        let last = all.get(mesh).and_then(|revisions| revisions.kept.back());
        last.map_or(0, |range| *range.end())
    }

    pub(super) fn awaited(&self, mesh: &str) -> u64 {
        self.0
            .lock()
            .get(mesh)
            .map_or(0, |revisions| revisions.awaited)
    }

    pub(super) fn start(
        &self,
        revision: u64,
        or_earlier: bool,
        planner: &Notify,
    ) -> HashMap<Arc<str>, u64> {
        let mut needed = HashMap::new();
        for (mesh, revisions) in self.0.lock().iter_mut() {
            if revisions
                .followed
                .is_some_and(|followed| followed < revision)
            {
                needed.insert(mesh.clone(), revision);
                continue;
            }
            let kept = revisions
                .kept
                .iter()
                .rfind(|kept| *kept.start() <= revision);
            let found = revision.min(kept.map_or(revisions.forgotten, |kept| *kept.end()));
            if !or_earlier && found != revision {
                continue;
            }
            needed.insert(mesh.clone(), found);
            if found > revisions.awaited {
                revisions.awaited = found;
                planner.notify_one();
            }
        }
        needed
    }
}

/// The revisions that the proxies of each mesh need from their batches.
pub(crate) struct Awaited {
    endpoints: HashMap<Arc<str>, u64>,
    pages: HashMap<Arc<str>, u64>,
    addresses: HashMap<Arc<str>, u64>,
}

impl Awaited {
    /// What a proxy of this mesh still waits for, and why it has rejected that.
    pub(crate) fn lacked_by(
        &self,
        mesh: &str,
        sync: &sync::State,
    ) -> Option<(Waiting, Option<String>)> {
        let needed = if sync.has_pages {
            &self.pages
        } else {
            &self.endpoints
        };
        sync.lacks_batch(needed.get(mesh).copied())
            .or_else(|| sync.lacks_addresses(*self.addresses.get(mesh)?))
    }
}

impl Proxies {
    /// Starts the batches with this revision, and with `or_earlier` those with any before it.
    pub(crate) fn await_batches(&self, revision: u64, or_earlier: bool) -> Awaited {
        let start =
            |deferred: &Deferred| deferred.start(revision, or_earlier, &self.configure.wake);
        Awaited {
            endpoints: start(&self.configure.deferred),
            pages: start(&self.configure.deferred_pages),
            addresses: self.needed_addresses(revision, or_earlier),
        }
    }
}

/// The times of one mesh's batches.
pub(super) struct Schedule {
    /// The end of the interval that began with the first change that no batch covers yet.
    gathered_at: Option<Instant>,
    /// The last batch covers the changes up to this revision.
    pub(super) covered: u64,
    pub(super) began: Instant,
    paused_until: Instant,
}

impl Default for Schedule {
    fn default() -> Self {
        let now = Instant::now();
        Schedule {
            gathered_at: None,
            covered: 0,
            began: now,
            paused_until: now,
        }
    }
}

impl Schedule {
    /// Records a change that waits for others for this long.
    pub(super) fn gather(&mut self, interval: Duration) {
        self.gathered_at.get_or_insert(Instant::now() + interval);
    }

    /// Ends that wait, so that no proxy keeps a removed instance if the control plane fails next.
    /// The pause after each batch still limits their share of the node's time.
    pub(super) fn hurry(&mut self) {
        self.gathered_at = Some(self.began);
    }

    /// When the next batch begins, or `None` while none is needed.
    pub(super) fn due(&self, awaited: u64) -> Option<Instant> {
        self.gathered_at.map(|at| {
            if awaited > self.covered {
                self.began
            } else {
                at.max(self.paused_until)
            }
        })
    }

    /// Begins the next batch if it is due, and returns whether it was.
    pub(super) fn begin(&mut self, deferred: &Deferred, mesh: &str, now: Instant) -> bool {
        let is_due = self
            .due(deferred.awaited(mesh))
            .is_some_and(|due| due <= now);
        if is_due {
            self.gathered_at = None;
            self.covered = deferred.last(mesh);
            self.began = now;
        }
        is_due
    }

    /// Records that the batch has lasted until now.
    pub(super) fn lasted(&mut self, now: Instant) {
        self.paused_until =
            now + (now.duration_since(self.began) * PAUSE_FACTOR).min(LONGEST_PAUSE);
    }

    /// Lets no pause follow the batch.
    pub(super) fn skip_pause(&mut self) {
        self.paused_until = self.began;
    }

    /// Lengthens the pause after a batch for this many proxies.
    pub(super) fn pace(&mut self, proxies: usize) {
        self.paused_until = self.paused_until.max(self.began + batch_period(proxies));
    }
}

/// The shortest time between the starts of two batches for this many proxies.
pub(super) fn batch_period(proxies: usize) -> Duration {
    let paced = u32::try_from(proxies.saturating_sub(UNPACED_PROXIES)).unwrap_or(u32::MAX);
    PAUSE_PER_PROXY * paced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_batch_delays_the_next_one_unless_that_is_awaited() {
        let mut schedule = Schedule::default();
        schedule.gather(Duration::ZERO);
        schedule.pace(UNPACED_PROXIES);
        assert_eq!(schedule.due(0), schedule.gathered_at);
        schedule.pace(UNPACED_PROXIES + 30_000);
        assert_eq!(
            schedule.due(0),
            Some(schedule.began + Duration::from_secs(300))
        );
        assert_eq!(schedule.due(1), Some(schedule.began));
    }
}
