//! Reads proxies for `top`, and keeps their readings for the next request of any viewer.
//!
//! Only a request causes a read. It reads as many proxies as its time allows, those that have
//! waited longest first, so a caller who keeps asking covers a large mesh.

use crate::base::backends::{EnvoyQuestion, Envoys};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_model::{Key, Kind, Resource};
use ikada_shares::{Holder, Pool};
use ikada_traffic::{
    Directory, Endpoints, Meter, ProxyStats,
    top::{Dialler, Focus},
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// A request reads for this long. Reads that have begun go on, for the next request.
const READING_TIME: Duration = Duration::from_millis(1600);
/// The least time between two readings of a proxy.
const MIN_INTERVAL: Duration = Duration::from_millis(900);
/// A later first reading would not be followed by its second in time.
const FIRST_READINGS_TIME: Duration = Duration::from_millis(600);
/// The interval grows by this for each proxy, so that a live view makes at most 250 reads a second.
const INTERVAL_PER_PROXY: Duration = Duration::from_millis(4);
/// An older reading is no baseline for live rates, unless the interval is long itself.
const MAX_AGE: Duration = Duration::from_secs(15);
const READ_TIMEOUT: Duration = Duration::from_secs(6);
/// What nobody has asked for in this time is forgotten.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The reads at a time in one zone, and those of one tenant.
const READS_PER_ZONE: usize = 24;
const READS_OF_TENANT: usize = 8;
/// The clusters that are kept of a mesh's proxies together, and the least of each.
const MAX_CLUSTERS: usize = 250_000;
const MIN_CLUSTERS: usize = 50;
const CLUSTERS_OF_ZONE_PROXY: usize = 5000;
/// `/clusters` has no filter, so a request reads few of those pages.
const MAX_ENDPOINT_PAGES: usize = 32;

/// What is known about one proxy.
#[derive(Clone, Default)]
pub(super) struct Reading {
    pub(super) meter: Option<Arc<Meter>>,
    /// Why the last attempt failed.
    pub(super) error: Option<String>,
    /// When the last attempt ended.
    read_at: Option<Instant>,
    /// When the running attempt began.
    asked_at: Option<Instant>,
    /// The recent readings of its endpoints, the oldest first.
    pub(super) endpoints: Vec<(Instant, Arc<Endpoints>)>,
}

impl Reading {
    pub(super) fn has_rates(&self) -> bool {
        self.meter.as_ref().is_some_and(|meter| meter.has_rates())
    }

    /// Whether it has been asked, and is slow to answer.
    pub(super) fn is_overdue(&self) -> bool {
        self.asked_at.is_some_and(|at| at.elapsed() > MIN_INTERVAL)
    }

    fn needs_second_reading(&self) -> bool {
        self.meter.is_some() && (!self.has_rates() || self.endpoints.len() == 1)
    }

    fn is_due(&self, interval: Duration) -> bool {
        let interval = if self.needs_second_reading() {
            MIN_INTERVAL
        } else {
            interval
        };
        self.read_at.is_none_or(|at| at.elapsed() >= interval)
    }
}

#[derive(Default)]
struct Slot {
    reading: Mutex<Reading>,
    /// It is held during a read, so that viewers do not repeat each other's.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The readings of one node.
#[derive(Default)]
pub(super) struct Readings(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    /// Each with the time at which it was last wanted.
    slots: HashMap<Key, (Instant, Arc<Slot>)>,
    /// The last request of each user for each mesh.
    viewers: HashMap<(String, String), Instant>,
    zones: HashMap<String, Arc<Pool>>,
    is_swept: bool,
}

/// What one request reads.
pub(super) struct Round {
    pub(super) envoys: Arc<dyn Envoys>,
    pub(super) directory: Directory,
    pub(super) focus: Focus,
    /// The caller may view the page `/clusters`.
    pub(super) views_endpoints: bool,
    pub(super) endpoint_pages: AtomicUsize,
}

/// One proxy of a round.
#[derive(Clone)]
struct Job {
    round: Arc<Round>,
    proxy: Arc<Resource>,
    zone: String,
    slot: Arc<Slot>,
    lanes: Arc<Pool>,
}

impl Readings {
    /// Records a request, and returns whether it is the user's first for this mesh in a while.
    pub(super) fn is_new_viewer(self: &Arc<Self>, mesh: &str, user: &str) -> bool {
        let mut kept = self.0.lock();
        if !std::mem::replace(&mut kept.is_swept, true) {
            tokio::spawn(self.clone().sweep());
        }
        let viewer = (mesh.to_owned(), user.to_owned());
        kept.viewers.insert(viewer, Instant::now()).is_none()
    }

    /// Frees what is not wanted any more, and ends when nobody looks.
    async fn sweep(self: Arc<Self>) {
        loop {
            sleep(IDLE_TIMEOUT).await;
            let mut kept = self.0.lock();
            kept.slots.retain(|_, (at, _)| at.elapsed() < IDLE_TIMEOUT);
            kept.viewers.retain(|_, at| at.elapsed() < IDLE_TIMEOUT);
            if kept.viewers.is_empty() {
                *kept = Kept::default();
                return;
            }
        }
    }

    fn job(&self, round: &Arc<Round>, (proxy, zone): (Arc<Resource>, String)) -> Job {
        let mut kept = self.0.lock();
        let new = || (Instant::now(), Arc::default());
        let (wanted_at, slot) = kept.slots.entry(proxy.key.clone()).or_insert_with(new);
        *wanted_at = Instant::now();
        let slot = slot.clone();
        let lanes = kept.zones.entry(zone.clone());
        let new = || Arc::new(Pool::with_share(READS_PER_ZONE, READS_OF_TENANT));
        Job {
            round: round.clone(),
            lanes: lanes.or_insert_with(new).clone(),
            proxy,
            zone,
            slot,
        }
    }

    /// Reads proxies, each given with its zone, and returns what is known about each.
    pub(super) async fn read(
        &self,
        round: &Arc<Round>,
        proxies: Vec<(Arc<Resource>, String)>,
    ) -> HashMap<Key, Reading> {
        let started = Instant::now();
        let count = u32::try_from(proxies.len()).unwrap_or(u32::MAX);
        let interval = MIN_INTERVAL.max(INTERVAL_PER_PROXY * count);
        let mut jobs = Vec::from_iter(proxies.into_iter().map(|it| self.job(round, it)));
        let is_old = |at: Instant| at.elapsed() > MAX_AGE.max(3 * interval);
        for job in &jobs {
            let mut reading = job.slot.reading.lock();
            if reading.read_at.is_some_and(is_old) && reading.asked_at.is_none() {
                *reading = Reading::default();
            }
        }
        jobs.sort_by_cached_key(|job| {
            let reading = job.slot.reading.lock();
            let is_half_read = reading.needs_second_reading();
            (reading.error.is_some(), !is_half_read, reading.read_at)
        });
        let running = jobs.iter().map(|job| job.run(started, interval));
        let running: FuturesUnordered<_> = running.collect();
        let _ = timeout_at(started + READING_TIME, running.count()).await;
        let known = |job: &Job| (job.proxy.key.clone(), job.slot.reading.lock().clone());
        jobs.iter().map(known).collect()
    }
}

impl Job {
    async fn run(&self, started: Instant, interval: Duration) {
        let is_new = self.slot.reading.lock().read_at.is_none();
        let time = if is_new {
            FIRST_READINGS_TIME
        } else {
            READING_TIME
        };
        self.read_if_due(started + time, interval).await;
        let reading = self.slot.reading.lock().clone();
        if let Some(at) = reading.read_at.filter(|_| reading.needs_second_reading()) {
            sleep_until(at + MIN_INTERVAL).await;
            self.read_if_due(started + READING_TIME, interval).await;
        }
    }

    async fn read_if_due(&self, latest_start: Instant, interval: Duration) {
        let is_due = || self.slot.reading.lock().is_due(interval);
        if !is_due() {
            return;
        }
        let holder = Holder::current();
        let Ok(lane) = timeout_at(latest_start, self.lanes.acquire(holder.clone())).await else {
            return;
        };
        let Ok(turn) = self.slot.turn.clone().try_lock_owned() else {
            drop(lane);
            drop(self.slot.turn.lock().await);
            return;
        };
        if is_due() {
            let job = self.clone();
            let read = async move {
                job.read().await;
                drop((lane, turn));
            };
            let _ = tokio::spawn(holder.scope(read)).await;
        }
    }

    async fn page<T: Send + 'static>(
        &self,
        question: EnvoyQuestion,
        parse: fn(&str) -> T,
    ) -> Result<(Instant, T), ReadError> {
        let page = timeout(READ_TIMEOUT, self.round.envoys.ask(&self.proxy, question)).await;
        let page = page.map_err(|_| ReadError::Timeout)??;
        let at = Instant::now();
        let parsed = ikada_shares::spawn_blocking(move || parse(&String::from_utf8_lossy(&page)));
        Ok((at, parsed.await?))
    }

    async fn read(&self) {
        let mut reading = self.slot.reading.lock().clone();
        self.slot.reading.lock().asked_at = Some(Instant::now());
        match self.page(EnvoyQuestion::TRAFFIC, ProxyStats::parse).await {
            Ok((at, stats)) => {
                let meter = self.with_reading(reading.meter.take(), stats, at);
                self.read_endpoints(&meter, &mut reading.endpoints).await;
                reading.meter = Some(meter);
                reading.error = None;
            }
            Err(error) => {
                reading = Reading::default();
                reading.error = Some(error.to_string());
            }
        }
        reading.read_at = Some(Instant::now());
        *self.slot.reading.lock() = reading;
    }

    fn with_reading(
        &self,
        meter: Option<Arc<Meter>>,
        stats: ProxyStats,
        at: Instant,
    ) -> Arc<Meter> {
        let max_clusters = match self.proxy.kind() {
            Kind::Dataplane => MAX_CLUSTERS / self.round.directory.proxies.len().max(1),
            _ => CLUSTERS_OF_ZONE_PROXY,
        };
        let max_clusters = max_clusters.max(MIN_CLUSTERS);
        let Some(mut meter) = meter else {
            return Arc::new(Meter::new(stats, at.into_std(), max_clusters));
        };
        Arc::make_mut(&mut meter).add(stats, at.into_std(), max_clusters);
        meter
    }

    /// Keeps the newest reading of the endpoints, and the oldest that is still recent.
    async fn read_endpoints(&self, meter: &Meter, known: &mut Vec<(Instant, Arc<Endpoints>)>) {
        let round = &self.round;
        let dialler = Dialler {
            resource: &self.proxy,
            zone: &self.zone,
            meter,
        };
        known.retain(|(at, _)| at.elapsed() < MAX_AGE);
        // Half of the pages are left for second readings.
        let limit = MAX_ENDPOINT_PAGES / if known.is_empty() { 2 } else { 1 };
        let is_wanted = round.views_endpoints
            && dialler.may_fail_to_connect(&round.directory, &round.focus)
            && round.endpoint_pages.fetch_add(1, Relaxed) < limit;
        if !is_wanted {
            return known.clear();
        }
        match self.page(EnvoyQuestion::ENDPOINTS, Endpoints::parse).await {
            Ok((at, endpoints)) => {
                known.truncate(1);
                known.push((at, Arc::new(endpoints)));
            }
            Err(_) => known.clear(),
        }
    }
}

/// Why a proxy gave no page.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Envoy(#[from] crate::base::backends::EnvoyError),
    #[error("it did not answer within {READ_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Parser(#[from] tokio::task::JoinError),
}
