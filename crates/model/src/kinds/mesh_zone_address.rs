//! MeshZoneAddress: all its rules are in its schema.

use super::KindSpec;
use crate::{
    kind::Kind,
    resource::View,
    schema::{Int, Schema, int, object, required, text},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// Where other zones reach the zone proxies of a mesh. Its label `kuma.io/zone` says which zone it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshZoneAddress {
    /// IP address or DNS name.
    pub address: String,
    /// 1 to 65535.
    pub port: u32,
}

static SCHEMA: LazyLock<Schema> =
    LazyLock::new(|| object(vec![required("address", text().at_least(1)), required("port", int(Int::I32).at_least(1).at_most(65535))]));

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec::spec(Kind::MeshZoneAddress, || &SCHEMA);

impl View for MeshZoneAddress {
    const KIND: Kind = Kind::MeshZoneAddress;
}
