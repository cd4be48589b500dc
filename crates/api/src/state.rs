//! What the API needs from its process.

use crate::{
    auth::{Access, AnonymousAccess, StaticAccess},
    cluster::ClusterAdmin,
    cors::AllowedOrigins,
    feed::Feed,
    probe::GlobalProber,
};
use async_trait::async_trait;
use ikada_access::{audit::Audit, login::Provider, rbac::Rbac};
use ikada_api_types::propagation::PropagationReport;
pub use ikada_model::now;
use ikada_model::{Key, Mode, Resource};
use ikada_request_budget::Load;
use ikada_world::Replicator;
use serde_json::Value;
use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

/// Settings (`apiServer.*`, `multizone.zone.*`, `access.static.*` and what follows from them).
#[derive(Clone, Debug)]
pub struct ApiOptions {
    /// Mode of the control plane.
    pub mode: Mode,
    /// Zone name; empty on a global.
    pub zone: String,
    /// `apiServer.readOnly`.
    pub read_only: bool,
    /// `apiServer.basePath`, starts with `/`.
    pub base_path: String,
    /// `apiServer.rootUrl`: where clients reach the API through a reverse proxy. It does not end with `/`.
    pub root_url: Option<String>,
    /// `apiServer.corsAllowedDomains`.
    pub allowed_origins: AllowedOrigins,
    /// `apiServer.authn.localhostIsAdmin`.
    pub localhost_is_admin: bool,
    /// `apiServer.authn.anonymousAccess`.
    pub anonymous_access: AnonymousAccess,
    /// Names of this server beside `localhost` and IP addresses: those of its certificate. Pages in browsers may write under them.
    pub names: Vec<String>,
    /// `apiServer.authn.type` is `tokens`: user tokens are checked and issued.
    pub user_tokens: bool,
    /// `apiServer.authn.tokens.enableIssuer`.
    pub user_token_issuer: bool,
    /// `dpServer.authn.dpProxy.dpToken.enableIssuer`.
    pub dataplane_token_issuer: bool,
    /// `dpServer.authn.zoneProxy.zoneToken.enableIssuer`.
    pub zone_token_issuer: bool,
    /// Keys of `apiServer.authn.tokens.validator.publicKeys`: (kid, PEM).
    pub user_token_public_keys: Vec<(String, String)>,
    /// `apiServer.authn.tokens.validator.useSecrets`.
    pub user_token_secrets: bool,
    /// `dnsServer.domain` and `dnsServer.serviceVipPort`: where a service that is known by its tag answers.
    pub service_names: (String, u32),
    /// Who may do what.
    pub access: Arc<dyn Access>,
    /// With `access.type: rbac`, roles decide instead of `access`.
    pub rbac: Option<Rbac>,
    /// The OIDC provider.
    pub oidc: Option<Arc<Provider>>,
    /// `multizone.zone.disableOriginLabelValidation`; honoured on global too.
    pub disable_origin_label_validation: bool,
    /// `store.unsafeDelete`.
    pub unsafe_delete: bool,
    /// `defaults.createMeshRoutingResources`.
    pub create_mesh_routing_resources: bool,
    /// Complete dataplanes that are written: the zone tag, `NotReady` of probed inbounds. Without, they are stored as written.
    pub complete_dataplanes: bool,
    /// Largest accepted request body in bytes.
    pub max_body: usize,
    /// `apiServer.readTimeout`: how long a request's body may take.
    pub read_timeout: Duration,
    /// How many requests may wait for changes at a time, watches included.
    pub waiters: usize,
    /// A watch says at least this often that it lives, and how far it is.
    pub watch_heartbeat: Duration,
    /// Shown by `GET /`.
    pub index: Index,
    /// The GUI.
    pub gui: Gui,
    /// Shown by `GET /config`: the whole effective configuration in Kuma's structure, without secrets.
    pub config: Arc<Value>,
}

/// The GUI's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gui {
    /// `apiServer.gui.enabled` and not a federated zone.
    pub enabled: bool,
    /// `apiServer.gui.basePath`, starts with `/` and does not end with it.
    pub base_path: String,
    /// `apiServer.gui.rootUrl`: where browsers reach the GUI through a reverse proxy. It does not end with `/`.
    pub root_url: Option<String>,
}

impl Gui {
    /// The path of the GUI in the browser, without a `/` at its end.
    pub fn public_path(&self) -> &str {
        let Some(url) = &self.root_url else { return &self.base_path };
        let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        rest.find('/').map_or("", |start| &rest[start..])
    }
}

impl Default for Gui {
    fn default() -> Self {
        Gui { enabled: false, base_path: "/gui".into(), root_url: None }
    }
}

/// Facts shown by `GET /` beside the cluster id, which is read from the world.
#[derive(Clone, Debug)]
pub struct Index {
    /// Host name.
    pub hostname: String,
    /// `Kuma`, so that stock kumactl accepts the server.
    pub product: String,
    /// Version of the contract, so that stock kumactl accepts the server.
    pub version: String,
    /// `<host>-<4 characters>`.
    pub instance_id: String,
    /// Omitted when empty.
    pub based_on_kuma: String,
}

impl Default for ApiOptions {
    /// A standalone zone named `default` with Kuma's defaults.
    fn default() -> Self {
        ApiOptions {
            mode: Mode::Zone { federated: false },
            zone: "default".into(),
            read_only: false,
            base_path: "/".into(),
            root_url: None,
            allowed_origins: AllowedOrigins::default(),
            localhost_is_admin: true,
            anonymous_access: AnonymousAccess::default(),
            names: Vec::new(),
            user_tokens: true,
            user_token_issuer: true,
            dataplane_token_issuer: true,
            zone_token_issuer: true,
            user_token_public_keys: Vec::new(),
            user_token_secrets: true,
            service_names: ("mesh".to_owned(), 80),
            access: Arc::new(StaticAccess::default()),
            rbac: None,
            oidc: None,
            disable_origin_label_validation: false,
            unsafe_delete: false,
            create_mesh_routing_resources: false,
            complete_dataplanes: true,
            max_body: 8 * 1024 * 1024,
            read_timeout: Duration::from_secs(10),
            waiters: 1024,
            watch_heartbeat: Duration::from_secs(15),
            index: Index {
                hostname: String::new(),
                product: "Kuma".into(),
                version: "2.14.3".into(),
                instance_id: String::new(),
                based_on_kuma: String::new(),
            },
            gui: Gui::default(),
            config: Arc::new(Value::Object(serde_json::Map::new())),
        }
    }
}

impl ApiOptions {
    /// The part that counts for writes.
    pub fn admission(&self) -> ikada_admission::Settings {
        ikada_admission::Settings {
            mode: self.mode,
            zone: self.zone.clone(),
            unsafe_delete: self.unsafe_delete,
            create_mesh_routing_resources: self.create_mesh_routing_resources,
            disable_origin_validation: self.disable_origin_label_validation,
            complete_dataplanes: self.complete_dataplanes,
        }
    }
}

/// Why a configuration cannot be shown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InspectError {
    /// The dataplane does not exist or never connected.
    #[error("not found")]
    NotFound,
    /// It cannot be generated; the text is for people.
    #[error("{0}")]
    Failed(String),
}

/// Produces what `GET …/_config` shows. `cp` implements it.
#[async_trait]
pub trait ConfigInspector: Send + Sync + 'static {
    /// The settings with which this node generates configuration.
    fn settings(&self) -> Arc<ikada_explain::Settings> {
        Arc::default()
    }
    /// What the latest changes woke and how long that took, of the proxies of this node; `None` when nothing watches that.
    fn propagation(&self, last: Option<usize>) -> Option<PropagationReport> {
        let _ = last;
        None
    }
    /// `{"xds": {<type URL>: {<resource name>: {…}}}, "diff": [JSON Patch]}` of a dataplane, secrets replaced by dummies; `diff` only when
    /// asked for, from the running configuration to the returned one. `shadow` also applies policies labelled `kuma.io/effect: shadow`.
    async fn config(&self, mesh: &str, name: &str, shadow: bool, include_diff: bool) -> Result<Value, InspectError>;
}

/// What of Envoy's admin interface is passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EnvoyPage {
    /// `xds`
    ConfigDump,
    /// `stats`
    Stats,
    /// `clusters`
    Clusters,
}

/// What an Envoy is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EnvoyQuestion {
    /// Which page.
    pub page: EnvoyPage,
    /// As JSON, else as text.
    pub json: bool,
    /// A dump with the endpoints of clusters.
    pub endpoints: bool,
    /// Only statistics that were ever written.
    pub used_only: bool,
    /// Only the statistics that `ikada_traffic::ProxyStats` reads. A Kuma zone or an older Ikada zone ignores this, and sends all.
    pub traffic_only: bool,
}

impl EnvoyQuestion {
    /// Asks for the statistics that say which services a proxy calls.
    pub const TRAFFIC: EnvoyQuestion = EnvoyQuestion { page: EnvoyPage::Stats, json: false, endpoints: false, used_only: true, traffic_only: true };
}

/// Reaches the admin interface of Envoys. `cp` implements it.
#[async_trait]
pub trait Envoys: Send + Sync + 'static {
    /// The page of a Dataplane, ZoneIngress or ZoneEgress, without secrets. The error is for people.
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, String>;
}

/// Lets the writes of one resource that reach this node through one after another. Each is built from what the one before it left; side by
/// side all but one would be refused, and each refusal is an entry of the log.
pub(crate) struct Turns(Vec<Mutex<()>>);

impl Turns {
    /// Resources that share a slot wait for each other too, which is rare with so many.
    const SLOTS: usize = 4096;
    /// Longest wait; then the write takes its chance. A store that hangs must not make a queue.
    const PATIENCE: Duration = Duration::from_secs(5);

    fn new() -> Self {
        Turns((0..Self::SLOTS).map(|_| Mutex::new(())).collect())
    }
    /// Waits for the turn, which lasts until the guard is dropped.
    pub(crate) async fn of(&self, key: &Key) -> Option<MutexGuard<'_, ()>> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        let slot = self.0.get(usize::try_from(hash % Self::SLOTS as u64).ok()?)?;
        match slot.try_lock() {
            Ok(turn) => Some(turn),
            Err(_) => tokio::time::timeout(Self::PATIENCE, slot.lock()).await.ok(),
        }
    }
}

/// Everything a request needs. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    /// The store.
    pub replicator: Arc<dyn Replicator>,
    /// `_config`.
    pub inspector: Arc<dyn ConfigInspector>,
    /// Settings.
    pub options: Arc<ApiOptions>,
    /// `/cluster…`; without it those paths answer 501.
    pub cluster: Option<Arc<dyn ClusterAdmin>>,
    /// `…/xds`, `…/stats`, `…/clusters`; without it those paths answer 501.
    pub envoys: Option<Arc<dyn Envoys>>,
    /// `/zone/probe`; without it that path answers 501.
    pub prober: Option<Arc<dyn GlobalProber>>,
    /// Makes enrollment tokens.
    pub enroller: Option<Arc<dyn crate::Enroller>>,
    /// `/_check`; without it that path answers 501.
    pub checker: Option<Arc<dyn crate::Checker>>,
    /// `/_rollout`; without it that path answers 501.
    pub rollouts: Option<Arc<dyn crate::RolloutSource>>,
    /// The audit log, if it has backends.
    pub audit: Option<Arc<Audit>>,
    /// How a preview derives services and virtual IPs.
    pub settle: ikada_explain::Settle,
    /// Shared by everything of the process that takes bodies.
    pub load: Load,
    pub(crate) turns: Arc<Turns>,
    pub(crate) maps: Arc<crate::service_map::ServiceMaps>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) stop: CancellationToken,
}

impl ApiState {
    /// A state. Follows the store from now on, so it needs a tokio runtime.
    pub fn new(replicator: Arc<dyn Replicator>, inspector: Arc<dyn ConfigInspector>, options: ApiOptions) -> Self {
        let feed = Feed::start(replicator.clone(), options.waiters);
        let (turns, stop) = (Arc::new(Turns::new()), CancellationToken::new());
        ApiState {
            replicator,
            inspector,
            options: Arc::new(options),
            cluster: None,
            envoys: None,
            prober: None,
            settle: ikada_explain::Explainer::default().settle,
            enroller: None,
            audit: None,
            checker: None,
            rollouts: None,
            load: Load::default(),
            turns,
            maps: Arc::default(),
            feed,
            stop,
        }
    }
    /// For one request: a zone joins and leaves its global while it runs.
    pub(crate) fn in_current_mode(mut self: Arc<Self>) -> Arc<Self> {
        let mode = ikada_zone_state::zones::mode(self.options.mode, &self.replicator.world());
        if mode != self.options.mode {
            Arc::make_mut(&mut Arc::make_mut(&mut self).options).mode = mode;
        }
        self
    }
    /// With a budget for bodies that others share.
    #[must_use]
    pub fn with_load(self, load: Load) -> Self {
        ApiState { load, ..self }
    }
    /// Requests that wait for changes end, with what they would answer then, when this is cancelled.
    #[must_use]
    pub fn until(self, stop: CancellationToken) -> Self {
        ApiState { stop, ..self }
    }
    /// How many requests wait for changes right now.
    pub fn waiting(&self) -> usize {
        self.feed.waiting()
    }
    /// With a way to Envoys.
    #[must_use]
    pub fn with_envoys(self, envoys: Arc<dyn Envoys>) -> Self {
        ApiState { envoys: Some(envoys), ..self }
    }
    /// With the endpoints of the cluster.
    #[must_use]
    pub fn with_cluster(self, cluster: Arc<dyn ClusterAdmin>) -> Self {
        ApiState { cluster: Some(cluster), ..self }
    }
}
