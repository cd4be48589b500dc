//! The last readings of the proxies that somebody has asked about lately.

use super::{MeshScope, ProxyReadings, TrafficCollector, TrafficPage, now_millis};
use ikada_model::{Key, Kind, Resource};
use ikada_shares::Pool;
use ikada_traffic::{
    Meter, StatsError,
    diagnosis::{DiagnosedFault, ProxyReading},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// What nobody has asked for in this time is forgotten.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The reads at a time in one zone, and those of one tenant.
const READS_PER_ZONE: usize = 20;
const READS_OF_TENANT: usize = 8;
/// A proxy that has failed may take the whole timeout again, so those have reads of their own.
const RETRIES_PER_ZONE: usize = 6;
/// The clusters that are kept of all proxies together, and the least and most of each.
const MAX_CLUSTERS: usize = 250_000;
const MIN_CLUSTERS: usize = 50;
const MAX_CLUSTERS_OF_PROXY: usize = 5000;
/// The proxies of one kind that watch a path between zones.
const WATCHERS_OF_PATH: usize = 3;
/// A proxy that takes longer than this to answer is overdue.
const USUAL_READ_TIME: Duration = Duration::from_millis(900);
/// Closer readings would only lengthen a meter's list of intervals.
const MIN_DISTANCE: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct ReadingCache {
    /// Each with the time at which it was last wanted.
    slots: HashMap<Key, (Instant, Arc<ProxySlot>)>,
    /// The last request of each user for each mesh.
    viewers: HashMap<(String, String), Instant>,
    zones: HashMap<String, Arc<ZoneLanes>>,
    /// The proxies that watch each path, with when they last did.
    watchers: HashMap<WatchedPath, HashMap<Key, Instant>>,
    is_swept: bool,
}

/// A path between zones, and what its watchers can tell about it.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct WatchedPath {
    pub(super) mesh: String,
    pub(super) from: String,
    pub(super) hop: String,
    pub(super) has_calls: bool,
    pub(super) can_probe: bool,
}

pub(super) struct ZoneLanes {
    pub(super) working: Pool,
    pub(super) failed: Pool,
}

pub(super) struct ProxySlot {
    pub(super) state: Mutex<SlotState>,
    /// It is held during a read, so that viewers do not repeat each other's.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    pub(super) lanes: Arc<ZoneLanes>,
}

#[derive(Clone, Default)]
pub(super) struct SlotState {
    pub(super) reading: ProxyReading,
    /// When the last attempt ended.
    pub(super) read_at: Option<Instant>,
    /// When the running attempt began.
    pub(super) asked_at: Option<Instant>,
    /// When a fault last involved it.
    affected_at: Option<Instant>,
}

impl SlotState {
    pub(super) fn record(&mut self, page: &Result<TrafficPage, StatsError>, max_clusters: usize) {
        self.read_at = Some(Instant::now());
        self.asked_at = None;

        let failed = |error: String, clock_offset| ProxyReading {
            error: Some(error),
            clock_offset,
            was_read: self.reading.was_read,
            ..ProxyReading::default()
        };
        let page = match page {
            Ok(page) => page,
            Err(error) => {
                self.reading = failed(error.to_string(), None);
                return;
            }
        };
        let report = &page.stats.report;
        if let Some(error) = &report.error {
            self.reading = failed(error.clone(), report.clock_offset);
            return;
        }

        let at = page.read_at.into_std();
        let reading = &mut self.reading;
        match &mut reading.meter {
            Some(meter) if at < meter.read_at() + MIN_DISTANCE => {}
            Some(meter) => Arc::make_mut(meter).add(page.stats.clone(), at, max_clusters),
            None => {
                reading.meter = Some(Arc::new(Meter::new(page.stats.clone(), at, max_clusters)))
            }
        }
        reading.error = None;
        reading.was_read = true;
        reading.clock_offset = report.clock_offset;
    }

    /// What is known, without anything older than `max_age`.
    pub(super) fn current(&self, max_age: Duration) -> ProxyReading {
        let mut reading = if self.read_at.is_some_and(|at| at.elapsed() <= max_age) {
            self.reading.clone()
        } else {
            ProxyReading {
                was_read: self.reading.was_read,
                ..ProxyReading::default()
            }
        };

        reading.is_overdue = reading.error.is_none()
            && self
                .asked_at
                .is_some_and(|at| at.elapsed() > USUAL_READ_TIME);
        reading
    }
}

/// Frees what is not wanted any more, and ends when nothing is left.
async fn sweep(collector: Weak<TrafficCollector>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(collector) = collector.upgrade() else {
            return;
        };
        let has_history = collector.history.lock().expire(now_millis());

        let mut cache = collector.cache.lock();
        cache.slots.retain(|_, (at, _)| at.elapsed() < IDLE_TIMEOUT);
        cache.viewers.retain(|_, at| at.elapsed() < IDLE_TIMEOUT);
        cache.zones.retain(|_, lanes| Arc::strong_count(lanes) > 1);
        cache.watchers.retain(|_, watchers| {
            watchers.retain(|_, at| at.elapsed() < IDLE_TIMEOUT);
            !watchers.is_empty()
        });

        if cache.slots.is_empty() && cache.viewers.is_empty() && !has_history {
            *cache = ReadingCache::default();
            return;
        }
    }
}

impl TrafficCollector {
    fn start_sweeping(self: &Arc<Self>, cache: &mut ReadingCache) {
        if !std::mem::replace(&mut cache.is_swept, true) {
            tokio::spawn(sweep(Arc::downgrade(self)));
        }
    }

    /// Records a request, and returns whether it is the user's first for this mesh in a while.
    pub(crate) fn is_new_viewer(self: &Arc<Self>, mesh: &str, user: &str) -> bool {
        let mut cache = self.cache.lock();
        self.start_sweeping(&mut cache);

        cache
            .viewers
            .insert((mesh.to_owned(), user.to_owned()), Instant::now())
            .is_none()
    }

    /// Finds or adds the slot of a proxy.
    pub(super) fn slot(self: &Arc<Self>, proxy: &Resource) -> Arc<ProxySlot> {
        let mut cache = self.cache.lock();
        if let Some((wanted_at, slot)) = cache.slots.get_mut(&proxy.key) {
            *wanted_at = Instant::now();
            return slot.clone();
        }

        let lanes = cache
            .zones
            .entry(proxy.zone().to_owned())
            .or_insert_with(|| {
                Arc::new(ZoneLanes {
                    working: Pool::with_share(READS_PER_ZONE, READS_OF_TENANT),
                    failed: Pool::new(RETRIES_PER_ZONE),
                })
            });
        let slot = Arc::new(ProxySlot {
            state: Mutex::default(),
            turn: Arc::default(),
            lanes: lanes.clone(),
        });

        cache
            .slots
            .insert(proxy.key.clone(), (Instant::now(), slot.clone()));
        self.start_sweeping(&mut cache);
        slot
    }

    fn cached_slot(&self, proxy: &Key) -> Option<Arc<ProxySlot>> {
        self.cache
            .lock()
            .slots
            .get(proxy)
            .map(|(_, slot)| slot.clone())
    }

    /// Returns the readings of a scope that are at most so old, and reads nothing.
    pub(crate) fn cached(&self, scope: &MeshScope, max_age: Duration) -> ProxyReadings {
        let keys = scope
            .proxies
            .iter()
            .filter(|it| it.is_readable())
            .map(|it| &it.resource.key);
        keys.filter_map(|key| {
            Some((
                key.clone(),
                self.cached_slot(key)?.state.lock().current(max_age),
            ))
        })
        .collect()
    }

    pub(super) fn max_clusters(&self, proxy: &Resource) -> usize {
        match proxy.kind() {
            Kind::Dataplane => (MAX_CLUSTERS / self.cache.lock().slots.len().max(1))
                .clamp(MIN_CLUSTERS, MAX_CLUSTERS_OF_PROXY),
            _ => MAX_CLUSTERS_OF_PROXY,
        }
    }

    /// Makes a proxy one of the few that watch a path, if there is room.
    pub(super) fn try_to_watch(&self, path: WatchedPath, proxy: &Key) -> bool {
        let mut cache = self.cache.lock();
        let watchers = cache.watchers.entry(path).or_default();

        let has_room = watchers.len() < WATCHERS_OF_PATH || watchers.contains_key(proxy);
        if has_room {
            watchers.insert(proxy.clone(), Instant::now());
        }
        has_room
    }

    /// Marks the proxies of these faults, so that later samples include them.
    pub(super) fn mark_affected(&self, scope: &MeshScope, faults: &[DiagnosedFault]) {
        let indexes: BTreeSet<&usize> = faults.iter().flat_map(|fault| &fault.proxies).collect();

        for index in indexes {
            if let Some(slot) = self.cached_slot(&scope.directory.proxies[*index].resource.key) {
                slot.state.lock().affected_at = Some(Instant::now());
            }
        }
    }

    /// Whether a fault has involved a proxy lately, or it watches a path.
    pub(super) fn is_of_interest(&self, proxy: &Key) -> bool {
        self.cached_slot(proxy).is_some_and(|slot| {
            let state = slot.state.lock();
            state
                .affected_at
                .is_some_and(|at| at.elapsed() < IDLE_TIMEOUT)
                || state.reading.connections.read_at().is_some()
        })
    }
}
