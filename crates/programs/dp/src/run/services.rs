//! What runs beside Envoy, and how the parts are joined.

use crate::{
    control_plane::StreamForwarder,
    host::workdir::WorkDir,
    plan::{Proxy, bootstrap::Bootstrap},
    services::{
        access_log::Streamer,
        dns::{self, Records, Upstream},
        metrics::{self, Metrics, Scraper},
        otel::{self, Environment, Exporter, Signal},
        rate_limit::{self, RateLimitSettings},
    },
    xds::RelayDriver,
};
use anyhow::ensure;
use ikada_dp_common::{
    dynamic::{self, Latest, Source},
    host,
    net::listen_at,
    tasks::TaskSet,
};
use ikada_dp_firewall::config::RESOLV_CONF;
use ikada_dp_opa::Authorizer;
use ikada_model::kinds::mesh_metric::MAX_COLLECTORS;
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const LOG_TARGET: &str = "ikada_dp::services";

const RESUME_TIMEOUT: Duration = Duration::from_secs(1);

pub struct ServiceSettings {
    /// How often the documents that Envoy serves are fetched.
    pub refresh_interval: Duration,
    /// If it is empty, the machine's name servers are used.
    pub dns_upstream: Vec<SocketAddr>,
    pub logs_dns_queries: bool,
    /// A reload has started this program.
    pub is_resumed: bool,
    pub host_ip: Option<String>,
    pub rate_limit: Option<RateLimitSettings>,
}

/// The tasks beside Envoy; they end with this value.
pub struct Services {
    pub tasks: TaskSet,
    /// The names of the mesh, where applications cannot do without them.
    pub needed_records: Option<Latest<Records>>,
    pub driver: Arc<RelayDriver>,
    /// It is `None` if Envoy connects to the control plane itself.
    pub forwarder: Option<Arc<StreamForwarder>>,
    source: Source,
    pub dns_counters: Arc<dns::Counters>,
}

impl Services {
    /// Starts what needs no control plane: a machine whose DNS is redirected must resolve other
    /// names while that is away.
    pub fn start(settings: &ServiceSettings, proxy: &Proxy, dir: &WorkDir) -> Services {
        let source = Source {
            socket: dir.socket("kuma-mesh-metric-config"),
            interval: settings.refresh_interval,
        };
        let mut services = Services {
            tasks: TaskSet::default(),
            needed_records: None,
            driver: Arc::default(),
            forwarder: None,
            source,
            dns_counters: Arc::default(),
        };
        if let Some(port) = proxy.dns_port {
            services.start_dns(settings, proxy, port);
        }
        // Nothing removes the rules of a Pod, and those of a CNI plugin would not be recognized.
        if proxy.is_transparent() && !proxy.is_injected {
            services.tasks.spawn(ikada_dp_firewall::watch());
        }
        services
    }

    fn start_dns(&mut self, settings: &ServiceSettings, proxy: &Proxy, port: u16) {
        let redirect = proxy.redirect.as_ref().map(|config| &config.redirect);
        // The bridge of a guest network may be created after the proxy has started.
        let guests: Vec<_> = redirect
            .iter()
            .flat_map(|r| &r.vnet.networks.0)
            .map(|guests| guests.network)
            .collect();
        let addresses = move || {
            let others = host::addresses().into_iter().filter(|ip| {
                *ip == Ipv6Addr::LOCALHOST || guests.iter().any(|network| network.contains(ip))
            });
            [IpAddr::from(Ipv4Addr::LOCALHOST)]
                .into_iter()
                .chain(others)
                .map(|ip| SocketAddr::new(ip, port))
                .collect::<Vec<_>>()
        };
        let resolv_conf = redirect.map_or(RESOLV_CONF.into(), |r| r.dns.resolv_config_path.clone());
        let text = std::fs::read_to_string(&resolv_conf).unwrap_or_default();
        *self.dns_counters.lookups.lock() = dns::RecentLookups::new(&text);

        let upstream = Upstream::new(settings.dns_upstream.clone(), resolv_conf);
        let records = self.source.follow("/dns", &mut self.tasks);
        let mut first = records.clone();
        self.needed_records = proxy.is_transparent().then(|| records.clone());
        let server = dns::Server::new(
            Vec::new(),
            records,
            upstream,
            self.dns_counters.clone(),
            self.driver.clone(),
            settings.logs_dns_queries,
        );
        let is_transparent = proxy.is_transparent();
        let is_resumed = settings.is_resumed;
        self.tasks.spawn(async move {
            // After a hot restart the previous Envoy has the names, and queries wait in the
            // inherited socket meanwhile.
            if is_resumed {
                let _ = tokio::time::timeout(RESUME_TIMEOUT, first.wait_for(Option::is_some)).await;
            }
            server.run(is_transparent, addresses).await;
        });
    }

    /// Starts the evaluator of OPA policies.
    pub fn start_authorizer(&mut self, listener: tokio::net::UnixListener) -> Arc<Authorizer> {
        let authorizer = Authorizer::new(self.source.clone());
        self.driver.give_modules_to(authorizer.clone());
        self.tasks.spawn(authorizer.clone().run(listener));
        authorizer
    }

    /// Starts access logs, metrics, OpenTelemetry and the rate limit service.
    pub fn start_reporting(
        &mut self,
        settings: &ServiceSettings,
        proxy: &Proxy,
        bootstrap: &Bootstrap,
        dir: &WorkDir,
    ) -> anyhow::Result<()> {
        let name = &proxy.identity.name;
        let mesh = &proxy.identity.mesh;
        self.tasks
            .spawn(Streamer::create(&dir.socket(&format!("kuma-al-{name}-{mesh}")))?.run());
        let policy = self
            .source
            .follow::<metrics::Document>("/meshmetric", &mut self.tasks);
        let scraper = Scraper {
            admin: bootstrap.admin.clone(),
            address: bootstrap.address.clone(),
            dns: self.dns_counters.clone(),
            driver: self.driver.clone(),
            limiter: rate_limit::start(settings.rate_limit.as_ref(), dir, &mut self.tasks)?,
            warning: Default::default(),
        };
        let metrics = Metrics::new(name, scraper, policy.clone(), bootstrap.aggregate.clone());
        match listen_at(&dir.socket(&format!("kuma-mh-{name}-{mesh}"))) {
            Ok(listener) => self.tasks.spawn(metrics.clone().serve(listener)),
            Err(e) => tracing::warn!(
                target: LOG_TARGET,
                "cannot serve metrics to Prometheus: {e:#}"
            ),
        }
        let collectors = Arc::new(Collectors {
            metrics,
            environment: proxy.otel.clone().unwrap_or_default(),
            here: settings
                .host_ip
                .clone()
                .unwrap_or_else(|| Ipv4Addr::LOCALHOST.to_string()),
            system_ca: proxy.system_ca.clone(),
            dir: dir.path().to_owned(),
        });
        if proxy.otel.is_some() {
            let backends = self.source.follow("/otel", &mut self.tasks);
            let collectors = collectors.clone();
            self.tasks
                .spawn(dynamic::for_each(backends, move |document, tasks| {
                    collectors.start_backends(document, tasks)
                }));
        }
        self.tasks
            .spawn(dynamic::for_each(policy, move |document, tasks| {
                collectors.start_behind_envoy(document, tasks)
            }));
        Ok(())
    }
}

/// Each collector keeps a copy of all metrics in memory while they are sent, so their number is
/// limited.
fn first_collectors<T>(mut all: Vec<T>) -> Vec<T> {
    if all.len() > MAX_COLLECTORS {
        tracing::warn!(
            target: LOG_TARGET,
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
                Err(e) => tracing::warn!(
                    target: LOG_TARGET,
                    "cannot send metrics to a collector: {e:#}"
                ),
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
            match self.own_socket(&backend.socket_path).and_then(listen_at) {
                Ok(listener) => tasks.spawn(otel::relay(listener, exporters)),
                Err(e) => tracing::warn!(
                    target: LOG_TARGET,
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
                    target: LOG_TARGET,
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
