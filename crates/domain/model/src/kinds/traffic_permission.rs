//! TrafficPermission: who may connect to whom.

use super::{
    KindSpec,
    mesh_gateway::Selector,
    selectors::{self, Needs},
};
use crate::{
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
};
use serde::Deserialize;

/// Allows clients to connect to a service. Only the closest match of an inbound applies.
/// MeshTrafficPermission is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficPermission")]
pub struct TrafficPermission {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the inbounds and ExternalServices by their tags.
    #[proto(2)]
    pub destinations: Vec<Selector>,
}

impl View for TrafficPermission {
    const KIND: Kind = Kind::TrafficPermission;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "sources", Needs::Tag, out);
        selectors::check(spec, "destinations", Needs::Tag, out);
    },
    ..KindSpec::message::<TrafficPermission>(Kind::TrafficPermission)
};
