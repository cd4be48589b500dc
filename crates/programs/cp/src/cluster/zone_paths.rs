//! Reads the proxies whose counters say which zone reaches which. Only a check or a scrape of the
//! leader's metrics starts a round, and only where there are several zones.

use super::monitor::Monitor;
use ikada_api::{EnvoyQuestion, Envoys};
use ikada_api_types::{service_map::ZoneProxyRole, zone_paths::ZonePath};
use ikada_checks::{PathObserver, PathReading, PathReport, Testimony, Topology, Witness};
use ikada_traffic::{Endpoints, ProxyStats};
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep, timeout, timeout_at},
};

/// The time between the two readings of a proxy.
const INTERVAL: Duration = Duration::from_secs(1);
/// No further proxy is begun after this time, and one page may take this long.
const START_TIME: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const READS_PER_ZONE: usize = 4;
/// `/clusters` has no filter, so it is read only from this many proxies of a zone.
const INVOLVED_PER_ZONE: usize = 48;
/// Scrapes start a round this often, and report its result for at most this long.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(30);
const RESULT_LIFE: Duration = Duration::from_secs(600);

/// The rounds of one node.
pub(super) struct ZonePaths {
    monitor: Arc<Monitor>,
    runtime: Handle,
    observer: tokio::sync::Mutex<PathObserver>,
    /// When the last round was begun.
    started: Mutex<Option<Instant>>,
    latest: Mutex<Option<(Instant, Vec<ZonePath>)>>,
}

/// Reads the proxies of one zone.
struct Reader {
    envoys: Arc<dyn Envoys>,
    topology: Arc<Topology>,
    lanes: Semaphore,
    involved: AtomicUsize,
    last_start: Instant,
}

impl ZonePaths {
    pub(super) fn new(monitor: Arc<Monitor>) -> Arc<ZonePaths> {
        Arc::new(ZonePaths {
            monitor,
            runtime: Handle::current(),
            observer: tokio::sync::Mutex::default(),
            started: Mutex::default(),
            latest: Mutex::default(),
        })
    }

    /// Returns the last result at once, and starts the next round if that is due.
    pub(super) fn poll(
        self: &Arc<Self>,
        envoys: &Arc<dyn Envoys>,
        world: Arc<World>,
    ) -> Vec<ZonePath> {
        let mut started = self.started.lock();
        if started.is_none_or(|at| at.elapsed() >= SCRAPE_INTERVAL) {
            *started = Some(Instant::now());
            let paths = self.clone();
            let envoys = envoys.clone();
            self.runtime
                .spawn(async move { paths.round(&envoys, world).await });
        }
        let latest = self.latest.lock().clone();
        let latest = latest.filter(|(at, _)| at.elapsed() < RESULT_LIFE);
        latest.map(|(_, paths)| paths).unwrap_or_default()
    }

    /// Reads the proxies now. The report is empty if there is only one zone.
    pub(super) async fn round(&self, envoys: &Arc<dyn Envoys>, world: Arc<World>) -> PathReport {
        let mut observer = self.observer.lock().await;
        *self.started.lock() = Some(Instant::now());
        let monitor = self.monitor.clone();
        let topology = spawn_blocking(move || Topology::of(&world, &monitor.survey().visibility));
        let Some(topology) = topology.await.ok().flatten().map(Arc::new) else {
            *self.latest.lock() = None;
            return PathReport::default();
        };
        let mut running = JoinSet::new();
        for witnesses in observer.witnesses(&topology) {
            let reader = Arc::new(Reader {
                envoys: envoys.clone(),
                topology: topology.clone(),
                lanes: Semaphore::new(READS_PER_ZONE),
                involved: AtomicUsize::new(0),
                last_start: Instant::now() + START_TIME,
            });
            for witness in witnesses {
                let reader = reader.clone();
                running.spawn(async move {
                    let testimony = reader.testimony(&witness).await;
                    let unread = |error: ReadError| Some(Testimony::Unread(error.to_string()));
                    Some((witness, testimony.unwrap_or_else(unread)?))
                });
            }
        }
        let mut round = Vec::new();
        while let Some(result) = running.join_next().await {
            round.extend(result.ok().flatten());
        }
        let mut taken = std::mem::take(&mut *observer);
        let conclude = move || {
            let report = taken.conclude(&topology, round, std::time::Instant::now());
            (taken, report)
        };
        let (taken, report) = spawn_blocking(conclude).await.unwrap_or_default();
        *observer = taken;
        *self.latest.lock() = Some((Instant::now(), report.paths.clone()));
        report
    }
}

/// Why a proxy gave no page.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Envoy(#[from] ikada_api::EnvoyError),
    #[error("the Envoy of {0:?} did not answer within {READ_TIMEOUT:?}")]
    Timeout(String),
    #[error(transparent)]
    Parser(#[from] tokio::task::JoinError),
}

impl Reader {
    /// It is `None` if the round has no time or room for this proxy.
    async fn testimony(&self, witness: &Witness) -> Result<Option<Testimony>, ReadError> {
        let Ok(lane) = timeout_at(self.last_start, self.lanes.acquire()).await else {
            return Ok(None);
        };
        let stats = self.page(witness, EnvoyQuestion::TRAFFIC, ProxyStats::parse);
        let stats = stats.await?;
        if !self.topology.is_involved(witness, &stats) {
            return Ok(Some(Testimony::Uninvolved));
        }
        if self.involved.fetch_add(1, Relaxed) >= INVOLVED_PER_ZONE {
            return Ok(None);
        }
        let first = self.reading(witness, stats).await?;
        drop(lane);
        sleep(INTERVAL).await;
        let end = self.last_start + INTERVAL + READ_TIMEOUT;
        let Ok(_lane) = timeout_at(end, self.lanes.acquire()).await else {
            return Ok(None);
        };
        let stats = self.page(witness, EnvoyQuestion::TRAFFIC, ProxyStats::parse);
        let second = self.reading(witness, stats.await?).await?;
        Ok(Some(Testimony::Read(Box::new([first, second]))))
    }

    async fn reading(
        &self,
        witness: &Witness,
        stats: ProxyStats,
    ) -> Result<PathReading, ReadError> {
        let endpoints = match witness.role {
            Some(ZoneProxyRole::Ingress) => Endpoints::default(),
            _ => (self.page(witness, EnvoyQuestion::ENDPOINTS, Endpoints::parse)).await?,
        };
        Ok(PathReading {
            at: std::time::Instant::now(),
            stats,
            endpoints,
        })
    }

    async fn page<T: Send + 'static>(
        &self,
        witness: &Witness,
        question: EnvoyQuestion,
        parse: fn(&str) -> T,
    ) -> Result<T, ReadError> {
        let proxy = &witness.resource;
        let page = timeout(READ_TIMEOUT, self.envoys.ask(proxy, question)).await;
        let page = page.map_err(|_| ReadError::Timeout(proxy.display_name().to_owned()))??;
        Ok(spawn_blocking(move || parse(&String::from_utf8_lossy(&page))).await?)
    }
}
