//! The health of proxies, services and policies. Kuma's status fields, such as a MeshService's
//! `spec.state`, keep their own meaning.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How something is doing.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum HealthState {
    /// It works as configured.
    Healthy,
    /// This control plane cannot tell.
    Unknown,
    /// A part of it does not work.
    Degraded,
    /// It is a proxy without a connection to the control plane.
    Offline,
    /// It does not work.
    Failing,
}

impl HealthState {
    /// Every state with its name in JSON and in metrics.
    pub const ALL: [(HealthState, &'static str); 5] = [
        (HealthState::Healthy, "healthy"),
        (HealthState::Unknown, "unknown"),
        (HealthState::Degraded, "degraded"),
        (HealthState::Offline, "offline"),
        (HealthState::Failing, "failing"),
    ];

    /// This state for a reason.
    pub fn because(self, reason: impl Into<String>) -> HealthStatus {
        HealthStatus {
            state: self,
            reason: reason.into(),
        }
    }
}

/// A state and its reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HealthStatus {
    /// The state.
    pub state: HealthState,
    /// Why it is not healthy. It is empty if it is.
    pub reason: String,
}

impl HealthStatus {
    /// The status of something that works.
    pub const HEALTHY: HealthStatus = HealthStatus {
        state: HealthState::Healthy,
        reason: String::new(),
    };
}

/// The health of a service in one zone. A `kuma.io/service` and the MeshService of the same name
/// are one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceHealth {
    /// The name of the service. For a resource from Kubernetes it ends with the namespace.
    pub name: String,
    /// Its zone. On a global it is empty for a service that runs nowhere.
    pub zone: String,
    /// The name of its MeshService in this control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_service: Option<String>,
    /// The number of its Dataplanes.
    pub proxies: usize,
    /// Those that are connected, and whose inbounds for this service are ready at the right
    /// address.
    pub ready: usize,
    /// Whether a connected proxy lists it as an outbound or as a reachable service.
    pub has_clients: bool,
    /// Its health.
    pub health: HealthStatus,
}

/// A proxy or a policy that is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResourceHealth {
    /// The type of the resource.
    pub r#type: String,
    /// Its name.
    pub name: String,
    /// Its health.
    pub health: HealthStatus,
}

/// The health of a mesh's services and proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MeshHealth {
    /// The services of this zone, or on a global those of all zones.
    pub services: Vec<ServiceHealth>,
    /// Up to 1,000 proxies that are not healthy, the worst first.
    pub proxies: Vec<ResourceHealth>,
    /// The number of further proxies that are not healthy.
    pub omitted_proxies: usize,
}

/// Whether the proxies have the policies of a mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PolicyHealth {
    /// The policies that are not healthy. Those that were not checked within 3 seconds are unknown.
    pub items: Vec<ResourceHealth>,
}
