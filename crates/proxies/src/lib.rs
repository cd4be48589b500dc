//! Serves the proxies that are connected to this node.
//!
//! - [`authentication`] decides whether a stream may act as a proxy.
//! - [`connect`] opens a stream, registers its Dataplane, and cleans up when it closes.
//! - [`configure`] regenerates the proxies that a change affects and publishes their snapshots. It also resolves DNS names.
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

pub use authentication::{Attempt, AuthError, Authenticator, EnrollmentError, RenewalRejection, Required, SigningError, Verified};
pub use connect::open::ProxySource;

use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_envoy::{Assignments, Settings};
use ikada_metrics::Metrics;
#[cfg(test)]
use ikada_model::now;
use ikada_model::{DataplaneInsight, Mode, ProxyId, Resource, dataplane_insight::Subscription, kinds::zone_proxy_insight::ZoneProxyInsight};
use ikada_request_budget::Load;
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

/// Settings of this module.
#[derive(Clone, Debug)]
pub struct ProxiesOptions {
    /// Mode of the control plane.
    pub mode: Mode,
    /// Own zone.
    pub zone: String,
    /// Id of this process, shown in insights.
    pub instance_id: String,
    /// Dataplanes must bring a token.
    pub require_token: bool,
    /// Keys of those tokens.
    pub token_keys: ikada_config::TokenKeys,
    /// Zone ingresses and egresses.
    pub zone_proxies: ikada_config::ZoneProxies,
    /// Generation.
    pub settings: Settings,
    /// Least time between two pushes to one proxy.
    pub refresh_interval: Duration,
    /// Insights.
    pub insights: ikada_config::Insights,
    /// Health discovery.
    pub health: ikada_config::Health,
    /// The budget for what proxies bring along, shared with the API.
    pub load: Load,
}

/// All connected proxies of this node.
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
    /// Streams end because the process does: proxies are not deregistered then.
    stopping: AtomicBool,
}

/// One connected proxy.
pub struct Proxy {
    me: Weak<Proxy>,
    id: ProxyId,
    stream_id: u64,
    handle: StreamHandle,
    shared_metadata: Arc<connect::metadata::SharedMetadata>,
    /// Where it calls from.
    peer: Option<IpAddr>,
    /// The port from which it calls.
    peer_port: u16,
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    /// The dataplane came with the stream, so it leaves with it.
    registered: bool,
    certificates: Arc<certificates::Holder>,
    /// What its token allows. The stream ends when that is withdrawn.
    grant: authentication::Grant,
    /// The start and the end of its token's life, in seconds since 1970.
    token_validity: Option<(i64, i64)>,
    state: Mutex<State>,
    sync: Mutex<progress::sync::State>,
}

/// Changing facts about a proxy. Never locked across an await.
struct State {
    subscription: progress::insight::Subscription,
    /// When it was given something new.
    pushed: Option<Instant>,
    /// How long its last generation took.
    took: Option<Duration>,
    /// Node metadata as shown in the insight.
    node_metadata: connect::metadata::NodeMetadata,
    /// The insight has to be written.
    insight_dirty: bool,
    /// Its counts of responses are not those that were written.
    insight_counted: bool,
    /// What its endpoints were made from, after a generation that succeeded.
    assignments: Option<Assignments>,
    /// Why the last generation failed.
    error: Option<String>,
    /// Policies that select it and need a newer Envoy.
    warnings: Vec<String>,
    /// Another proxy that wants its name.
    namesake: Option<connect::namesake::Namesake>,
    /// Its first configuration is being made.
    turn: Option<connect::admission::Permit>,
}

impl Proxy {
    /// What it said of itself.
    fn metadata(&self) -> &ikada_envoy::ProxyMetadata {
        &self.shared_metadata.metadata
    }
}

impl Proxies {
    /// Proxies authenticate with the tokens of this control plane.
    pub fn new(store: Arc<dyn Replicator>, options: ProxiesOptions, metrics: Arc<Metrics>) -> Arc<Self> {
        Proxies::with_authenticator(store, options, metrics, |tokens| tokens)
    }
    /// `wrap` gets the authenticator of this control plane's tokens, and returns the one that verifies all credentials.
    pub fn with_authenticator(
        store: Arc<dyn Replicator>,
        options: ProxiesOptions,
        metrics: Arc<Metrics>,
        wrap: impl FnOnce(Arc<dyn Authenticator>) -> Arc<dyn Authenticator>,
    ) -> Arc<Self> {
        Arc::new(Proxies {
            store,
            authentication: authentication::Authentication::new(&options, wrap),
            connect: connect::Connect::default(),
            certificates: certificates::Certificates::new(options.zone.clone(), metrics.clone()),
            configure: configure::Configure::new(options.settings.clone()),
            progress: progress::Progress::default(),
            health: health::State::default(),
            options,
            metrics,
            table: Mutex::default(),
            stopping: AtomicBool::new(false),
        })
    }
    /// Ends all streams: the process stops. Proxies keep what they have and are not deregistered.
    pub fn begin_stop(&self) {
        self.stopping.store(true, std::sync::atomic::Ordering::Relaxed);
        for proxy in self.all() {
            proxy.handle.end(stopping());
        }
        self.health.end_streams();
    }
    /// The budget for what proxies bring along.
    pub fn load(&self) -> Load {
        self.options.load.clone()
    }
    fn connected(&self, id: &ProxyId) -> Option<Arc<Proxy>> {
        self.table.lock().get(id).cloned()
    }
    fn all(&self) -> Vec<Arc<Proxy>> {
        self.table.lock().values().cloned().collect()
    }
}

/// The streams in the insight of a proxy of any type, oldest first.
fn subscriptions(insight: &Resource) -> &[Subscription] {
    let of_zone_proxy = || Some(&insight.view::<ZoneProxyInsight>()?.subscriptions[..]);
    insight.view::<DataplaneInsight>().map(|i| &i.subscriptions[..]).or_else(of_zone_proxy).unwrap_or_default()
}

/// The decoded `data` of a secret.
fn secret_data(secret: &Resource) -> Option<Vec<u8>> {
    STANDARD.decode(secret.spec.value().get("data")?.as_str()?).ok()
}

fn stopping() -> Status {
    Status::unavailable("the control plane is stopping")
}

/// Retries of a write that lost a race against another one.
const CONFLICT_RETRIES: usize = 5;
/// Wait before such a retry.
const CONFLICT_PAUSE: Duration = Duration::from_millis(5);
