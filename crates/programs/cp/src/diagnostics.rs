//! Diagnostics port.

use crate::{
    cluster::{Agreement, Monitor, Readiness, Reporter},
    listen::{LocalClient, Opener, Peer, Reply, reply, text_reply, whole_body},
    readers::Readers,
};
use http::{HeaderMap, Request, StatusCode, header, request::Parts};
use ikada_config::{Config, DebugEndpoints};
use ikada_kds::KdsMetrics;
use ikada_metrics::{BuildInfo, Component, Metrics};
use ikada_model::{Kind, forwarding};
use ikada_profiler::Profiler;
use ikada_proxies::Proxies;
use ikada_raft::{RaftMetrics, RaftStore};
use ikada_world::Replicator;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// Longest wait of `/propagation`.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The last crate of the build reads these, so that a new commit recompiles no other.
const BUILD: BuildInfo = BuildInfo {
    git_tag: option_env!("IKADA_GIT_TAG"),
    git_commit: option_env!("IKADA_GIT_COMMIT"),
    date: option_env!("IKADA_BUILD_DATE"),
};

/// What the port shows.
pub struct Diagnostics {
    /// Metrics.
    pub metrics: Arc<Metrics>,
    /// The metrics of zone sync, which `metrics` also exposes.
    pub kds_metrics: Arc<KdsMetrics>,
    raft_metrics: RaftMetrics,
    /// A reader empties and refills some families, so a scrape and the OTLP export take turns.
    reading_metrics: Mutex<()>,
    /// `/debug/pprof`.
    pub debug: Profiler,
    /// Who may see more than the status of a probe.
    pub readers: Arc<Readers>,
    /// Whether the node serves.
    pub readiness: watch::Sender<Readiness>,
    /// The node begins to stop, so it is not ready whatever the store says.
    stopping: AtomicBool,
    /// Once it is open.
    pub store: OnceLock<Arc<RaftStore>>,
    /// The configuration and the instance id, once the store is open.
    pub instance: OnceLock<(Arc<Config>, String)>,
    /// Once the node follows the settings of its cluster.
    pub agreement: OnceLock<Arc<Agreement>>,
    /// Once the ports are open.
    pub monitor: OnceLock<Arc<Monitor>>,
    /// Once the node answers checks.
    pub reporter: OnceLock<Arc<Reporter>>,
    /// Once proxies may connect.
    pub proxies: OnceLock<Arc<Proxies>>,
}

fn json(value: &impl serde::Serialize) -> Reply {
    match serde_json::to_vec(value) {
        // Errors of proxies may quote a patch, whose keys not every reader may see.
        Ok(body) => reply(
            StatusCode::OK,
            "application/json",
            ikada_api::redact_json(body.into()),
        ),
        Err(e) => text_reply(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()),
    }
}

/// The address by which a request may use the debug endpoints. A proxy connects from a loopback
/// address on behalf of other machines, so such a request counts as forwarded traffic. So does that
/// of another user than root and the node's own.
async fn source(request: &Parts) -> Option<IpAddr> {
    let peer = request.extensions.get::<Peer>()?.address.ip();
    let is_unprivileged = match request.extensions.get::<Arc<LocalClient>>() {
        Some(client) => client.opener().await != Opener::Owner,
        None => false,
    };
    Some(
        if forwarding::is_local_peer(peer)
            && (is_unprivileged || ikada_api::is_forwarded(&request.headers))
        {
            forwarding::SOURCE_V4.into()
        } else {
            peer
        },
    )
}

impl Diagnostics {
    /// Of a node that starts. `zone` is a label of the metrics.
    pub fn new(zone: &str, debug: Option<DebugEndpoints>, readers: Arc<Readers>) -> Arc<Self> {
        let mut metrics = Metrics::new(zone);
        let raft_metrics = RaftMetrics::default();
        let kds_metrics = Arc::new(KdsMetrics::new(&mut metrics));
        raft_metrics.register(metrics.registry());
        Arc::new(Diagnostics {
            metrics: Arc::new(metrics),
            raft_metrics,
            kds_metrics,
            reading_metrics: Mutex::default(),
            debug: Profiler::new(debug),
            readers,
            readiness: watch::channel(Readiness::waiting("starting")).0,
            stopping: AtomicBool::new(false),
            store: OnceLock::new(),
            instance: OnceLock::new(),
            agreement: OnceLock::new(),
            monitor: OnceLock::new(),
            reporter: OnceLock::new(),
            proxies: OnceLock::new(),
        })
    }

    /// The node begins to stop.
    pub fn stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// 200 while the node serves, with what needs attention; else 503 with the reason. Everybody
    /// gets the status, but the text has names.
    async fn ready(&self, request: &mut Parts) -> Reply {
        if self.stopping.load(Ordering::Relaxed) {
            return text_reply(StatusCode::SERVICE_UNAVAILABLE, "stopping\n");
        }
        let Readiness { waits_for, alarms } = self.readiness.borrow().clone();
        let status = if waits_for.is_none() {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        let alarms = alarms
            .into_iter()
            .chain(
                self.monitor
                    .get()
                    .into_iter()
                    .flat_map(|monitor| monitor.alarms()),
            )
            .map(|alarm| format!("alarm: {alarm}"));
        let lines = waits_for.into_iter().chain(alarms);
        let text: String = lines.map(|line| line + "\n").collect();

        if text.is_empty() || self.readers.reject_scrape(request).await.is_none() {
            return text_reply(status, text);
        }
        text_reply(status, "")
    }

    /// Sets the gauges that are only computed when they are read, and encodes all metrics.
    pub fn read_metrics(&self, encode: fn(&Metrics) -> String) -> String {
        let _turn = self.reading_metrics.lock();
        if let Some(store) = self.store.get() {
            let leader = ikada_health::cluster::leader(&store.contact());
            self.raft_metrics
                .observe(&store.status(), leader, &store.timings());
            self.metrics
                .leads(*store.leadership().borrow() && leader.is_some());
        }
        if let Some(monitor) = self.monitor.get() {
            monitor.observe();
        }
        if let Some(reporter) = self.reporter.get() {
            self.metrics.credentials.observe(reporter.expiries());
            self.metrics
                .credentials
                .observe_cas(reporter.external_cas());
            let calls = reporter.latest_calls();
            self.metrics.health.observe_zone_paths(calls.paths.clone());
            self.metrics.health.observe_incidents(&calls.incidents);
            if let Some(store) = self.store.get()
                && let Some(round) = reporter.protections.poll(&store.world())
            {
                self.metrics.health.observe_protection(&round.protection);
            }
        }
        if let Some((store, (config, instance_id))) = self.store.get().zip(self.instance.get()) {
            let world = store.world();
            let cluster_id = world
                .find(Kind::Config, "", ikada_zone_state::CLUSTER_ID)
                .and_then(|id| id.spec.value()["config"].as_str());
            self.metrics
                .identified(&BUILD, instance_id, cluster_id.unwrap_or_default());
            self.metrics.store.observe(&world);
            if config.telemetry.counts_resources {
                let began = Instant::now();
                self.metrics.store.count_resources(&world);
                self.metrics
                    .components
                    .ran(Component::StoreCounter, began.elapsed());
            }
        }
        if let Some((store, agreement)) = self.store.get().zip(self.agreement.get()) {
            let config = agreement.current();
            self.metrics.zones.observe(
                &store.world(),
                config.mode,
                &config.zone,
                ikada_health::cluster::is_current(&**store),
            );
            self.metrics
                .differing_settings
                .set(agreement.differences().len().try_into().unwrap_or(i64::MAX));
        }
        if let Some(proxies) = self.proxies.get() {
            self.metrics.observe(proxies.observed());
        }
        encode(&self.metrics)
    }

    /// Answers in Prometheus' text format, in which Kuma's counters have their type, unless the
    /// client accepts only OpenMetrics.
    fn scrape(&self, headers: &HeaderMap) -> Reply {
        let accepts = |format: &str| {
            headers
                .get_all(header::ACCEPT)
                .iter()
                .any(|value| value.to_str().is_ok_and(|value| value.contains(format)))
        };
        if accepts("application/openmetrics-text") && !accepts("text/plain") {
            reply(
                StatusCode::OK,
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
                self.read_metrics(Metrics::encode),
            )
        } else {
            reply(
                StatusCode::OK,
                "text/plain; version=0.0.4; charset=utf-8",
                self.read_metrics(Metrics::encode_text),
            )
        }
    }

    /// Answers a request.
    pub async fn handle<B>(self: Arc<Self>, request: Request<B>) -> Reply {
        let (mut request, _) = request.into_parts();
        let uri = request.uri.clone();
        match uri.path() {
            "/healthy" => text_reply(StatusCode::OK, ""),
            "/ready" => self.ready(&mut request).await,
            "/metrics" => {
                if let Some(rejection) = self.readers.reject_scrape(&mut request).await {
                    return rejection;
                }
                if let Some(monitor) = self.monitor.get() {
                    monitor.ask_leader().await;
                }
                // A scrape goes through all proxies.
                let headers = request.headers.clone();
                let scraped = tokio::task::spawn_blocking(move || self.scrape(&headers)).await;
                scraped.unwrap_or_else(|e| {
                    text_reply(StatusCode::INTERNAL_SERVER_ERROR, format!("{e}\n"))
                })
            }
            "/propagation" => match self.readers.reject(&mut request).await {
                Some(rejection) => rejection,
                None => self.propagation(uri.query().unwrap_or("")).await,
            },
            path => match path
                .strip_prefix("/debug/pprof")
                .filter(|rest| rest.is_empty() || rest.starts_with('/'))
            {
                Some(rest) => {
                    let peer = source(&request).await;
                    let known = || self.proxies.get().map(|p| p.lines()).unwrap_or_default();
                    self.debug
                        .answer(rest, request.uri.query().unwrap_or(""), peer, known)
                        .await
                        .map(whole_body)
                }
                None => text_reply(StatusCode::NOT_FOUND, "404 page not found\n"),
            },
        }
    }

    /// `?revision=N[&wait=5s]`: which proxies have acknowledged what the revision changed for them,
    /// and how long that took. Without a revision, `[?last=N]`: what the latest changes woke, and
    /// where the time went.
    async fn propagation(&self, query: &str) -> Reply {
        let parameters: HashMap<&str, &str> =
            query.split('&').filter_map(|p| p.split_once('=')).collect();
        let bad = |t: String| text_reply(StatusCode::BAD_REQUEST, t);
        let Some(proxies) = self.proxies.get() else {
            return text_reply(StatusCode::SERVICE_UNAVAILABLE, "starting\n");
        };
        let Some(revision) = parameters.get("revision") else {
            return match parameters.get("last").map(|n| n.parse()).transpose() {
                Ok(last) => json(&proxies.propagation_report(last)),
                Err(_) => bad("last must be a number of changes\n".into()),
            };
        };
        let Ok(revision) = revision.parse::<u64>() else {
            return bad(
                "revision must be a number: the value of the header Ikada-Revision that a write \
                 answered\n"
                    .into(),
            );
        };
        let wait = match parameters
            .get("wait")
            .map(|w| ikada_model::duration::GoDuration::parse(w))
        {
            None => Duration::ZERO,
            Some(Ok(d)) => d.to_std().unwrap_or_default().min(MAX_WAIT),
            Some(Err(e)) => return bad(format!("wait: {e}\n")),
        };
        json(&proxies.wait_synced(revision, wait).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_forwarded_request_is_not_local_for_the_debug_endpoints() {
        let diagnostics = Diagnostics::new(
            "default",
            Some(DebugEndpoints {
                heap: false,
                peers: Vec::new(),
            }),
            Readers::new(false),
        );
        for (header, status) in [
            ("accept", StatusCode::OK),
            ("x-forwarded-proto", StatusCode::FORBIDDEN),
        ] {
            let peer = Peer {
                address: "127.0.0.1:40000".parse().unwrap(),
                tls: false,
            };
            let request = Request::get("/debug/pprof/")
                .header(header, "http")
                .extension(peer)
                .body(())
                .unwrap();
            assert_eq!(
                diagnostics.clone().handle(request).await.status(),
                status,
                "{header}"
            );
        }
    }
}
