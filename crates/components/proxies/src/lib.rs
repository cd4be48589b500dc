//! Serves the proxies that are connected to this node.
//!
//! - [`authentication`] decides whether a stream may act as a proxy.
//! - [`connect`] admits a stream, registers its Dataplane, and cleans up when it closes.
//! - [`configure`] regenerates the proxies that a change affects and publishes their snapshots. It
//!   also resolves DNS names.
//! - [`certificates`] issues and renews their certificates.
//! - [`progress`] tracks acknowledgements, for DataplaneInsights and `/propagation`.
//! - [`health`] receives Envoy's health checks of the application (HDS).

mod authentication;
mod certificates;
mod configure;
mod connect;
pub mod health;
mod progress;
mod structs;
#[cfg(test)]
mod tests;

pub use authentication::{
    Attempt, AuthError, Authenticator, EnrollmentError, OwnDataplane, Pod, PodAuthenticator,
    Rejected, Rejection, RejectionObserver, RenewalRejection, Required, SigningError, Verified,
};
pub use certificates::{ExternalCaState, PlannedCertificate};
pub use connect::arrivals::ArrivalLimits;
pub use connect::evacuation::OtherNodes;
pub use connect::{liveness::Liveness, open::ProxySource};

use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_envoy::{Assignments, FirstUse, Settings, catalogue::NoCatalogue};
use ikada_metrics::Metrics;
#[cfg(test)]
use ikada_model::now;
use ikada_model::{Mode, ProxyId, Resource, dataplane_insight::subscriptions};
use ikada_request_budget::Load;
use ikada_send_sync::SendSync;
use ikada_world::Replicator;
use ikada_xds::{Snapshot, StreamHandle};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Weak, atomic::AtomicBool},
    time::{Duration, Instant},
};
use tokio::sync::watch;
use tonic::Status;

/// The usual [`ProxiesOptions::batch_interval`].
pub const BATCH_INTERVAL: Duration = Duration::from_secs(5);
/// The usual [`ProxiesOptions::small_mesh`].
pub const SMALL_MESH: usize = 256;

/// The settings of [`Proxies`].
#[derive(Clone, Debug)]
pub struct ProxiesOptions {
    /// The mode of the control plane.
    pub mode: Mode,
    /// The name of this zone.
    pub zone: String,
    /// The id of this process. Insights show it.
    pub instance_id: String,
    /// Whether Dataplanes must present a token.
    pub require_token: bool,
    /// The keys that verify those tokens.
    pub token_keys: ikada_config::TokenKeys,
    /// The settings for zone ingresses and egresses.
    pub zone_proxies: ikada_config::ZoneProxies,
    /// The settings for generating Envoy's configuration.
    pub settings: Settings,
    /// The shortest time between two pushes to one proxy.
    pub refresh_interval: Duration,
    /// How long a change of endpoints waits for others before it goes to the proxies that have not
    /// loaded its service.
    pub batch_interval: Duration,
    /// If a batch is for at most this many proxies, only new instances wait for the interval.
    pub small_mesh: usize,
    /// The settings for insights.
    pub insights: ikada_config::Insights,
    /// The settings for health discovery.
    pub health: ikada_config::Health,
    /// The memory budget for requests, which the API shares.
    pub load: Load,
}

/// All connected proxies of this node.
#[derive(SendSync)]
pub struct Proxies {
    store: Arc<dyn Replicator>,
    options: ProxiesOptions,
    metrics: Arc<Metrics>,
    /// Locked before `departed` and before the state of a proxy.
    table: Mutex<HashMap<ProxyId, Arc<Proxy>>>,
    authentication: authentication::Authentication,
    certificates: certificates::Certificates,
    connect: connect::Connect,
    configure: configure::Configure,
    progress: progress::Progress,
    health: health::State,
    liveness: Arc<Liveness>,
    /// The process is stopping, so a proxy whose stream closes is not deregistered.
    stopping: AtomicBool,
}

/// One connected proxy.
#[derive(SendSync)]
pub struct Proxy {
    me: Weak<Proxy>,
    id: ProxyId,
    stream_id: u64,
    handle: StreamHandle,
    shared_metadata: Arc<connect::metadata::SharedMetadata>,
    /// The address from which it connects.
    peer: Option<IpAddr>,
    /// The port from which it connects.
    peer_port: u16,
    /// Its sidecar leaves an unfit node by itself.
    moves_itself: bool,
    /// It has a configuration from an earlier stream, or from a complete store.
    is_configured: AtomicBool,
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    /// The proxy has registered its own Dataplane, which is therefore deleted after the stream
    /// closes.
    registered: bool,
    certificates: Arc<certificates::Holder>,
    /// What its token allows. The stream ends when that is withdrawn.
    grant: authentication::Grant,
    /// The start and the end of its token's life, in seconds since 1970.
    token_validity: Option<(i64, i64)>,
    /// The same for the newest version of a token that the proxy renews.
    renewable_validity: Mutex<Option<(i64, i64)>>,
    token_origin: authentication::TokenOrigin,
    /// Locked before `sync`.
    state: Mutex<State>,
    sync: Mutex<progress::sync::State>,
}

/// The mutable state of a proxy. It is never locked across an await.
struct State {
    subscription: progress::insight::Subscription,
    /// When its last snapshot was published.
    pushed: Option<Instant>,
    /// How long its last generation took.
    took: Option<Duration>,
    /// The node metadata, as the insight shows it.
    node_metadata: connect::metadata::NodeMetadata,
    /// The insight has to be written.
    insight_dirty: bool,
    /// Its response counters have changed since the insight was written.
    insight_counted: bool,
    /// The inputs of its endpoints. They are set after a successful generation.
    assignments: Option<Assignments>,
    /// What of its configuration waits for a first use.
    first_use: Option<FirstUse>,
    /// What it has loaded of that.
    loaded: Option<Box<configure::batches::Loaded>>,
    /// It is set if the proxy has asked for the catalogue.
    usage: Option<configure::catalogues::Usage>,
    /// Why it cannot use the catalogue even so.
    no_catalogue: Option<NoCatalogue>,
    /// Why the last generation failed.
    error: Option<String>,
    /// The policies that select it and need a newer Envoy.
    warnings: Vec<String>,
    /// What it lacks because a writer exceeds its share of the generation budget.
    omissions: Vec<ikada_policy::writer::Omission>,
    /// Another proxy that connects with the same name.
    name_conflict: Option<connect::name_conflict::NameConflict>,
    /// The last report of its callers in plain text on this stream.
    plain_text: Option<Box<ikada_model::plain_text::PlainTextReport>>,
    /// The last report of its tunnels on this stream.
    tunnels: Option<Box<progress::insight::ReportedTunnels>>,
    /// It is held until the proxy's first configuration is generated.
    permit: Option<ikada_xds::StreamPermit>,
}

impl Proxy {
    /// The node metadata that it has sent.
    fn metadata(&self) -> &ikada_envoy::ProxyMetadata {
        &self.shared_metadata.metadata
    }

    /// Lets the next stream in, after a generation or when this stream closes.
    fn return_permit(&self) {
        let permit = self.state.lock().permit.take();
        drop(permit);
    }

    /// Whether it waits for its first generation.
    fn is_arriving(&self) -> bool {
        self.state.lock().took.is_none()
    }
}

impl Proxies {
    /// Proxies authenticate with the tokens of this control plane.
    pub fn new(
        store: Arc<dyn Replicator>,
        options: ProxiesOptions,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Proxies::with_authenticator(store, options, metrics, |tokens| tokens)
    }
    /// `wrap` gets the authenticator of this control plane's tokens, and returns the one that
    /// verifies all credentials.
    pub fn with_authenticator(
        store: Arc<dyn Replicator>,
        options: ProxiesOptions,
        metrics: Arc<Metrics>,
        wrap: impl FnOnce(Arc<dyn Authenticator>) -> Arc<dyn Authenticator>,
    ) -> Arc<Self> {
        Arc::new(Proxies {
            store: store.clone(),
            authentication: authentication::Authentication::new(&options, wrap),
            connect: connect::Connect::default(),
            certificates: certificates::Certificates::new(
                store,
                options.zone.clone(),
                metrics.clone(),
            ),
            configure: configure::Configure::new(options.settings.clone()),
            progress: progress::Progress::default(),
            health: health::State::default(),
            liveness: Arc::new(Liveness::new(options.insights.silence_timeout)),
            options,
            metrics,
            table: Mutex::default(),
            stopping: AtomicBool::new(false),
        })
    }
    /// Closes all streams because the process is stopping. Proxies keep their configuration and are
    /// not deregistered.
    pub fn begin_stop(&self) {
        self.stopping
            .store(true, std::sync::atomic::Ordering::Relaxed);
        self.connect.arrivals.send_line_away();
        for proxy in self.all() {
            proxy.handle.end(stopping());
        }
        self.health.end_streams();
    }
    /// The memory budget for requests.
    pub fn load(&self) -> Load {
        self.options.load.clone()
    }
    /// What the listener has seen of the proxies' machines.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }
    fn connected(&self, id: &ProxyId) -> Option<Arc<Proxy>> {
        self.table.lock().get(id).cloned()
    }
    fn all(&self) -> Vec<Arc<Proxy>> {
        self.table.lock().values().cloned().collect()
    }
}

/// The decoded `data` of a secret.
fn secret_data(secret: &Resource) -> Option<Vec<u8>> {
    STANDARD
        .decode(secret.spec.value().get("data")?.as_str()?)
        .ok()
}

fn stopping() -> Status {
    Status::unavailable("the control plane is stopping")
}

/// The number of attempts for a write that conflicts with another one.
const CONFLICT_RETRIES: usize = 5;
/// The pause between those attempts.
const CONFLICT_PAUSE: Duration = Duration::from_millis(5);
