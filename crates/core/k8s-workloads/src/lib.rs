//! Derives Dataplanes, zone proxies, MeshServices, MeshZoneAddresses and Workloads from the Pods
//! and Services of a cluster.
//!
//! A [`Cache`] holds what the conversions read of the cluster, and repeats only those that a change
//! affects. It does no I/O.

mod annotated;
mod cache;
mod dataplane;
mod decode;
mod draft;
mod error;
mod headless;
mod inbounds;
mod membership;
mod meshes;
mod objects;
mod redirection;
mod service_spec;
mod services;
#[cfg(test)]
mod tests;
mod zone_proxies;

pub use cache::{Cache, Changes, StoredStep, Target};
pub use decode::{DecodeError, Object, ObjectKind, decode, decode_metadata};
pub use draft::{Draft, Event, ObjectRef, Present, failure_reason, is_derived};
pub use error::ConversionError;
pub use objects::Owner;

use ikada_k8s_resources::Zone;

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
    /// The name of Kuma's Service, while the way back from a takeover is prepared.
    pub kumas_service: Option<String>,
}

impl Settings {
    fn zone_name(&self) -> &str {
        &self.zone.admission.zone
    }
}
