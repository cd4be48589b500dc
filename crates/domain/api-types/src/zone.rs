//! The bodies below `/zone`.

use ikada_model::Labels;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Whether a zone syncs with a global.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ZoneState {
    /// It has no global.
    #[default]
    Standalone,
    /// It has a global in its configuration and meshes of its own, so it does not sync until it
    /// joins.
    Waiting,
    /// It syncs with a global.
    Member,
    /// It has left its global, whatever its configuration says.
    Left,
}

fn zone_insight(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": ["object", "null"], "properties": {"sync": {"$ref": "#/components/schemas/ZoneSync"}}})
}

/// The link between this zone and its global.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneLink {
    /// The `clusterId` of the global, from the first sync after a join.
    pub global_cluster_id: Option<String>,
    /// The name of the zone.
    pub name: String,
    /// Whether it syncs.
    pub state: ZoneState,
    /// The fields of a ZoneInsight, as the zone sees its own connection.
    #[schemars(schema_with = "zone_insight")]
    pub zone_insight: Value,
}

/// The resources of a zone that joining a global can affect.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneExport {
    /// A hash of the resources, which the join must name.
    pub digest: String,
    /// The resources.
    pub items: Vec<Value>,
    /// Those with inline keys once more, with stand-ins for the keys, as a global shows them
    /// that hides its keys.
    pub without_keys: Vec<Value>,
}

/// How a zone reaches its global. Each part counts where the configuration says nothing about it.
// The zone also stores it in this form.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct GlobalAccess {
    /// `grpcs://host:port` of its nodes.
    pub addresses: Vec<String>,
    /// The CA of their certificates, as PEM.
    pub ca_pem: String,
    /// A zone token with the scope `cp`.
    pub token: String,
    /// Accepts any certificate.
    pub skip_verify: bool,
}

/// The global that a zone is to join.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JoinRequest {
    /// The `digest` of the export that was compared with the global. The join fails if the zone has
    /// changed since.
    pub digest: String,
    /// The `clusterId` of that global. The zone takes nothing from another one.
    pub global_cluster_id: String,
    /// How to reach it.
    #[serde(default)]
    pub global: GlobalAccess,
    /// The mesh and name of each Secret that the global's replaces. An empty mesh stands for a
    /// GlobalSecret.
    #[serde(default)]
    pub replace_secrets: Vec<(String, String)>,
}

/// The global whose connection a zone is to test.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ProbeRequest {
    /// How to reach it.
    #[serde(default)]
    pub global: GlobalAccess,
    /// Allows a call that makes the Zone appear, on a global that has no other way to check a
    /// token.
    #[serde(default)]
    pub may_register: bool,
}

/// The results of a connection test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProbeResults {
    /// One result for each address.
    pub items: Vec<ProbeResult>,
}

/// The result of testing one address of a global from a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ProbeResult {
    /// The address that was dialled.
    pub address: String,
    /// Why the zone cannot sync through it.
    pub error: Option<String>,
    /// The global has accepted the zone's token, or requires none.
    pub token_checked: bool,
    /// The global's `kuma-cluster-id`. Kuma does not send it.
    pub global_cluster_id: Option<String>,
}

/// Tells `null` from an absent field.
fn even_null<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(from).map(Some)
}

/// An operator's decision to accept what zone sync holds back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfirmRequest {
    /// The name of the zone. A global needs it.
    pub zone: Option<String>,
    /// `sync.held` of the ZoneInsight as the operator has seen it, or `null` if there was none. The
    /// request fails if it has changed.
    #[serde(
        deserialize_with = "even_null",
        skip_serializing_if = "Option::is_none"
    )]
    pub held: Option<Value>,
    /// The operator has seen `sync.withheld`, and agrees that every Kuma deletes what is missing
    /// here.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub release: bool,
    /// Lists what the confirmation would delete or replace, and changes nothing.
    #[serde(rename = "dryRun", skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The meshes, keys and policies of a global, as one control plane has them.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SyncedResources {
    /// The `clusterId` of the global.
    pub global_cluster_id: String,
    /// Whether the control plane that answers is the global.
    pub is_global: bool,
    /// The resources.
    pub items: Vec<SyncedResource>,
}

/// A resource of a global, in the form in which both sides can be compared.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct SyncedResource {
    /// Its kind.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its mesh, which is empty for kinds outside of meshes.
    pub mesh: String,
    /// Its name on the global.
    pub name: String,
    /// Its name in the zones.
    pub name_in_zones: String,
    /// The zone has a secret of its own under this name, and so no copy of the global's. The other
    /// fields are then left out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub own: bool,
    /// Its version on the control plane that answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Its labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// Its spec.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub spec: Value,
    /// Its spec without keys, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub without_keys: Option<Value>,
}

/// A zone's copies, to be written on its global.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RestoreRequest {
    /// The `clusterId` of the global that the zone has its copies from.
    pub global_cluster_id: String,
    /// The writes, in their order.
    pub changes: Vec<RestoreChange>,
}

/// One resource to write on the global, or to delete.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreChange {
    /// Its kind.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its mesh.
    #[serde(default)]
    pub mesh: String,
    /// Its name.
    pub name: String,
    /// The version of the global's resource when it was compared, if there was one. The request
    /// fails if it is outdated.
    pub version: Option<u64>,
    /// Its labels.
    #[serde(default)]
    pub labels: Labels,
    /// Its spec. Without one, the resource is deleted.
    pub spec: Option<Value>,
}

/// An answer with the zones for which it may be wrong.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "{T}")]
pub struct AboutZones<T> {
    /// The answer.
    #[serde(flatten)]
    pub answer: T,
    /// On a global, the zones whose state is old, incomplete or missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale_zones: Vec<StaleZone>,
}

/// A zone that may have other resources or proxies than its global knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StaleZone {
    /// Its name.
    pub zone: String,
    /// The kind of the reason.
    pub cause: StaleCause,
    /// The reason, as a sentence that names the zone.
    pub message: String,
}

/// Why a global does not have the current state of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum StaleCause {
    /// The zone has never connected.
    NeverConnected,
    /// It is not connected.
    Offline,
    /// It is connected, but changes are late, held or rejected.
    OutOfSync,
    /// It has policies with the label `kuma.io/kds-sync: disabled`.
    LocalPolicies,
}
