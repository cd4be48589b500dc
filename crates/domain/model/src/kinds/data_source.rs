//! Where something is that does not belong into a resource.

use crate::protobuf::{Proto, Type};
use crate::schema::Describe;
use serde::{Deserialize, Serialize};

/// Where a certificate, a key or both are. One field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.DataSource")]
pub struct DataSource {
    /// The name of a Secret in the mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[proto(1, oneof = "type")]
    pub secret: Option<String>,
    /// A path on the control plane.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[proto(2, oneof = "type")]
    pub file: Option<String>,
    /// The data in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[proto(3, oneof = "type", wire = Type::BytesValue)]
    pub inline: Option<String>,
    /// The data as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[proto(4, oneof = "type")]
    pub inline_string: Option<String>,
}
