//! Derives Dataplanes, zone proxies, MeshServices, MeshZoneAddresses and Workloads from the Pods
//! and Services of a cluster.
//!
//! A [`Cache`] holds what the conversions read of the cluster, and repeats only those that a change
//! affects. It does no I/O.

mod annotations;
mod cache;
mod dataplane;
mod draft;
mod inbounds;
mod objects;
mod services;
#[cfg(test)]
mod tests;
mod zone_proxies;

pub use cache::{Cache, Changes, KINDS, Target};
pub use draft::{Draft, Event, ObjectRef, Present, failure_reason, is_derived};
pub use objects::prune;

use ikada_k8s_resources::Zone;
use serde_json::Value;

/// The settings that the conversions depend on.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub zone: Zone,
    /// The first of these labels that a Pod has names its workload.
    pub workload_labels: Vec<String>,
    /// The labels of a Node that its Pods get.
    pub node_labels_to_copy: Vec<String>,
    /// The keys of a Service's selector that a Pod need not match to get an `Ignored` inbound.
    pub ignored_service_selector_labels: Vec<String>,
    /// Inbounds have no tags, and MeshServices select by labels.
    pub inbound_tags_disabled: bool,
}

impl Settings {
    /// Reads them from the control plane's configuration as a JSON tree.
    pub fn read(zone: Zone, configuration: &Value) -> Settings {
        let list = |list: &Value| objects::items(list).iter().map(objects::text).collect();
        let kubernetes = &configuration["runtime"]["kubernetes"];
        let node_labels_to_copy = match &kubernetes["injector"]["nodeLabelsToCopy"] {
            Value::Null => [
                "topology.kubernetes.io/zone",
                "topology.kubernetes.io/region",
                "kubernetes.io/hostname",
            ]
            .map(str::to_owned)
            .into(),
            given => list(given),
        };
        Settings {
            zone,
            workload_labels: list(&kubernetes["workloadLabels"]),
            node_labels_to_copy,
            ignored_service_selector_labels: list(
                &kubernetes["injector"]["ignoredServiceSelectorLabels"],
            ),
            inbound_tags_disabled: configuration["experimental"]["inboundTagsDisabled"] == true,
        }
    }

    fn zone_name(&self) -> &str {
        &self.zone.admission.zone
    }
}
