//! The Prometheus metrics of the control plane, under Kuma's names where Kuma has them.
//!
//! This crate knows neither Raft nor KDS. Each defines its own metrics, and adds them to
//! [`Metrics::registry`].

mod backups;
mod caches;
mod components;
mod credentials;
mod grpc;
mod health;
mod http;
mod line;
mod lost_lines;
mod otlp;
mod plain;
mod process;
mod stage;
mod store;
mod text;
mod zones;

pub use backups::BackupMetrics;
pub use components::Component;
pub use credentials::{CaState, Expiry};
pub use http::{HttpMetrics, HttpRequest};
pub use line::Line;
pub use plain::Plain;
pub use stage::Stage;

use ikada_send_sync::SendSync;
use ikada_xds::{Snapshot, type_url::ORDER};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

/// A count as the value of a gauge.
pub fn number(n: usize) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

macro_rules! labels {
    ($($name:ident { $($label:ident: $type:ty),* })*) => { $(
        #[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
        struct $name { $($label: $type),* }
    )* };
}

labels! {
    TypeUrl { type_url: &'static str }
    ResourceType { resource_type: &'static str }
    Answer { type_url: &'static str, confirmation: &'static str, error_type: &'static str }
    Generation { proxy_type: &'static str, result: &'static str }
    MeshLabel { mesh: String }
    ClientVersion { client_version: String }
    Reason { reason: &'static str }
    StageLabel { stage: &'static str }
    WaitsFor { waits_for: &'static str }
    Info { product: &'static str, version: &'static str, instance_id: String, cluster_id: String, git_tag: &'static str, git_commit: &'static str, build_date: &'static str }
    CacheResult { operation: &'static str, result: &'static str }
}

/// The commit from which the program was built. Only the packages know it.
pub struct BuildInfo {
    /// Its tag.
    pub git_tag: Option<&'static str>,
    /// Its hash.
    pub git_commit: Option<&'static str>,
    /// Its date.
    pub date: Option<&'static str>,
}

/// Histograms by their labels.
pub type Timed<L> = Family<L, Histogram, fn() -> Histogram>;

/// All metrics.
#[derive(SendSync)]
pub struct Metrics {
    registry: Registry,
    generation: Timed<Generation>,
    generation_errors: Plain,
    regenerated: Family<MeshLabel, Counter>,
    snapshot: Timed<ResourceType>,
    delivery: Histogram,
    streams: Gauge,
    responses: Family<TypeUrl, Plain>,
    response_bytes: Timed<TypeUrl>,
    requests: Family<Answer, Plain>,
    unacknowledged: Family<TypeUrl, Plain>,
    dropped: Family<Reason, Plain>,
    clients: Family<ClientVersion, Gauge>,
    waiting: Family<WaitsFor, Gauge>,
    expirations: Family<MeshLabel, Gauge>,
    certificates: Family<MeshLabel, Plain>,
    certificates_kept: Family<MeshLabel, Plain>,
    certificate_failures: Family<MeshLabel, Plain>,
    interned: Gauge,
    catalogue_bytes: Gauge,
    ca_cache: Family<CacheResult, Gauge>,
    propagation: [Histogram; Stage::ALL.len()],
    woken: Histogram,
    info: Family<Info, Gauge>,
    leader: Gauge,
    meshes: Mutex<BTreeSet<String>>,
    /// Scheduled backups.
    pub backups: BackupMetrics,
    /// Whether zones are connected.
    pub zones: zones::ZoneMetrics,
    /// The health of the cluster, its proxies and its services.
    pub health: health::HealthMetrics,
    /// The REST API.
    pub api_server: HttpMetrics,
    /// The HTTP requests of the DP server.
    pub dp_server: HttpMetrics,
    /// MADS.
    pub mads_server: HttpMetrics,
    /// The gRPC methods of the DP server and the KDS server.
    pub grpc: Arc<grpc::GrpcMetrics>,
    /// Operations on the store, and its contents.
    pub store: store::StoreMetrics,
    /// The controllers.
    pub components: components::ComponentMetrics,
    /// When certificates and tokens expire.
    pub credentials: credentials::CredentialMetrics,
    /// The caches of generation.
    pub caches: caches::CacheMetrics,
    /// The OTLP export.
    pub otlp: otlp::OtlpMetrics,
    /// Settings in which the members of the cluster differ.
    pub differing_settings: Gauge,
}

/// Labels of a family that are kept; what comes then shares the label [`OTHER`].
pub const MOST_LABELS: usize = 1000;
/// Versions of clients that are told apart.
const MOST_VERSIONS: usize = 50;
/// Label of what is not told apart.
pub const OTHER: &str = "_other";

/// Milliseconds from 0.05 to about 3 s. Kuma observes milliseconds here.
pub fn generation_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.05, 3.0, 11))
}

/// Bytes: 16 buckets from 1024, doubling.
pub fn bytes_histogram() -> Histogram {
    Histogram::new(exponential_buckets(1024.0, 2.0, 16))
}

/// Numbers of resources: 12 buckets from 1, doubling.
fn resources_histogram() -> Histogram {
    Histogram::new(exponential_buckets(1.0, 2.0, 12))
}

/// Seconds from 100 µs to 105 s.
pub fn propagation_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_1, 2.0, 21))
}

/// A type as a label: clients may ask for any.
fn known(type_url: &str) -> &'static str {
    ORDER
        .iter()
        .find(|t| **t == type_url)
        .copied()
        .unwrap_or(OTHER)
}

/// What is looked up when somebody asks.
#[derive(Debug, Default)]
pub struct Observed {
    /// Proxies by the version that they tell.
    pub clients: HashMap<String, usize>,
    /// Proxies by what they wait for.
    pub waiting: BTreeMap<&'static str, usize>,
    /// Different resources of all configurations.
    pub interned: usize,
    /// The size of all catalogues.
    pub catalogue_bytes: usize,
    /// When the first certificate of a mesh ends, in seconds since 1970.
    pub expirations: BTreeMap<String, i64>,
    /// The lookups in the cache of parsed CAs so far, by their result.
    pub ca_lookups: [(&'static str, usize); 3],
}

impl Metrics {
    /// Of a node. The zone, `Global` for a global control plane, is a label of every metric.
    pub fn new(zone: &str) -> Metrics {
        let mut registry =
            Registry::with_labels([("zone".into(), zone.to_owned().into())].into_iter());
        let propagation = Timed::new_with_constructor(propagation_histogram as fn() -> Histogram);
        let m = Metrics {
            generation: Family::new_with_constructor(generation_histogram),
            generation_errors: Plain::default(),
            regenerated: Family::default(),
            snapshot: Family::new_with_constructor(resources_histogram),
            delivery: Histogram::new(exponential_buckets(0.1, 2.0, 21)),
            streams: Gauge::default(),
            responses: Family::default(),
            response_bytes: Family::new_with_constructor(bytes_histogram),
            requests: Family::default(),
            unacknowledged: Family::default(),
            dropped: Family::default(),
            clients: Family::default(),
            waiting: Family::default(),
            expirations: Family::default(),
            certificates: Family::default(),
            certificates_kept: Family::default(),
            certificate_failures: Family::default(),
            interned: Gauge::default(),
            catalogue_bytes: Gauge::default(),
            ca_cache: Family::default(),
            propagation: Stage::ALL.map(|stage| {
                propagation.get_or_create_owned(&StageLabel {
                    stage: stage.name(),
                })
            }),
            woken: Histogram::new(exponential_buckets(1.0, 4.0, 9)),
            info: Family::default(),
            leader: Gauge::default(),
            meshes: Mutex::default(),
            backups: BackupMetrics::new(&mut registry),
            zones: zones::ZoneMetrics::new(&mut registry),
            health: health::HealthMetrics::new(&mut registry),
            api_server: HttpMetrics::new(&mut registry, "api_server"),
            dp_server: HttpMetrics::new(&mut registry, "dp_server"),
            mads_server: HttpMetrics::new(&mut registry, "mads_server"),
            grpc: grpc::GrpcMetrics::new(&mut registry),
            store: store::StoreMetrics::new(&mut registry),
            components: components::ComponentMetrics::new(&mut registry),
            credentials: credentials::CredentialMetrics::new(&mut registry),
            caches: caches::CacheMetrics::new(&mut registry),
            otlp: otlp::OtlpMetrics::new(&mut registry),
            differing_settings: Gauge::default(),
            registry: Registry::default(),
        };
        registry.register(
            "cp_info",
            "1, with labels that say which program this is",
            m.info.clone(),
        );
        registry.register(
            "ikada_cluster_differing_settings",
            "Settings that must agree and differ between members",
            m.differing_settings.clone(),
        );
        registry.register(
            "leader",
            "1 on the node that leads a quorum",
            m.leader.clone(),
        );
        registry.register(
            "xds_generation",
            "Milliseconds to generate the configuration of one proxy",
            m.generation.clone(),
        );
        registry.register(
            "xds_generation_errors",
            "Configurations that could not be generated",
            m.generation_errors.clone(),
        );
        // The library adds _total.
        registry.register(
            "xds_dataplane_config_regenerated",
            "Configurations that changed",
            m.regenerated.clone(),
        );
        registry.register(
            "xds_snapshot_resources",
            "Resources of a type in the configuration of one proxy, when it changed",
            m.snapshot.clone(),
        );
        registry.register(
            "xds_delivery",
            "Milliseconds from a new configuration until all of it was acknowledged, or some of \
             it rejected",
            m.delivery.clone(),
        );
        registry.register("xds_streams_active", "Connected proxies", m.streams.clone());
        registry.register(
            "xds_responses_sent",
            "Responses sent to proxies",
            m.responses.clone(),
        );
        registry.register(
            "xds_responses_sent_bytes",
            "Bytes of the resources in a response",
            m.response_bytes.clone(),
        );
        registry.register(
            "xds_requests_received",
            "Answers of proxies to responses",
            m.requests.clone(),
        );
        registry.register(
            "xds_responses_unacknowledged",
            "Responses that a proxy had not answered for a minute",
            m.unacknowledged.clone(),
        );
        registry.register(
            "xds_streams_dropped",
            "Proxies that were disconnected because they read too slowly or never answered",
            m.dropped.clone(),
        );
        registry.register(
            "xds_client_versions",
            "Connected proxies by their reported version of kuma-dp",
            m.clients.clone(),
        );
        registry.register(
            "xds_cert_expiration_timestamp_seconds",
            "When the first workload certificate of a connected proxy expires",
            m.expirations.clone(),
        );
        registry.register(
            "cert_generation",
            "Workload certificates issued",
            m.certificates.clone(),
        );
        registry.register(
            "cert_kept",
            "Workload certificates that proxies brought along from another stream or node and kept",
            m.certificates_kept.clone(),
        );
        registry.register(
            "cert_generation_failure",
            "Workload certificates that could not be issued",
            m.certificate_failures.clone(),
        );
        registry.register(
            "ikada_change_proxies",
            "Proxies that a change of policy state affected",
            m.woken.clone(),
        );
        let help = "Seconds that a change of policy state takes: commit to plan, to generation, \
                    to the first response, to the acknowledgement; in total";
        registry.register("ikada_propagation_seconds", help, propagation);
        registry.register(
            "ikada_proxies_waiting",
            "Proxies that have not ACKed the latest change that affects them, by stage",
            m.waiting.clone(),
        );
        registry.register(
            "ikada_xds_resources",
            "Different resources that the configurations of connected proxies consist of",
            m.interned.clone(),
        );
        registry.register(
            "ikada_xds_catalogue_bytes",
            "Bytes of the catalogues that proxies on first use share",
            m.catalogue_bytes.clone(),
        );
        registry.register(
            "ikada_log_lines_lost",
            "Log lines that could not be written",
            lost_lines::LostLines,
        );
        registry.register(
            "ca_cache",
            "Lookups in the cache of parsed CAs",
            m.ca_cache.clone(),
        );
        registry.register_collector(Box::new(process::Process::starting_now()));
        Metrics { registry, ..m }
    }

    /// The registry, in which other crates register their metrics before the node starts.
    pub fn registry(&mut self) -> &mut Registry {
        &mut self.registry
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new("default")
    }
}

impl Metrics {
    /// One proxy was generated; `changed` is what came of it.
    pub fn generated(
        &self,
        proxy: &ikada_model::ProxyId,
        took: Duration,
        changed: Result<bool, ()>,
    ) {
        let result = match changed {
            Ok(true) => "changed",
            Ok(false) => "generated",
            Err(()) => "error",
        };
        self.generation
            .get_or_create(&Generation {
                proxy_type: proxy.kind.as_str(),
                result,
            })
            .observe(took.as_secs_f64() * 1e3);
        match changed {
            Ok(true) => drop(
                self.regenerated
                    .get_or_create(&self.mesh(&proxy.mesh))
                    .inc(),
            ),
            Ok(false) => {}
            Err(()) => self.generation_errors.inc(),
        }
    }
    /// A configuration became another one.
    pub fn snapshot(&self, snapshot: &Snapshot) {
        for resource_type in ORDER {
            if let Some(typed) = snapshot.typed(resource_type) {
                self.snapshot
                    .get_or_create(&ResourceType { resource_type })
                    .observe(typed.len() as f64);
            }
        }
    }
    /// A new configuration was acknowledged or rejected so long after it was there.
    pub fn delivered(&self, took: Duration) {
        self.delivery.observe(took.as_secs_f64() * 1e3);
    }
    /// So many streams are open.
    pub fn streams(&self, n: usize) {
        self.streams.set(number(n));
    }
    /// Sets `cp_info`. The cluster id changes when a zone joins a global.
    pub fn identified(&self, build: &BuildInfo, instance: &str, cluster_id: &str) {
        let info = Info {
            product: "Ikada",
            version: env!("CARGO_PKG_VERSION"),
            instance_id: instance.to_owned(),
            cluster_id: cluster_id.to_owned(),
            git_tag: build.git_tag.unwrap_or("unknown"),
            git_commit: build.git_commit.unwrap_or("unknown"),
            build_date: build.date.unwrap_or("unknown"),
        };
        if self.info.get(&info).is_none() {
            self.info.clear();
            self.info.get_or_create(&info).set(1);
        }
    }
    /// This node leads.
    pub fn leads(&self, leads: bool) {
        self.leader.set(i64::from(leads));
    }
    /// A response was sent.
    pub fn sent(&self, type_url: &str, bytes: usize) {
        let label = TypeUrl {
            type_url: known(type_url),
        };
        self.responses.get_or_create(&label).inc();
        self.response_bytes
            .get_or_create(&label)
            .observe(bytes as f64);
    }
    /// A response was answered.
    pub fn answered(&self, type_url: &str, ok: bool) {
        let (confirmation, error_type) = if ok {
            ("ACK", "no_error")
        } else {
            ("NACK", "other")
        };
        self.requests
            .get_or_create(&Answer {
                type_url: known(type_url),
                confirmation,
                error_type,
            })
            .inc();
    }
    /// A response was not answered in time.
    pub fn unacknowledged(&self, type_url: &str) {
        self.unacknowledged
            .get_or_create(&TypeUrl {
                type_url: known(type_url),
            })
            .inc();
    }
    /// A proxy was disconnected: `slow` or `stuck`.
    pub fn dropped(&self, reason: &'static str) {
        self.dropped.get_or_create(&Reason { reason }).inc();
    }
    /// A proxy kept the certificate that it had.
    pub fn cert_kept(&self, mesh: &str) {
        self.certificates_kept.get_or_create(&self.mesh(mesh)).inc();
    }
    /// A workload certificate was issued.
    pub fn cert_generation(&self, mesh: &str) {
        self.certificates.get_or_create(&self.mesh(mesh)).inc();
    }
    /// A workload certificate could not be issued.
    pub fn cert_generation_failure(&self, mesh: &str) {
        self.certificate_failures
            .get_or_create(&self.mesh(mesh))
            .inc();
    }
    /// Counts the services of a mesh for which no virtual IP was left. With 0 it creates the
    /// series, so that `increase` sees the first one.
    pub fn vips_exhausted(&self, mesh: &str, services: u64) {
        self.components
            .exhaustions
            .get_or_create(&self.mesh(mesh))
            .inc_by(services);
    }
    /// Counts a derivation of a mesh if it was stopped, and creates the series either way.
    pub fn derived(&self, mesh: &str, is_stopped: bool) {
        self.components
            .stopped
            .get_or_create(&self.mesh(mesh))
            .inc_by(is_stopped.into());
    }
    fn mesh(&self, mesh: &str) -> MeshLabel {
        let mut meshes = self.meshes.lock();
        let known =
            meshes.contains(mesh) || meshes.len() < MOST_LABELS && meshes.insert(mesh.to_owned());
        MeshLabel {
            mesh: if known { mesh } else { OTHER }.to_owned(),
        }
    }
    /// Takes over what was looked up.
    pub fn observe(&self, observed: Observed) {
        self.clients.clear();
        let mut clients: Vec<_> = observed.clients.into_iter().collect();
        // The most frequent ones have their labels.
        clients.sort_by(|(a, m), (b, n)| n.cmp(m).then(a.cmp(b)));
        for (place, (version, n)) in clients.into_iter().enumerate() {
            let client_version = if place < MOST_VERSIONS {
                version
            } else {
                OTHER.to_owned()
            };
            self.clients
                .get_or_create(&ClientVersion { client_version })
                .inc_by(number(n));
        }
        for (waits_for, n) in observed.waiting {
            self.waiting
                .get_or_create(&WaitsFor { waits_for })
                .set(number(n));
        }
        self.interned.set(number(observed.interned));
        self.catalogue_bytes.set(number(observed.catalogue_bytes));
        for (result, lookups) in observed.ca_lookups {
            self.ca_cache
                .get_or_create(&CacheResult {
                    operation: "get",
                    result,
                })
                .set(number(lookups));
        }
        self.expirations.clear();
        for (mesh, at) in observed.expirations.into_iter().take(MOST_LABELS) {
            self.expirations.get_or_create(&MeshLabel { mesh }).set(at);
        }
    }
    /// It is known which proxies a change concerns, so long after its commit.
    pub fn planned(&self, woken: usize, took: Duration) {
        self.woken.observe(woken as f64);
        self.propagated(Stage::Plan, took);
    }
    /// A stage of the way of a change is over, for one proxy.
    pub fn propagated(&self, stage: Stage, took: Duration) {
        if let Some(histogram) = self.propagation.get(stage as usize) {
            histogram.observe(took.as_secs_f64());
        }
    }
    /// Exposition in Prometheus' text format, as Kuma serves it.
    pub fn encode_text(&self) -> String {
        text::from_open_metrics(&self.encode())
    }
    /// Exposition in OpenMetrics text form.
    pub fn encode(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).ok();
        text
    }
}
