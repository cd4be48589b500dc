//! What the API needs from the rest of its process. `cp` implements these traits.

use async_trait::async_trait;
use ikada_api_types::{
    batch::Rollout,
    ca::Awaited,
    check::CheckReport,
    cluster_status::ClusterError,
    enrollment::{Enrollment, EnrollmentRequest},
    propagation::PropagationReport,
    storage::NodeStorage,
    zone::{GlobalAccess, ProbeResult},
};
use ikada_ca::rotation::NodeProgress;
use ikada_health::{Survey, Visibility};
use ikada_model::{ProxyId, Resource};
use ikada_pki::token::{DataplaneClaims, ZoneClaims};
use ikada_traffic::send::{Observation, Order};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::{sync::Arc, time::Duration};

pub use ikada_api_types::inspection::InspectError;

/// Produces what `GET …/_config` shows.
#[async_trait]
pub trait ConfigInspector: Send + Sync + 'static {
    /// The settings with which this node generates configuration.
    fn settings(&self) -> Arc<ikada_explain::Settings> {
        Arc::default()
    }
    /// What the latest changes woke and how long that took, of the proxies of this node; `None`
    /// when nothing watches that.
    fn propagation(&self, last: Option<usize>) -> Option<PropagationReport> {
        let _ = last;
        None
    }
    /// `{"xds": {<type URL>: {<resource name>: {…}}}, "diff": [JSON
    /// Patch]}` of a dataplane, secrets replaced by dummies; `diff` only when asked for, from the
    /// running configuration to the returned one. `shadow` also applies policies labelled
    /// `kuma.io/effect: shadow`.
    async fn config(
        &self,
        mesh: &str,
        name: &str,
        shadow: bool,
        include_diff: bool,
    ) -> Result<Value, InspectError>;
    /// What a Pod's proxy with this node metadata would get if it connected.
    async fn trial_config(
        &self,
        _id: ProxyId,
        _metadata: Value,
    ) -> Result<TrialConfig, InspectError> {
        Err(InspectError::NotFound)
    }
}

/// What a proxy would get if it connected.
#[derive(Serialize, JsonSchema)]
pub struct TrialConfig {
    /// The Envoy resources, by type URL and name. They have the real CAs, and no private key.
    pub xds: serde_json::Map<String, Value>,
    /// The certificates that it would be issued.
    pub certificates: Vec<TrialCertificate>,
}

/// A certificate that a proxy would be issued.
#[derive(Serialize, JsonSchema)]
pub struct TrialCertificate {
    /// The mesh in which it identifies the proxy.
    pub mesh: String,
    /// Its URI names.
    pub uris: Vec<String>,
    /// The certificate of its CA, as PEM. Of an external CA that is the root.
    pub ca: String,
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
    /// Only the statistics that `ikada_traffic::ProxyStats` reads. A Kuma zone ignores this, and
    /// sends all.
    pub traffic_only: bool,
}

impl EnvoyQuestion {
    /// Asks for the statistics that say which services a proxy calls.
    pub const TRAFFIC: EnvoyQuestion = EnvoyQuestion {
        page: EnvoyPage::Stats,
        json: false,
        endpoints: false,
        used_only: true,
        traffic_only: true,
    };
    /// Asks for the counters of each endpoint.
    pub const ENDPOINTS: EnvoyQuestion = EnvoyQuestion {
        page: EnvoyPage::Clusters,
        json: false,
        endpoints: false,
        used_only: false,
        traffic_only: false,
    };
}

/// Why a page of an Envoy is not available. The texts are for users.
#[derive(Debug, thiserror::Error)]
pub enum EnvoyError {
    /// This zone could not read it from the proxy.
    #[error("{0}")]
    Proxy(String),
    /// This global could not reach the proxy's zone, or the zone answered with this error.
    #[error("{0}")]
    Zone(String),
}

/// Reaches the admin interface of Envoys.
#[async_trait]
pub trait Envoys: Send + Sync + 'static {
    /// The page of a Dataplane, ZoneIngress or ZoneEgress, without secrets.
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError>;
    /// The statistics of traffic, and the proxy's report if its zone can get one. Its sidecar also
    /// probes these ingresses.
    async fn read_traffic(
        &self,
        proxy: &Resource,
        _ingresses: &[std::net::SocketAddr],
    ) -> Result<Vec<u8>, EnvoyError> {
        self.ask(proxy, EnvoyQuestion::TRAFFIC).await
    }

    /// Has the sidecar of a Dataplane make one real call.
    async fn send(&self, _proxy: &Resource, _order: &Order) -> Result<Observation, EnvoyError> {
        Err(EnvoyError::Proxy("this node cannot send calls".to_owned()))
    }
}

/// A probe could not start, because a configured file cannot be read or there are too many
/// addresses.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ProbeError(pub String);

/// Dials a global as the zone's KDS client would.
#[async_trait]
pub trait GlobalProber: Send + Sync + 'static {
    /// One result for each address that the zone would use after a join with `offered`.
    async fn probe(
        &self,
        offered: GlobalAccess,
        may_register: bool,
    ) -> Result<Vec<ProbeResult>, ProbeError>;
}

/// Finds what needs an operator's attention.
#[async_trait]
pub trait Checker: Send + Sync + 'static {
    /// Runs all checks. It works without a quorum.
    async fn check(&self) -> CheckReport;
    /// The health of all proxies and services. It is shared between callers, and in a large mesh it
    /// may be a few seconds old.
    async fn survey(&self) -> Option<Arc<Survey>>;
    /// What this node can know about proxies, and which members' processes run.
    async fn visibility(&self) -> Visibility;
    /// The disks and backups of the members that answer.
    async fn storage(&self) -> Vec<NodeStorage>;
}

/// Why a zone gave no report.
#[derive(Debug, thiserror::Error)]
pub enum PropagationError {
    /// This control plane is a zone itself.
    #[error("only a global asks zones")]
    NotGlobal,
    /// The zone is not an Ikada.
    #[error("it runs Kuma, which does not measure propagation")]
    KumaZone,
    /// The zone has no KDS connection.
    #[error("it is offline")]
    Offline,
    /// The request failed, or the zone answered with this error.
    #[error("{0}")]
    Request(String),
}

/// Collects a rollout from all nodes.
#[async_trait]
pub trait RolloutSource: Send + Sync + 'static {
    /// `meshes` are those that the revision changed. If it is empty, any may be.
    async fn rollout(&self, revision: u64, meshes: Vec<String>) -> Rollout;
    /// The same with the field `confirmed`, whose size grows with the meshes.
    async fn rollout_with_confirmed(&self, revision: u64, meshes: Vec<String>) -> Rollout {
        self.rollout(revision, meshes).await
    }
    /// On a global, the propagation report of a zone's leader.
    async fn propagation(
        &self,
        _zone: &str,
        _last: Option<usize>,
    ) -> Result<PropagationReport, PropagationError> {
        Err(PropagationError::NotGlobal)
    }
    /// On a global, the checks that a zone's leader runs on its zone.
    async fn zone_check(&self, _zone: &str) -> Result<CheckReport, PropagationError> {
        Err(PropagationError::NotGlobal)
    }
}

/// What the token inside an enrollment token allows.
#[derive(Clone)]
pub enum Credential {
    /// A sidecar or gateway.
    Dataplane(DataplaneClaims),
    /// An ingress, an egress or a zone.
    Zone(ZoneClaims),
    /// A node.
    Node,
}

/// A request that is valid and allowed.
pub struct ApprovedEnrollment {
    pub request: EnrollmentRequest,
    pub credential: Credential,
    pub valid_for: Duration,
    pub renew_for: Duration,
}

/// Makes enrollment tokens.
#[async_trait]
pub trait Enroller: Send + Sync + 'static {
    async fn enroll(&self, approved: ApprovedEnrollment) -> Result<Enrollment, ClusterError>;
    /// Creates a new key for the tokens of ingresses and egresses, and returns the ids of all keys.
    async fn add_key(&self) -> Result<Vec<String>, ClusterError>;
    /// Deletes all of those keys but the newest, and returns the ids that remain.
    async fn delete_old_keys(&self) -> Result<Vec<String>, ClusterError>;
}

/// What a rotation needs to know besides the stored state.
#[async_trait]
pub trait KeyHolders: Send + Sync + 'static {
    /// Asks every node whether it uses the keys of this revision.
    async fn nodes(&self, revision: u64) -> NodeProgress;
    /// The proxies of one mesh, or of all, whose Dataplane was deleted although they may still run.
    fn deleted_proxies(&self, mesh: Option<&str>) -> Awaited;
}
