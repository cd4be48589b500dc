//! Starts `metrics` and `otel`, with a task for each collector that the policies name.

use super::{
    dns,
    metrics::{self, Application, Metrics, Scraper},
    otel::{self, Environment, Exporter, Signal},
};
use crate::{control_plane::Identity, host::sockets::listen_privately, xds::PartContext};
use anyhow::ensure;
use ikada_dp_common::{
    admin::AdminAddress,
    dynamic::{self, Source},
    tasks::TaskSet,
};
use ikada_model::kinds::mesh_metric::MAX_COLLECTORS;
use ikada_rate_limit::Limiter;
use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
};

pub struct TelemetryConfig<'a> {
    pub identity: &'a Identity,
    pub documents: Source,
    pub admin: Option<AdminAddress>,
    /// `networking.address` of the proxy.
    pub address: String,
    /// The applications of `Mesh.metrics`.
    pub aggregate: Vec<Application>,
    /// It is `None` if Envoy calls the collectors itself.
    pub otel: Option<Arc<Environment>>,
    pub host_ip: Option<String>,
    pub system_ca: Option<PathBuf>,
    pub dns: Arc<dns::Counters>,
    pub limiter: Option<Arc<Limiter>>,
}

/// Serves metrics to Prometheus, and sends metrics, traces and logs to OpenTelemetry collectors.
#[tracing::instrument(name = "telemetry", level = "debug", skip_all)]
pub fn start(config: TelemetryConfig<'_>, context: &mut PartContext<'_>) {
    let PartContext { dir, driver, tasks } = context;
    let Identity { name, mesh, .. } = config.identity;
    let policy = config.documents.follow("/meshmetric", tasks);
    let scraper = Scraper {
        admin: config.admin,
        address: config.address,
        dns: config.dns,
        driver: driver.clone(),
        limiter: config.limiter,
        warning: Default::default(),
    };
    let metrics = Metrics::new(name, scraper, policy.clone(), config.aggregate);
    match listen_privately(&dir.socket(&format!("kuma-mh-{name}-{mesh}"))) {
        Ok(listener) => tasks.spawn(metrics.clone().serve(listener)),
        Err(e) => tracing::warn!("cannot serve metrics to Prometheus: {e:#}"),
    }

    let collectors = Arc::new(Collectors {
        metrics,
        environment: config.otel.clone().unwrap_or_default(),
        here: config
            .host_ip
            .unwrap_or_else(|| Ipv4Addr::LOCALHOST.to_string()),
        system_ca: config.system_ca,
        dir: dir.path().to_owned(),
    });
    if config.otel.is_some() {
        let backends = config.documents.follow("/otel", tasks);
        let collectors = collectors.clone();
        tasks.spawn(dynamic::for_each(backends, move |document, tasks| {
            collectors.start_backends(document, tasks)
        }));
    }
    tasks.spawn(dynamic::for_each(policy, move |document, tasks| {
        collectors.start_behind_envoy(document, tasks)
    }));
}

/// Each collector keeps a copy of all metrics in memory while they are sent, so their number is
/// limited.
fn first_collectors<T>(mut all: Vec<T>) -> Vec<T> {
    if all.len() > MAX_COLLECTORS {
        tracing::warn!(
            "policies name {} OpenTelemetry collectors; only the first {MAX_COLLECTORS} get data",
            all.len()
        );
        all.truncate(MAX_COLLECTORS);
    }
    all
}

/// What is needed to send to the collectors that policies name.
struct Collectors {
    metrics: Arc<Metrics>,
    environment: Arc<Environment>,
    here: String,
    system_ca: Option<PathBuf>,
    dir: PathBuf,
}

impl Collectors {
    /// The control plane names sockets, but none of other programs.
    fn own_socket<'p>(&self, path: &'p Path) -> anyhow::Result<&'p Path> {
        let is_ours = path.parent() == Some(&self.dir)
            && path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("kuma-otel-"));
        ensure!(
            is_ours,
            "{} is not an OpenTelemetry socket in the work directory",
            path.display()
        );
        Ok(path)
    }

    fn start_behind_envoy(&self, document: &metrics::Document, tasks: &mut TaskSet) {
        for collector in first_collectors(document.collectors().collect()) {
            match self
                .own_socket(&collector.endpoint)
                .map(|socket| Exporter::through_envoy(Signal::Metrics, socket.to_owned()))
            {
                Ok(exporter) => tasks.spawn(
                    self.metrics
                        .clone()
                        .push(exporter, collector.refresh_interval),
                ),
                Err(e) => tracing::warn!("cannot send metrics to a collector: {e:#}"),
            }
        }
    }

    fn start_backends(&self, document: &otel::Document, tasks: &mut TaskSet) {
        for backend in first_collectors(document.backends.iter().flatten().collect()) {
            if let Some((plan, exporter)) = backend
                .plan(Signal::Metrics)
                .zip(self.exporter(backend, Signal::Metrics))
            {
                tasks.spawn(self.metrics.clone().push(exporter, plan.refresh_interval));
            }
            let exporters = [Signal::Traces, Signal::Logs]
                .into_iter()
                .filter_map(|signal| self.exporter(backend, signal))
                .collect();
            let socket = self.own_socket(&backend.socket_path);
            match socket.and_then(listen_privately) {
                Ok(listener) => tasks.spawn(otel::relay(listener, exporters)),
                Err(e) => tracing::warn!(
                    backend = backend.name,
                    "cannot forward traces and logs: {e:#}"
                ),
            }
        }
    }

    fn exporter(&self, backend: &otel::Backend, signal: Signal) -> Option<Exporter> {
        backend.plan(signal)?;
        let found = backend.destination(signal, &self.environment, &self.here);
        let mut destination = found
            .inspect_err(|e| {
                tracing::warn!(
                    backend = backend.name,
                    "cannot send {} to the collector: {e:#}",
                    signal.name()
                )
            })
            .ok()?;
        destination.ca_file = destination.ca_file.or_else(|| self.system_ca.clone());
        Some(Exporter::new(signal, destination))
    }
}
