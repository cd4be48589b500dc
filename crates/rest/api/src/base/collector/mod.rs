//! The one reader of the traffic statistics of proxies. All its users share the readings, and the
//! limits on reading.
//!
//! Only a request or a scrape causes a read, so an idle node does none. A round reads as many
//! proxies as its time allows, those that have waited longest first. A caller who keeps asking
//! therefore covers a large mesh.

mod cache;
mod history;
pub mod policies;
mod round;
mod sampling;
mod scope;

pub use round::ReadPace;
pub use sampling::SampleDepth;
pub use scope::{MeshScope, ProxyReadings, ScopedProxy};

use crate::base::backends::{EnvoyError, Envoys};
use cache::ReadingCache;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use history::CallHistory;
use ikada_api_types::{
    incident::ServiceHistory,
    top::{ServiceRef, TopService},
};
use ikada_model::{Resource, now};
use ikada_shares::Holder;
use ikada_traffic::{
    ProxyStats, StatsError,
    diagnosis::{self, MeshDiagnosis},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const READ_TIMEOUT: Duration = Duration::from_secs(6);
/// [`TrafficCollector::read_each`] may run for minutes, so it leaves most reads to others.
const READS_OF_LIST: usize = 4;
const ZONES_OF_LIST: usize = 8;

/// Reads proxies, and keeps what they have said.
pub struct TrafficCollector {
    pub(crate) envoys: Arc<dyn Envoys>,
    cache: Mutex<ReadingCache>,
    history: Mutex<CallHistory>,
}

/// One proxy's page of traffic statistics.
pub struct TrafficPage {
    /// Envoy's lines.
    pub text: String,
    pub stats: ProxyStats,
    read_at: Instant,
}

async fn in_time(
    page: impl Future<Output = Result<Vec<u8>, EnvoyError>>,
) -> Result<Vec<u8>, StatsError> {
    match timeout(READ_TIMEOUT, page).await {
        Ok(page) => page.map_err(|error| StatsError::Request(error.into())),
        Err(_) => Err(StatsError::Timeout {
            limit: READ_TIMEOUT,
        }),
    }
}

impl TrafficCollector {
    pub(crate) fn new(envoys: Arc<dyn Envoys>) -> Arc<TrafficCollector> {
        Arc::new(TrafficCollector {
            envoys,
            cache: Mutex::default(),
            history: Mutex::default(),
        })
    }

    async fn fetch(
        &self,
        proxy: &Resource,
        ingresses: &[SocketAddr],
    ) -> Result<TrafficPage, StatsError> {
        let page = in_time(self.envoys.read_traffic(proxy, ingresses)).await?;
        let read_at = Instant::now();

        let parse = move || {
            let page = String::from_utf8_lossy(&page);
            let text = ikada_traffic::report::without_report(&page).to_owned();
            TrafficPage {
                text,
                stats: ProxyStats::parse(&page),
                read_at,
            }
        };
        ikada_shares::spawn_blocking(parse)
            .await
            .map_err(|error| StatsError::Request(error.into()))
    }

    /// Reads a proxy now, for a caller who needs its totals.
    pub(crate) async fn read_now(
        self: &Arc<Self>,
        proxy: &Resource,
    ) -> Result<TrafficPage, StatsError> {
        let slot = self.slot(proxy);
        let _lane = slot.lanes.working.acquire(Holder::current()).await;
        // If another read is running, its result is the one that is kept.
        let turn = slot.turn.try_lock();

        let ingresses = slot.state.lock().reading.ingresses.clone();
        let page = self.fetch(proxy, &ingresses).await;
        if turn.is_ok() {
            let max_clusters = self.max_clusters(proxy);
            slot.state.lock().record(&page, max_clusters);
        }

        let mut page = page?;
        match page.stats.report.error.take() {
            Some(error) => Err(StatsError::Request(error.into())),
            None => Ok(page),
        }
    }

    /// Reads these proxies now, in their order within each zone. Each keeps its number. Those that
    /// are left after `time_limit` are missing from the stream.
    pub fn read_each(
        self: &Arc<Self>,
        proxies: impl IntoIterator<Item = (usize, Arc<Resource>)>,
        time_limit: Duration,
    ) -> BoxStream<'static, (usize, Result<TrafficPage, StatsError>)> {
        let mut zones = BTreeMap::<String, Vec<_>>::new();
        for (number, proxy) in proxies {
            zones
                .entry(proxy.zone().to_owned())
                .or_default()
                .push((number, proxy));
        }

        let mut streams = Vec::new();
        for proxies in zones.into_values() {
            let collector = self.clone();
            let reads = stream::iter(proxies).map(move |(number, proxy)| {
                let collector = collector.clone();
                async move { (number, collector.read_now(&proxy).await) }
            });
            streams.push(reads.buffer_unordered(READS_OF_LIST).boxed());
        }

        stream::iter(streams)
            .flatten_unordered(ZONES_OF_LIST)
            .take_until(sleep(time_limit))
            .boxed()
    }

    /// Finds the faults that the readings show, and since when each has lasted. It blocks.
    pub(crate) fn diagnose(&self, scope: &MeshScope, readings: &ProxyReadings) -> MeshDiagnosis {
        let mut result = diagnosis::diagnose(&scope.evidence(readings));

        self.history
            .lock()
            .date_faults(scope, readings, &mut result.faults, now_millis());
        self.mark_affected(scope, &result.faults);

        result.faults.retain(|fault| fault.concerns(&scope.focus));
        result
    }

    /// Adds the present rates of these services to their history.
    pub(crate) fn record<'a>(&self, mesh: &str, services: impl Iterator<Item = &'a TopService>) {
        let mut history = self.history.lock();
        for service in services {
            history.add_point(mesh, service, now_millis());
        }
    }

    pub(crate) fn history(&self, mesh: &str, service: &ServiceRef) -> ServiceHistory {
        ServiceHistory {
            service: service.clone(),
            points: self.history.lock().points(mesh, &service.id),
        }
    }
}

fn now_millis() -> i64 {
    now().0 / 1_000_000
}
