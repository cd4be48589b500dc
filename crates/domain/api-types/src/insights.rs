//! What the control plane counts of its meshes and services, and what it knows about the sync with
//! a zone.

use crate::common::Total;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Proxies by their status. As in Kuma, zeros are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyCounts {
    /// Those that are disconnected, or have no ready inbound.
    #[serde(skip_serializing_if = "is_zero")]
    pub offline: u64,
    /// Those that are connected and ready.
    #[serde(skip_serializing_if = "is_zero")]
    pub online: u64,
    /// Those that are connected, and have an inbound that is not ready.
    #[serde(skip_serializing_if = "is_zero")]
    pub partially_degraded: u64,
    /// All of them.
    #[serde(skip_serializing_if = "is_zero")]
    pub total: u64,
}

/// The status of one `kuma.io/service`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceInsight {
    /// Always `ServiceInsight`.
    pub r#type: String,
    /// The mesh of the service.
    pub mesh: String,
    /// The value of `kuma.io/service`.
    pub name: String,
    /// When the mesh was created.
    pub creation_time: String,
    /// When the mesh was last changed.
    pub modification_time: String,
    /// The host name and port at which transparent proxies reach the service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address_port: String,
    /// Its proxies.
    pub dataplanes: ProxyCounts,
    /// The number of its proxies, by the CA that issued their certificate.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub issued_backends: BTreeMap<String, u64>,
    /// `external`, `gateway_builtin` or `gateway_delegated`. It is absent for an internal service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_type: String,
    /// `online`, `partially_degraded`, `offline` or `not_available`. It is absent for a service
    /// without proxies.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    /// The zones in which it runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
}

/// Proxies or services by their status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StatusCounts {
    /// Those that are disconnected, or of which nothing is ready.
    pub offline: u64,
    /// Those that are connected and ready.
    pub online: u64,
    /// Those of which only a part is ready.
    pub partially_degraded: u64,
    /// All of them.
    pub total: u64,
}

/// Zone control planes or zone proxies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OnlineCounts {
    /// Those that are connected.
    pub online: u64,
    /// Those that were ever seen.
    pub total: u64,
}

/// The proxies of all meshes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DataplaneTotals {
    /// The builtin gateways.
    pub gateway_builtin: StatusCounts,
    /// The delegated gateways.
    pub gateway_delegated: StatusCounts,
    /// The sidecars.
    pub standard: StatusCounts,
}

/// The services of all meshes that are known by tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceTotals {
    /// Those of ExternalServices.
    pub external: Total,
    /// Those of builtin gateways.
    pub gateway_builtin: StatusCounts,
    /// Those of delegated gateways.
    pub gateway_delegated: StatusCounts,
    /// Those of sidecars.
    pub internal: StatusCounts,
}

/// The zones and their proxies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZoneTotals {
    /// The zone control planes.
    pub control_planes: OnlineCounts,
    /// The zone egresses.
    pub zone_egresses: OnlineCounts,
    /// The zone ingresses.
    pub zone_ingresses: OnlineCounts,
}

/// What a control plane has in all meshes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GlobalInsight {
    /// When it was counted.
    pub created_at: String,
    /// The proxies.
    pub dataplanes: DataplaneTotals,
    /// The meshes.
    pub meshes: Total,
    /// The policies.
    pub policies: Total,
    /// The resources, by kind.
    pub resources: BTreeMap<String, Total>,
    /// The services.
    pub services: ServiceTotals,
    /// The zones.
    pub zones: ZoneTotals,
}

/// The numbers of resources outside of meshes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GlobalResources {
    /// When they were counted.
    pub creation_time: String,
    /// The resources, by kind.
    pub resources: BTreeMap<String, Total>,
    /// Always `GlobalInsights`.
    pub r#type: String,
}

/// The state of the sync between a zone and its global. Kuma does not have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneSync {
    /// `ikada` or `kuma`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The id of the zone's cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The kinds and fields that the other side has announced. Kuma announces none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub capabilities: Vec<String>,
    /// Present while a connection has not completed its first sync. The zone does not count as
    /// connected then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingSync>,
    /// The number of resources that the other side has not acknowledged.
    #[serde(skip_serializing_if = "is_zero")]
    pub behind: u64,
    /// Since when it has been behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub behind_since: Option<String>,
    /// Up to 20 resources that this side refused, with the reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<String>,
    /// The number of resources that this side refused.
    #[serde(skip_serializing_if = "is_zero")]
    pub refused_count: u64,
    /// Up to 20 resources that the other side refused, with the reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused_by_peer: Vec<String>,
    /// The number of resources that the other side refused.
    #[serde(skip_serializing_if = "is_zero")]
    pub refused_count_by_peer: u64,
    /// Up to 20 resources that were not sent, with the reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub not_sent: Vec<String>,
    /// The number of resources that were not sent.
    #[serde(skip_serializing_if = "is_zero")]
    pub not_sent_count: u64,
    /// The changes that wait for an operator on this side.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<HeldChanges>,
    /// The changes that wait for an operator on the other side.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_by_peer: Option<HeldChanges>,
    /// Why a restored global sends Kuma zones no meshes, keys or policies until an operator
    /// confirms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withheld: Option<String>,
    /// Another cluster has tried to use this zone's name.
    #[serde(rename = "namesake", skip_serializing_if = "Option::is_none")]
    pub name_conflict: Option<String>,
    /// When it last tried.
    #[serde(rename = "namesakeSeen", skip_serializing_if = "Option::is_none")]
    pub name_conflict_seen: Option<String>,
    /// The zone's previous name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_name: Option<String>,
    /// Why the connection failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Since when it has failed for that reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_since: Option<String>,
}

/// The first sync of a connection, until it is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct PendingSync {
    /// The id of the connection's subscription. This record applies only while that is the newest.
    pub subscription: String,
    /// When the last connection that had synced ended, or else when the first one began.
    pub since: String,
    /// Whether a large message has had no answer for several seconds.
    pub stalled: bool,
    /// The number of connections in a row that ended in that state before this one.
    pub stalled_before: u64,
}

/// Changes from the other side that are not applied until an operator decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HeldChanges {
    /// How many there are.
    pub count: u64,
    /// Why they are held, for people.
    pub reason: String,
    /// Some of the resources.
    pub examples: Vec<String>,
    /// The zone takes no meshes, keys or policies from the global.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub frozen: Option<bool>,
    /// `restored`, `staleDisk`, `incomplete`, `awaitingZones`, `ownResources` or `nameClaimed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The cluster that asks for the zone's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claimant: Option<String>,
}
