//! `POST /_import`: resources that are copied from another control plane.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// One atomic part of a migration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ImportRequest {
    /// Resources as the other control plane lists them. They keep their names, labels, times and
    /// virtual IPs, and nothing is generated for them.
    pub resources: Vec<Value>,
    /// Resources to delete. Those that do not exist are skipped.
    pub delete: Vec<ImportedName>,
    /// The `clusterId` of the other control plane, by which zones recognise their global.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The virtual IPs of services without a MeshService, by mesh and `kuma.io/service`.
    pub service_vips: BTreeMap<String, BTreeMap<String, String>>,
    /// The virtual IPs of the host names of ExternalServices, VirtualOutbounds and cross-mesh
    /// gateways, by mesh and host name.
    pub host_vips: BTreeMap<String, BTreeMap<String, String>>,
}

/// The name of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportedName {
    /// Its type, such as `MeshTimeout`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its mesh. It is empty for a resource outside of meshes.
    #[serde(default)]
    pub mesh: String,
    /// Its name.
    pub name: String,
}

/// The result of an import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Imported {
    /// The revision of the write.
    pub revision: u64,
}
