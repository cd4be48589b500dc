//! The services of a mesh, and the calls between them.

use crate::{
    adoption::PlainTextCall,
    batch::ResourceId,
    explain::Verdict,
    health::HealthStatus,
    incident::IncidentCause,
    top::{Rates, ServiceRef},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The services of a mesh, and the calls between them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceMap {
    /// When the map was computed, in milliseconds since the Unix epoch.
    pub time: i64,
    /// Whether the map has rates.
    pub statistics: MapStatistics,
    /// The services.
    pub nodes: Vec<MapNode>,
    /// The calls.
    pub edges: Vec<MapEdge>,
    /// The number of edges of the mesh beyond the limit of 25,000. Declared edges are left out
    /// first, then the least busy.
    pub omitted_edges: usize,
    /// How many proxies of each zone the rates come from.
    pub zones: Vec<ZoneCoverage>,
    /// The ingresses and egresses of each zone, and those that an edge needs and that are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zone_proxies: Vec<MapZoneProxies>,
}

/// What a zone proxy does.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum ZoneProxyRole {
    /// It takes the calls that leave its zone.
    Egress,
    /// It takes the calls from other zones.
    Ingress,
}

/// The ingresses or the egresses of one zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MapZoneProxies {
    /// Identifies them in an edge's `via`.
    pub id: String,
    /// What they do.
    pub role: ZoneProxyRole,
    /// Their zone.
    pub zone: String,
    /// Their number. It is 0 if they are missing.
    pub total: usize,
    /// Those that the caller may read.
    pub proxies: Vec<MapProxy>,
}

/// One proxy on the map.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MapProxy {
    /// Its resource.
    pub resource: ResourceId,
    /// Its name in its zone.
    pub name: String,
    /// The address and port at which its clients reach it, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Whether it is connected to its control plane. A zone does not know that about the ingresses
    /// of other zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub online: Option<bool>,
    /// For an ingress or an egress, the fault that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<IncidentCause>,
    /// What it has passed on for this mesh or service. It is absent if nothing was measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
}

/// Whether a service map has rates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum MapStatistics {
    /// The collection has just begun. A rate needs two readings, so ask again in a few seconds.
    #[default]
    Starting,
    /// The rates are averages over about the last 15 seconds.
    Live,
    /// The caller may not view Envoy's statistics. The map has only declared edges.
    Forbidden,
}

/// What a node of the service map stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NodeKind {
    /// A `kuma.io/service`, a MeshService or a workload, in one zone.
    #[default]
    Service,
    /// A builtin or delegated gateway in one zone.
    Gateway,
    /// A MeshMultiZoneService, or a `kuma.io/service` that runs in several zones.
    MultiZone,
    /// A MeshExternalService or an ExternalService.
    External,
    /// All addresses outside of the mesh that are reached by passthrough.
    Passthrough,
}

/// A service on the map.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MapNode {
    /// Identifies the node within its mesh. It stays the same between answers.
    pub id: String,
    /// The name of the service. For a resource from Kubernetes it ends with the namespace.
    pub name: String,
    /// Its Kubernetes namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// The zone in which it runs. It is empty for multi-zone and external services.
    pub zone: String,
    /// What it stands for.
    pub kind: NodeKind,
    /// Its resource. A service that is known only by its tag has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<ResourceId>,
    /// It runs in another zone, whose proxies and calls only a global knows.
    pub remote: bool,
    /// Its proxies.
    pub proxies: NodeProxies,
    /// The health of its proxies, whatever its calls do. It is absent for external services and for
    /// those whose proxies are not known here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthStatus>,
    /// The cause of the worst incident whose root it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<IncidentCause>,
    /// The root of the worst incident that lists it as affected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affected_by: Option<ServiceRef>,
    /// The name of one of its Dataplanes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// The ids of the nodes to which it passes its calls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// What its proxies passed to the application, which excludes denied calls. For a gateway it is
    /// what the gateway forwarded, and for a node without proxies what its callers sent. It is
    /// absent if nothing was measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
    /// The proxies that were read, with their own rates. Only the service that the question names
    /// has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<MapProxy>,
    /// Up to 10 callers that reach its instances without mTLS, one for each address and port. Those
    /// that are locked out come first. One that has probably joined, or that was only ever
    /// rejected, is left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plain_text: Vec<PlainTextCall>,
    /// The number of further ones.
    #[serde(default, skip_serializing_if = "crate::batch::is_zero")]
    pub omitted_plain_text: usize,
}

/// The proxies of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeProxies {
    /// All of them.
    pub total: usize,
    /// Those that are connected to their control plane.
    pub online: usize,
    /// Those whose statistics were read. If they are fewer than `online`, the rates are scaled up
    /// from them.
    pub read: usize,
}

/// What is known about the calls of an edge.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum EdgeState {
    /// It has traffic now.
    Active,
    /// It has had traffic since the client's Envoy started.
    Idle,
    /// The client lists the service in `networking.outbound`, but no call was seen.
    #[default]
    Declared,
}

/// The calls from one service to another.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MapEdge {
    /// The id of the calling node.
    pub from: String,
    /// The id of the called node.
    pub to: String,
    /// Whether it has traffic.
    pub state: EdgeState,
    /// Whether the client lists the service in `networking.outbound`.
    pub declared: bool,
    /// What the permissions decide. It is absent until they have been evaluated, and for
    /// passthrough.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Verdict>,
    /// The Dataplane to give to `_why` as the client. It is one that is denied, if there is any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// What to give to `_why` as the service, if it is not the name of the called node. For calls
    /// by address it is one of the addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The ids of the egresses and ingresses that the calls can pass, egresses first. Calls to a
    /// multi-zone service have the ingress of each other zone with a member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub via: Vec<String>,
    /// Why its calls fail, if they do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<IncidentCause>,
    /// If calls fail or wait, its row of `_top`. Unlike `traffic`, it has the unanswered calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rates: Option<Rates>,
    /// The traffic as the client's proxies see it. It is absent if nothing was measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
}

/// Rates of traffic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Traffic {
    /// The requests. They are absent for TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpTraffic>,
    /// Connection attempts per second.
    pub connections: f64,
    /// Failed connection attempts per second.
    pub failed_connections: f64,
    /// The connections that are open now.
    pub open_connections: f64,
    /// Bytes per second towards the service.
    pub sent_bytes: f64,
    /// Bytes per second from the service.
    pub received_bytes: f64,
}

/// Rates of HTTP and gRPC requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HttpTraffic {
    /// Requests per second. A retried request counts once, with its final answer.
    pub requests: f64,
    /// Answers per second with a 5xx status, or with a gRPC status that is a fault of the server.
    pub errors: f64,
    /// Answers per second with a 4xx status.
    pub client_errors: f64,
    /// Answers per second with the status 403, which a denied request gets.
    pub forbidden: f64,
    /// The durations of requests. They are absent if none has completed recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency: Option<Latency>,
}

/// Quantiles of the durations of requests, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Latency {
    /// The median.
    pub p50: f64,
    /// The 95th percentile.
    pub p95: f64,
    /// The 99th percentile.
    pub p99: f64,
}

/// How many proxies of a zone the rates come from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZoneCoverage {
    /// The zone.
    pub name: String,
    /// Whether it is connected to the global. The state of a disconnected zone's proxies is the
    /// last that it sent.
    pub connected: bool,
    /// Its proxies in this mesh.
    pub proxies: usize,
    /// Those that are connected to the zone.
    pub online: usize,
    /// Those that were chosen to be read.
    pub sampled: usize,
    /// Those whose statistics are in the map.
    pub read: usize,
    /// Those that could not be read at the last attempt.
    pub failed: usize,
    /// Those that have called so many services that only the most called are in the map.
    pub truncated: usize,
    /// Those whose machines redirect only the mesh's own traffic. Their calls to the outside are
    /// not counted, unless a policy restricts or changes them.
    #[serde(default, skip_serializing_if = "crate::batch::is_zero")]
    pub mesh_scope: usize,
    /// Why one of the proxies could not be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
