//! What a change would do, and what happens to a call.

use crate::{
    adoption::PlainTextCall,
    batch::{BatchItem, BatchRequest, ResourceId, RollbackRequest},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A change to preview. Exactly one of `batch` and `rollback` is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[serde(bound(deserialize = "R: Default + Deserialize<'de>"))]
#[schemars(bound = "R: Default + JsonSchema + Serialize")]
pub struct PreviewRequest<R = Value> {
    /// Writes and deletions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchRequest<R>>,
    /// A rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RollbackRequest>,
    /// Limits the impact to the proxies whose names contain this text.
    pub proxy: String,
    /// Compares only the resources, and leaves the impact empty.
    pub skip_impact: bool,
    /// Finds only the proxies that drain a listener and the callers in plain text, and stops after
    /// a second.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drains_only: bool,
}

/// What a change would do. Nothing was written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Preview {
    /// The resources of the change.
    pub resources: Vec<PreviewedResource>,
    /// What else changes with them, such as the contents of a deleted mesh. Deletions come first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<BatchItem>,
    /// The number of further companions: those that the caller may not read, and those beyond
    /// 10,000.
    #[serde(default, skip_serializing_if = "crate::batch::is_zero")]
    pub unlisted_companions: usize,
    /// Stands for these changes. A write with it as the parameter `previewId` makes exactly them,
    /// or none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview_id: Option<String>,
    /// The effect on proxies and permissions.
    pub impact: Impact,
}

/// One resource before and after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PreviewedResource {
    /// The resource and what happens to it.
    #[serde(flatten)]
    pub item: BatchItem,
    /// Its stored labels and spec. They are absent for secrets, for unchanged resources, and if the
    /// caller may not read them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// Its labels and spec after the change, under the same conditions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
}

/// The effect of a change on proxies and permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Impact {
    /// The number of proxies that the answer covers.
    pub checked: usize,
    /// The number of proxies whose configuration was generated: one of each group of equal proxies
    /// that the change can affect.
    pub evaluated: usize,
    /// The proxies whose configuration changes.
    pub proxies: Vec<AffectedProxy>,
    /// The distinct changes to Envoy resources. Proxies refer to them by their index.
    pub changes: Vec<EnvoyChange>,
    /// The calls whose permission changes.
    pub permissions: Vec<PermissionChange>,
    /// Whether any permission changes.
    pub permissions_outcome: PermissionsOutcome,
    /// Why it is unknown whether other permissions change too. The answer is complete if this is
    /// empty.
    pub incomplete: Vec<String>,
    /// The calls that would fail on their way. It is absent if they were not looked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<crate::unreachable::UnreachableCalls>,
    /// Up to 1,000 observed callers in plain text that are treated differently, in the order of
    /// their effects. Those that are locked out are also among the unreachable calls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plain_text: Vec<PlainTextChange>,
    /// The number of further ones.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omitted_plain_text: usize,
}

/// An observed caller in plain text that a change treats differently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlainTextChange {
    /// The mesh.
    pub mesh: String,
    /// What the change does to it.
    pub effect: PlainTextEffect,
    /// The caller, with its outcome after the change.
    pub call: PlainTextCall,
}

/// What a change does to a caller in plain text. The most urgent comes first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum PlainTextEffect {
    /// Its next connection is rejected, and it still calls.
    LockedOut,
    /// It would be rejected too, but its machine has a workload, and it has been silent for long.
    ProbablyJoined,
    /// A permission allows its address, and none did before.
    Allowed,
}

impl Impact {
    /// Derives `permissions_outcome` from the other fields.
    #[must_use]
    pub fn concluded(self) -> Impact {
        let permissions_outcome = match (self.incomplete.is_empty(), self.permissions.is_empty()) {
            (false, _) => PermissionsOutcome::Unknown,
            (true, true) => PermissionsOutcome::Unchanged,
            (true, false) => PermissionsOutcome::Changed,
        };
        Impact {
            permissions_outcome,
            ..self
        }
    }
}

/// What a change does to the permissions as a whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PermissionsOutcome {
    /// No call is decided differently.
    Unchanged,
    /// The calls in `permissions` are decided differently.
    Changed,
    /// Other calls than those may be decided differently too, or the impact was skipped.
    #[default]
    Unknown,
}

/// A proxy whose configuration changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AffectedProxy {
    /// The proxy, by its name in its zone.
    #[serde(flatten)]
    pub id: ResourceId,
    /// Its zone.
    pub zone: String,
    /// The indexes of its changes.
    pub changes: Vec<usize>,
    /// Why its configuration could no longer be generated. It would keep the one that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The equal proxy whose configuration was generated in its place. The changes have that
    /// proxy's name and address. Among many proxies, only the changed parts need to be equal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_as: Option<String>,
    /// Why the change closes connections of this proxy after the drain time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drains: Vec<Drain>,
}

/// The listeners of a proxy that a change drains for one reason.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Drain {
    /// The reason, for people.
    pub reason: String,
    /// The name of the first listener.
    pub listener: String,
    /// The number of further listeners.
    pub others: usize,
}

/// What happens to an Envoy resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum EnvoyOutcome {
    /// It is new.
    Added,
    /// Its content changes.
    Changed,
    /// It is removed.
    Removed,
}

/// A change to one Envoy resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EnvoyChange {
    /// Envoy's type, such as `Listener` or `Cluster`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the resource.
    pub name: String,
    /// What happens to it.
    pub outcome: EnvoyOutcome,
    /// The changed fields. They are absent for secrets, if the caller may not view configuration
    /// dumps, and beyond the size limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fields: Option<Vec<FieldChange>>,
    /// What the resource does differently, apart from permissions. It is present if the change
    /// deletes a legacy policy, unless there are too many routes to compare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Vec<TrafficChange>>,
    /// The number of further services that this one stands for, in an answer that is too large to
    /// list them. They have the same protocols, and the same confs of the changed policies. If that
    /// is still too large, only some proxies list each conf, and for the others the services merely
    /// change in the same types of resources.
    #[serde(rename = "similarServices", default, skip_serializing_if = "is_zero")]
    pub similar_services: usize,
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

/// A setting that traffic meets, and that differs between two versions of an Envoy resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TrafficChange {
    /// The service of the listener or cluster, if it has one.
    pub service: String,
    /// One of the affected requests. It is empty if all traffic is affected, and if the caller may
    /// not view configuration dumps.
    pub request: String,
    /// A JSON Pointer to the setting, within the resource or within the route that the request
    /// takes.
    pub path: String,
    /// Its old value. It is absent for Envoy's default, and if the caller may not view
    /// configuration dumps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// Its new value, under the same conditions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
    /// It concerns only logs, traces, the closing of idle connections, or the normalization of
    /// paths.
    pub minor: bool,
}

/// A changed field of an Envoy resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FieldChange {
    /// A JSON Pointer to the field.
    pub path: String,
    /// Its old value, if it had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// Its new value, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
}

/// Whether a call gets through.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// It is allowed.
    Allowed,
    /// It is denied.
    Denied,
    /// It depends on the request, or on which instance receives it.
    Depends,
    /// It fails on its way, or a proxy answers it instead of the service.
    Unreachable,
    /// The control plane cannot tell, for example because another zone decides or a patch changes
    /// the call's listener.
    Unknown,
}

/// A client and a service between which the permission changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PermissionChange {
    /// The mesh.
    pub mesh: String,
    /// The service of the client.
    pub client: String,
    /// The service that is called.
    pub service: String,
    /// The verdict now.
    pub before: Verdict,
    /// The verdict after the change.
    pub after: Verdict,
    /// One of the affected client proxies. It is empty for a client that has no Dataplane here.
    pub client_proxy: String,
    /// One of the affected inbounds of the service, as `proxy:port`.
    pub inbound: String,
    /// If a verdict depends on the request, one request that is decided differently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub example: Option<ChangedRequest>,
    /// The inbound also accepts calls without mTLS, before or after the change. No permission
    /// applies to those, and clients send them until all instances have certificates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub permissive: bool,
}

/// A request whose permission changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangedRequest {
    /// Its method.
    pub method: String,
    /// Its path.
    pub path: String,
    /// Whether it is allowed after the change.
    pub allowed: bool,
}

/// What happens when a client calls a service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
// The schema of this name is that of `AboutZones<Why>`.
#[schemars(inline)]
pub struct Why {
    /// The proxy that was taken as the client, or the client's address.
    pub client: String,
    /// The client is an address, and calls in plain text without a sidecar.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain_text: bool,
    /// Its zone.
    pub zone: String,
    /// The names in its certificate. They are empty without mTLS.
    pub identities: Vec<String>,
    /// One entry for each port or destination of that name. A gateway has one for each listener and
    /// host that leads there.
    pub calls: Vec<CallPath>,
    /// What the service's sidecars have seen in plain text from the client's machine, as sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The path of a call to one destination.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CallPath {
    /// The destination.
    pub destination: String,
    /// Whether the call gets through.
    pub verdict: Verdict,
    /// The reason, as a sentence.
    pub reason: String,
    /// The address of the client's listener. It is absent if the client has no outbound for the
    /// destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<String>,
    /// The request that was followed, such as `GET shop.example/cart`. It is present if a gateway's
    /// or another service's route leads to the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The route that the call takes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<CallRoute>,
    /// The policies that configure the client's side of the call, weakest first within each type.
    pub policies: Vec<ResourceId>,
    /// The clusters that the route leads to.
    pub backends: Vec<CallBackend>,
    /// Each way in which the call can end, with the proxies that decide so.
    pub permissions: Vec<PermissionDecision>,
}

/// A route in the client's Envoy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CallRoute {
    /// Envoy's `match` of the route. It is absent for TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matches: Option<Value>,
    /// The policy that defines the route. It is absent for the default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<ResourceId>,
    /// The timeout of a request, where `0s` means none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// The policy that sets that timeout. It is absent if a default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_policy: Option<ResourceId>,
    /// The idle timeout of the stream or connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<String>,
    /// The number of retries of a request or connection.
    pub retries: u64,
    /// The policy that sets that number. It is absent if a default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_policy: Option<ResourceId>,
    /// The conditions and statuses that cause a retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_on: Option<String>,
    /// The timeout of one attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_try_timeout: Option<String>,
    /// Envoy's redirect or direct response, if the client's proxy answers the request itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response: Option<Value>,
}

/// A cluster that a route leads to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CallBackend {
    /// The name of the cluster.
    pub cluster: String,
    /// The name under which Envoy counts the calls by address to all instances of its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statistics: Option<String>,
    /// Its weight among the route's clusters.
    pub weight: u64,
    /// The timeout of a connection attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<String>,
    /// The number of its endpoints.
    pub total_endpoints: usize,
    /// Its first 100 endpoints.
    pub endpoints: Vec<CallEndpoint>,
}

/// An endpoint of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CallEndpoint {
    /// The address and port.
    pub address: String,
    /// The zone in which the call ends, if it is known.
    pub zone: String,
    /// Envoy uses the healthy endpoints with the lowest number.
    pub priority: u64,
    /// The proxy at that address: a Dataplane, ZoneIngress or ZoneEgress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ResourceId>,
}

/// What some proxies of a service decide about a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PermissionDecision {
    /// The decision.
    pub verdict: Verdict,
    /// The policy that decides. It is absent if none applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<ResourceId>,
    /// The reason, as a sentence.
    pub reason: String,
    /// If no permission allows the client, up to ten MeshTrafficPermissions that select the
    /// inbound, the most specific first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<ResourceId>,
    /// The first 100 proxies that decide so.
    pub proxies: Vec<String>,
    /// The call takes this way only after a failover, when the preferred endpoints are lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// What becomes of the request.
    #[serde(flatten)]
    pub end: CallEnd,
}

/// What becomes of an HTTP request. A call that only TCP proxies handle has none of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CallEnd {
    /// The status with which a proxy answers instead of the application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The target of the redirect, if that answer is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// The path and query that the application receives, after normalization and rewrites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The host that the application receives, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The request timeout of the server's proxy, if it has one. It applies beside that of the
    /// client's route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
}
