//! The MeshTrafficPermissions that allow exactly the calls which the proxies have seen.

use crate::batch::{BatchRequest, ResourceId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A step on the way from a mesh that allows every call to one that allows only the observed calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PermissionStep {
    /// Stores the proposed permissions as shadow policies, which no proxy gets. Repeating it adds
    /// the calls that were seen since.
    #[default]
    Shadow,
    /// Puts the stored permissions in force, and removes what allows every client.
    Enforce,
    /// Undoes the write that removed what allowed every client.
    Rollback,
}

/// How far a mesh has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PermissionStage {
    /// No proposed permission is stored.
    #[default]
    NotStarted,
    /// Proposed permissions are stored, but some are shadow policies, or a permission still allows
    /// every client.
    Shadow,
    /// The proposed permissions are in force.
    Enforced,
}

/// What becomes of an observed call.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum CallStatus {
    /// It is allowed now, and enforcing the stored permissions would deny all or some of its
    /// requests. Before any are stored, the proposed ones are taken.
    WouldBeDenied,
    /// The control plane cannot tell.
    Unknown,
    /// It is denied now, and is therefore not proposed.
    Denied,
    /// It is allowed now, and stays so.
    Allowed,
}

/// The calls from one service to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ObservedCall {
    /// The name of the calling service.
    pub client: String,
    /// The SPIFFE ID by which a permission names it.
    pub identity: String,
    /// One of its Dataplanes.
    pub client_proxy: String,
    /// The name of the called service.
    pub service: String,
    /// The ports of its instances that were called. An external service has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u32>,
    /// The requests, or for TCP the connections, since the client's Envoys started.
    pub count: u64,
    /// What becomes of it.
    pub status: CallStatus,
    /// Whether the shadow step writes a permission for it. It does so only where a permission
    /// allows every client now. If a call would be denied and this is false, it needs a permission
    /// that you write yourself.
    pub proposed: bool,
}

/// For how long one proxy has counted its calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ObservedProxy {
    /// The name of the Dataplane.
    pub name: String,
    /// Its service.
    pub service: String,
    /// Its zone.
    pub zone: String,
    /// The seconds for which its counters are known to be complete: since its Envoy started, or
    /// since it may last have dropped some. It is absent if the proxy was not observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_seconds: Option<u64>,
    /// Its Envoy has removed a cluster or had a hot restart, which can drop counters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped_counters: bool,
    /// Why it was not observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The observed calls of a mesh, and the write for one step. Nothing was written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PermissionPlan {
    /// How far the mesh has come.
    pub stage: PermissionStage,
    /// Proposed permissions are stored, and none is a shadow policy. Unlike `stage`, it does not
    /// depend on `keep`: those in `replaced` still allow every client.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_force: bool,
    /// In the shadow stage, the seconds since a proposed permission was last changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow_seconds: Option<u64>,
    /// The observed calls, with those that would be denied first. It is empty for a rollback, which
    /// reads no proxy.
    pub calls: Vec<ObservedCall>,
    /// Every proxy of the mesh, with those that were not observed first, and then the youngest.
    pub proxies: Vec<ObservedProxy>,
    /// The permissions that allow every client. Enforcing deletes them, or removes that part of
    /// them.
    pub replaced: Vec<ResourceId>,
    /// The other permissions. They stay, with whatever they allow and deny.
    pub kept: Vec<ResourceId>,
    /// Why enforcing may deny a legitimate call, as sentences. Unless it is empty, the step
    /// `enforce` needs `acceptRisks`.
    pub risks: Vec<String>,
    /// What else to know, as sentences.
    pub notes: Vec<String>,
    /// The write for `POST /_batch`. Its preconditions fail if one of its permissions has changed
    /// since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchRequest>,
    /// Why there is no `batch`, as a sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// The write that allows one client to call one service. Nothing was written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CallPermission {
    /// The write for `POST /_batch`. It was checked to allow the call, and has the form that leaves
    /// other clients as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchRequest>,
    /// Why there is no `batch`, as a sentence. For example, another permission denies the client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}
