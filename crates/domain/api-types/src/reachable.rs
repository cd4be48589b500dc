//! Lists of reachable services that follow from observed traffic.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The traffic of some workloads of one mesh.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReachableRequest {
    /// The workloads.
    pub workloads: Vec<ObservedWorkload>,
}

/// Proxies that are to get the same lists.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ObservedWorkload {
    /// The names of their Dataplanes.
    pub dataplanes: Vec<String>,
    /// The clusters that any of them has called, by their names in Envoy's statistics.
    pub clusters: Vec<String>,
}

/// The answers for the first workloads of a request, in their order. If the time runs out, ask
/// again for the others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ReachableProposals {
    /// One for each workload that was answered.
    pub items: Vec<ReachableProposal>,
}

/// The lists of one workload, and their effect on the proxy with the largest configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ReachableProposal {
    /// The fields for `networking.transparentProxying`.
    pub lists: ReachableLists,
    /// The configuration now.
    pub before: ConfigSize,
    /// Whether `before` was estimated from a sample of the services.
    pub before_is_estimate: bool,
    /// The configuration with the lists.
    pub after: ConfigSize,
    /// Why there is no proposal. The other fields are then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The lists of a Dataplane. A list that the mesh's mode does not need is absent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ReachableLists {
    /// Legacy services. An empty list would mean all, so a workload that calls none gets its own
    /// service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reachable_services: Vec<String>,
    /// MeshServices, MeshMultiZoneServices and MeshExternalServices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachable_backends: Option<ProposedBackends>,
}

impl ReachableLists {
    /// Replaces both lists in the JSON form of a Dataplane.
    pub fn write_to(&self, dataplane: &mut Value) {
        let Some(networking) = dataplane
            .get_mut("networking")
            .and_then(Value::as_object_mut)
        else {
            return;
        };
        let mut fields = networking
            .get("transparentProxying")
            .and_then(Value::as_object)
            .cloned()
            .unwrap_or_default();
        fields.retain(|name, _| name != "reachableServices" && name != "reachableBackends");
        fields.extend(json!(self).as_object().cloned().unwrap_or_default());
        networking.insert("transparentProxying".to_owned(), fields.into());
    }
}

/// `reachableBackends`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ProposedBackends {
    /// The destinations, each with all its ports.
    pub refs: Vec<ProposedBackend>,
}

/// One destination, by name or by labels.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(default)]
pub struct ProposedBackend {
    /// Its kind.
    pub kind: String,
    /// Its name, if that is enough to find it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its display name, zone and namespace otherwise.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// The size of a proxy's configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigSize {
    /// The number of listeners.
    pub listeners: u64,
    /// The number of clusters.
    pub clusters: u64,
    /// The encoded size of all resources.
    pub bytes: u64,
}
