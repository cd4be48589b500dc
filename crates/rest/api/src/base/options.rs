//! The settings of the API.

use crate::base::auth::{Access, AnonymousAccess, StaticAccess};
use ikada_access::{lifetimes::Lifetimes, login::Provider, rbac::Rbac};
use ikada_config_types::api::{AllowedOrigins, Gui};
use ikada_model::Mode;
use serde_json::Value;
use std::{sync::Arc, time::Duration};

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
    /// `apiServer.rootUrl`: where clients reach the API through a reverse proxy. It does not end
    /// with `/`.
    pub root_url: Option<String>,
    /// `apiServer.corsAllowedDomains`.
    pub allowed_origins: AllowedOrigins,
    /// `apiServer.authn.localhostIsAdmin`.
    pub localhost_is_admin: bool,
    /// `apiServer.authn.anonymousAccess`.
    pub anonymous_access: AnonymousAccess,
    /// Names of this server beside `localhost` and IP addresses: those of its certificate. Pages in
    /// browsers may write under them.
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
    /// `dnsServer.domain` and `dnsServer.serviceVipPort`: where a service that is known by its tag
    /// answers.
    pub service_names: (String, u32),
    /// Who may do what.
    pub access: Arc<dyn Access>,
    /// With `access.type: rbac`, roles decide instead of `access`.
    pub rbac: Option<Rbac>,
    /// `access.tokens`.
    pub token_lifetimes: Lifetimes,
    /// The OIDC provider.
    pub oidc: Option<Arc<Provider>>,
    /// `multizone.zone.disableOriginLabelValidation`; honoured on global too.
    pub disable_origin_label_validation: bool,
    /// `store.unsafeDelete`.
    pub unsafe_delete: bool,
    /// `defaults.createMeshRoutingResources`.
    pub create_mesh_routing_resources: bool,
    /// `defaults.meshLabels`.
    pub mesh_labels: ikada_model::Labels,
    /// Complete dataplanes that are written: the zone tag, `NotReady` of probed inbounds. Without,
    /// they are stored as written.
    pub complete_dataplanes: bool,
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
    /// Shown by `GET /config`: the whole effective configuration in Kuma's structure, without
    /// secrets.
    pub config: Arc<Value>,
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
            token_lifetimes: Lifetimes::default(),
            oidc: None,
            disable_origin_label_validation: false,
            unsafe_delete: false,
            create_mesh_routing_resources: false,
            mesh_labels: ikada_model::Labels::new(),
            complete_dataplanes: true,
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
            mesh_labels: self.mesh_labels.clone(),
            disable_origin_validation: self.disable_origin_label_validation,
            complete_dataplanes: self.complete_dataplanes,
        }
    }
}
