//! Reads a custom resource or a Secret.

use crate::{
    API_VERSION, MIRROR, Metadata, Refusal, Scope, Zone, custom_kinds, is_source,
    kinds::{has_mesh_label, secret_type},
    labels::Place,
    lenient, scope,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{
    Key, Kind,
    labels::{MANAGED_BY, MESH, ORIGIN},
};
use serde::Deserialize;
use serde_json::{Value, json};

/// An object that may stand for a resource.
///
/// The spec and the status stay JSON: the model decodes them, and reports their unknown fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Object {
    #[serde(deserialize_with = "lenient::field")]
    pub api_version: String,
    #[serde(deserialize_with = "lenient::field")]
    pub kind: String,
    #[serde(deserialize_with = "lenient::field")]
    pub metadata: Metadata,
    /// The kinds that do not name their mesh in a label name it here.
    #[serde(deserialize_with = "lenient::field")]
    pub(crate) mesh: String,
    pub spec: Value,
    pub status: Value,
    #[serde(rename = "type", deserialize_with = "lenient::field")]
    secret_type: String,
    #[serde(deserialize_with = "lenient::field")]
    pub(crate) data: SecretData,
    /// Only a Secret in a file has it. The API server would encode it as `data`.
    #[serde(deserialize_with = "lenient::field")]
    string_data: SecretData,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SecretData {
    /// The model reports a value that is not a string.
    pub(crate) value: Value,
}

impl Object {
    pub fn of(object: &Value) -> Object {
        lenient::read(object)
    }

    /// The kind of the resource that the object stands for, if it stands for one.
    pub fn resource_kind(&self) -> Option<Kind> {
        match (self.api_version.as_str(), self.kind.as_str()) {
            ("v1", "Secret") => [Kind::Secret, Kind::GlobalSecret]
                .into_iter()
                .find(|kind| secret_type(*kind) == Some(self.secret_type.as_str())),
            (API_VERSION, name) => custom_kinds().find(|kind| kind.name() == name),
            _ => None,
        }
    }

    pub(crate) fn required_kind(&self) -> Result<Kind, Refusal> {
        self.resource_kind().ok_or_else(|| {
            Refusal::Malformed(format!(
                "there is no kind {:.64?} in {:.64?}",
                self.kind, self.api_version
            ))
        })
    }

    /// The key of the resource that the object stands for, whether or not it is valid.
    pub fn key(&self) -> Option<Key> {
        Some(Place::of(self.resource_kind()?, self).key())
    }

    /// The key of the resource if the global has sent it. Its name then has no namespace.
    pub fn synced_key(&self) -> Option<Key> {
        let key = self.key()?;
        Some(Key::new(key.kind, &key.mesh, &self.metadata.name))
    }

    /// The labels of the resource as they were written, including those in annotations.
    pub fn resource_labels(&self) -> ikada_model::Labels {
        crate::labels::given(self)
    }

    /// Whether the object must not be stored, because its resource has another writer. Ikada's
    /// mirror or an earlier Kuma has written such an object.
    pub fn is_copy(&self, zone: &Zone) -> bool {
        let Some(kind) = self.resource_kind().filter(|kind| is_source(*kind)) else {
            return true;
        };
        let metadata = &self.metadata;
        let is_in_system =
            scope(kind) == Scope::Cluster || metadata.namespace == zone.system_namespace;
        let has_other_writer = match kind {
            Kind::MeshService | Kind::Workload | Kind::MeshZoneAddress => {
                metadata.label(MANAGED_BY) == Some("k8s-controller")
                    || metadata.has_owner("Pod")
                    || metadata.has_owner("Service")
            }
            Kind::MeshTrust => metadata.has_owner("MeshIdentity"),
            Kind::Secret | Kind::GlobalSecret => !is_in_system,
            _ => false,
        };
        let is_of_global = zone.admission.mode.is_federated()
            && is_in_system
            && metadata.label(ORIGIN) == Some("global");
        has_other_writer || is_of_global || metadata.label(MIRROR).is_some()
    }

    /// The mesh that the object names, or an empty string.
    pub(crate) fn named_mesh(&self, kind: Kind) -> &str {
        if has_mesh_label(kind) {
            self.metadata.label(MESH).unwrap_or_default()
        } else {
            &self.mesh
        }
    }

    /// The value of a Secret, in base64.
    pub(crate) fn secret_value(&self) -> Value {
        match self.string_data.value.as_str() {
            Some(plain) => STANDARD.encode(plain).into(),
            None => self.data.value.clone(),
        }
    }

    /// The spec of the resource that the object stands for.
    pub fn resource_spec(&self, kind: Kind) -> Value {
        let spec = match kind {
            Kind::Secret | Kind::GlobalSecret => return json!({"data": self.secret_value()}),
            Kind::DataplaneInsight => &self.status,
            _ => &self.spec,
        };
        if spec.is_null() {
            json!({})
        } else {
            spec.clone()
        }
    }
}
