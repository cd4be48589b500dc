//! `?format=k8s`: a resource as the object that Kuma would have on Kubernetes.

use ikada_model::{Kind, labels};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

const SYSTEM_NAMESPACE: &str = "kuma-system";

/// A resource in Kubernetes' form. As in Kuma, its labels are left out.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KubernetesObject {
    /// The kind of the object.
    kind: &'static str,
    /// `kuma.io/v1alpha1`, or `v1` for a Secret.
    api_version: &'static str,
    /// Its name and namespace.
    metadata: KubernetesMetadata,
    /// The mesh, for the kinds that do not have it in a label.
    #[serde(skip_serializing_if = "Option::is_none")]
    mesh: Option<String>,
    /// The desired state.
    #[serde(skip_serializing_if = "Option::is_none")]
    spec: Option<Value>,
    /// The observed state.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Value>,
    /// The contents of a Secret, under `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<Value>,
    /// The type of a Secret.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    secret_type: Option<&'static str>,
}

/// The metadata of a Kubernetes object.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KubernetesMetadata {
    /// The name of the resource.
    name: String,
    /// The namespace, unless the kind is cluster-scoped.
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    /// When the resource was created, in whole seconds.
    creation_timestamp: String,
    /// `kuma.io/mesh`, for the kinds that have their mesh in a label.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<&'static str, String>,
}

/// Converts the REST form of a resource. An empty `namespace` stands for Kuma's system namespace.
pub fn object(kind: Kind, resource: Value, namespace: &str) -> KubernetesObject {
    let mut fields = if let Value::Object(fields) = resource { fields } else { Map::new() };
    let mut text = |field: &str| fields.remove(field).and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default();
    let (name, created) = (text("name"), text("creationTime"));
    let mesh = kind.is_mesh_scoped().then(|| text("mesh"));
    fields.retain(|field, _| !matches!(field.as_str(), "type" | "modificationTime" | "labels" | "kri" | "snis"));

    let secret_type = match kind {
        Kind::Secret => Some("system.kuma.io/secret"),
        Kind::GlobalSecret => Some("system.kuma.io/global-secret"),
        _ => None,
    };
    let has_mesh_label = kind.descriptor().is_plugin() || secret_type.is_some();
    let is_proxy_insight = matches!(kind, Kind::DataplaneInsight | Kind::ZoneIngressInsight | Kind::ZoneEgressInsight);
    let is_namespaced = has_mesh_label || kind.descriptor().is_proxy() || is_proxy_insight;
    let metadata = KubernetesMetadata {
        name,
        namespace: is_namespaced.then(|| if namespace.is_empty() { SYSTEM_NAMESPACE } else { namespace }.to_owned()),
        creation_timestamp: created.split_once('.').map_or_else(|| created.clone(), |(seconds, _)| format!("{seconds}Z")),
        labels: mesh.iter().filter(|_| has_mesh_label).map(|mesh| (labels::MESH, mesh.clone())).collect(),
    };
    let (spec, status, data) = match kind {
        _ if secret_type.is_some() => (None, None, Some(json!({"value": fields.remove("data").unwrap_or_else(|| "".into())}))),
        _ if kind.descriptor().is_plugin() => (fields.remove("spec"), fields.remove("status"), None),
        Kind::DataplaneInsight => (None, Some(fields.into()), None),
        _ => (Some(fields.into()), None, None),
    };
    let (name_of_kind, api_version) = if secret_type.is_some() { ("Secret", "v1") } else { (kind.name(), "kuma.io/v1alpha1") };
    KubernetesObject { kind: name_of_kind, api_version, metadata, mesh: mesh.filter(|_| !has_mesh_label), spec, status, data, secret_type }
}
