//! Reads and edits the metadata of an object.
//!
//! These structs stand in for those of `k8s-openapi`, which `ikadactl` and the demo do not compile.
//! The edits work on JSON, so that unknown fields survive.

use crate::lenient;
use ikada_model::{Labels, decode::DEFAULT_MESH, labels::MESH};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The fields of `metadata` that the control plane reads. An absent string is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    #[serde(deserialize_with = "lenient::field")]
    pub name: String,
    #[serde(deserialize_with = "lenient::field")]
    pub namespace: String,
    #[serde(deserialize_with = "lenient::field")]
    pub uid: String,
    #[serde(deserialize_with = "lenient::field")]
    pub resource_version: String,
    #[serde(deserialize_with = "lenient::field")]
    pub generation: Option<i64>,
    #[serde(deserialize_with = "lenient::field")]
    pub creation_timestamp: String,
    #[serde(deserialize_with = "lenient::field")]
    pub deletion_timestamp: Option<String>,
    #[serde(deserialize_with = "lenient::strings")]
    pub labels: Labels,
    #[serde(deserialize_with = "lenient::strings")]
    pub annotations: Labels,
    #[serde(deserialize_with = "lenient::items")]
    pub owner_references: Vec<OwnerReference>,
}

/// Names the object with which Kubernetes deletes another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OwnerReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controller: Option<bool>,
}

impl Metadata {
    /// Reads the metadata of an object of any kind.
    pub fn of(object: &Value) -> Metadata {
        lenient::read(&object["metadata"])
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.get(name).map(String::as_str)
    }

    pub fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.get(name).map(String::as_str)
    }

    /// Whether one of the object's owners has this kind.
    pub fn has_owner(&self, kind: &str) -> bool {
        self.owner_references.iter().any(|owner| owner.kind == kind)
    }

    /// Returns the mesh of a Pod, a Service or a gateway. Its label or annotation names the mesh,
    /// or else that of its Namespace does.
    pub fn mesh<'a>(&'a self, namespace: Option<&'a Metadata>) -> &'a str {
        std::iter::once(self)
            .chain(namespace)
            .flat_map(|metadata| [metadata.label(MESH), metadata.annotation(MESH)])
            .flatten()
            .find(|mesh| !mesh.is_empty())
            .unwrap_or(DEFAULT_MESH)
    }
}

pub fn set_label(object: &mut Value, name: &str, value: &str) {
    object["metadata"]["labels"][name] = value.into();
}

pub fn set_annotation(object: &mut Value, name: &str, value: &str) {
    object["metadata"]["annotations"][name] = value.into();
}

/// Replaces all owners of an object.
pub fn set_owner(object: &mut Value, owner: &OwnerReference) {
    object["metadata"]["ownerReferences"] = json!([owner]);
}

/// Makes a write fail unless the stored object still has this version.
pub fn set_resource_version(object: &mut Value, version: &str) {
    object["metadata"]["resourceVersion"] = version.into();
}
