//! The rows of destinations and policies. Sidecars of other releases read them, so fields may only
//! be added.

use crate::destination::traits::Traits;
use ikada_model::{Json, Key, Kind, Resource};
use prost::Message;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// A resource with only those fields of its spec that outbounds depend on.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Stub {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(btree_map = "string, string", tag = "3")]
    labels: BTreeMap<String, String>,
    #[prost(string, tag = "4")]
    spec: String,
}

/// The listed fields of a spec. Any other may have a key, or concern other proxies.
pub(super) fn only(spec: &Value, fields: &[&str]) -> Map<String, Value> {
    let copy = |field: &&str| Some(((*field).to_owned(), spec.get(field)?.clone()));
    fields.iter().filter_map(copy).collect()
}

impl Stub {
    pub(super) fn of_service(resource: &Resource, with_servers: bool) -> Stub {
        if with_servers {
            Stub::of(resource, &["match", "direct", "endpoints", "tls"])
        } else {
            Stub::of(resource, &["ports", "match"])
        }
    }

    /// A MeshMultiZoneService that inherits from its members. Without its selector, it does not.
    pub(super) fn with_selector(resource: &Resource) -> Stub {
        Stub::of(resource, &["ports", "selector"])
    }

    pub(super) fn of_policy(resource: &Resource) -> Stub {
        Stub::of(resource, &["targetRef", "to"])
    }

    fn of(resource: &Resource, fields: &[&str]) -> Stub {
        Stub {
            kind: resource.kind().to_string(),
            name: resource.name().to_owned(),
            labels: BTreeMap::clone(&resource.labels),
            spec: Value::from(only(&resource.spec.parsed(), fields)).to_string(),
        }
    }

    /// It is `None` if this release does not know the kind.
    pub(super) fn into_resource(self, mesh: &str) -> Option<Resource> {
        let key = Key::new(Kind::by_name(&self.kind)?, mesh, &self.name);
        let spec = Json::from_canonical(&self.spec).ok()?;
        Some(Resource::new(key, spec).with_labels(self.labels))
    }
}

/// A MeshService, MeshExternalService or MeshMultiZoneService, or a subset of a legacy service.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DestinationRow {
    /// A legacy service has none.
    #[prost(message, optional, tag = "1")]
    pub(super) resource: Option<Stub>,
    /// The protocol of a legacy service.
    #[prost(string, tag = "2")]
    pub(super) protocol: String,
    /// It lacks the clusters that are reserved to the node.
    #[prost(message, repeated, tag = "3")]
    pub(super) clusters: Vec<ClusterRow>,
    /// The services from which a MeshMultiZoneService inherits.
    #[prost(string, repeated, tag = "20")]
    pub(super) members: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ClusterRow {
    #[prost(message, required, tag = "1")]
    pub(super) traits: Traits,
    /// The canonical bytes of its `ClusterLoadAssignment`, which has the cluster's name.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) endpoints: Vec<u8>,
}

/// A policy with `to` items. Each service that they name has a copy.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PolicyRow {
    #[prost(message, required, tag = "1")]
    pub(super) policy: Stub,
    /// The MeshHTTPRoute that its top-level `targetRef` names.
    #[prost(message, optional, tag = "2")]
    pub(super) route: Option<Stub>,
    /// The services that its `backendRefs` lead to.
    #[prost(string, repeated, tag = "3")]
    pub(super) backends: Vec<String>,
    /// Among equally near services, a reference by labels means the oldest. These are the creation
    /// times of those that it can mean, by the ids of their rows.
    #[prost(btree_map = "string, int64", tag = "4")]
    pub(super) creation_times: BTreeMap<String, i64>,
    /// The MeshServices that it names without a namespace. Where rules are merged, they are looked
    /// up in the namespace of the strongest route.
    #[prost(string, repeated, tag = "5")]
    pub(super) relative_backends: Vec<String>,
}
