//! Has the collector diagnose the calls of all meshes, for a check or for the leader's metrics.

use super::monitor::Monitor;
use ikada_api::{SampleDepth, TrafficCollector};
use ikada_checks::CallReport;
use ikada_explain::Explainer;
use ikada_proxies::Proxies;
use ikada_world::World;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{runtime::Handle, task::spawn_blocking, time::Instant};

/// Scrapes start a diagnosis this often, and report its result for at most this long.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(30);
const RESULT_LIFE: Duration = Duration::from_secs(600);

pub(super) struct CallChecks {
    monitor: Arc<Monitor>,
    pub(super) collector: Arc<TrafficCollector>,
    explainer: Explainer,
    proxies: Arc<Proxies>,
    runtime: Handle,
    /// When the last diagnosis was begun.
    started: Mutex<Option<Instant>>,
    latest: Mutex<Option<(Instant, Arc<CallReport>)>>,
}

impl CallChecks {
    pub(super) fn new(
        collector: Arc<TrafficCollector>,
        explainer: Explainer,
        monitor: Arc<Monitor>,
        proxies: Arc<Proxies>,
    ) -> Arc<CallChecks> {
        Arc::new(CallChecks {
            monitor,
            collector,
            explainer,
            proxies,
            runtime: Handle::current(),
            started: Mutex::default(),
            latest: Mutex::default(),
        })
    }

    /// Returns the last result at once, and starts the next diagnosis if that is due.
    pub(super) fn poll(self: &Arc<Self>, world: Arc<World>) -> Arc<CallReport> {
        let mut started = self.started.lock();
        if started.is_none_or(|at| at.elapsed() >= SCRAPE_INTERVAL) {
            *started = Some(Instant::now());
            let checks = self.clone();
            self.runtime
                .spawn(async move { checks.run(world, SampleDepth::Scrape).await });
        }

        let latest = self
            .latest
            .lock()
            .clone()
            .filter(|(at, _)| at.elapsed() < RESULT_LIFE);
        latest.map(|(_, report)| report).unwrap_or_default()
    }

    pub(super) async fn run(&self, world: Arc<World>, depth: SampleDepth) -> Arc<CallReport> {
        *self.started.lock() = Some(Instant::now());
        let visibility = self.monitor.visibility(&world);
        let explainer = Explainer {
            visibility: Some(visibility.clone()),
            settings: self.proxies.generation_settings(),
            ..self.explainer.clone()
        };

        let meshes = self
            .collector
            .sample_meshes(world.clone(), visibility.clone(), &explainer, depth)
            .await;
        let report = spawn_blocking(move || Some(CallReport::of(&world, &visibility, &meshes?)));
        let report = Arc::new(
            report
                .await
                .ok()
                .flatten()
                .unwrap_or_else(CallReport::failed),
        );

        *self.latest.lock() = Some((Instant::now(), report.clone()));
        report
    }
}
