//! MeshZoneAddress: all its rules are in its schema.

use super::KindSpec;
use crate::{
    kind::Kind,
    resource::{Resource, View},
    schema::{Describe, Schema},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// A MeshZoneAddress tells other zones where to reach the zone proxies of a mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshZoneAddress {
    /// An IP address or a DNS name.
    #[schema(required, at_least(1))]
    pub address: String,
    /// The port that other zones connect to.
    #[schema(required, signed, at_least(1), at_most(65535))]
    pub port: u32,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshZoneAddress::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec::spec(Kind::MeshZoneAddress, || &SCHEMA);

impl View for MeshZoneAddress {
    const KIND: Kind = Kind::MeshZoneAddress;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}
