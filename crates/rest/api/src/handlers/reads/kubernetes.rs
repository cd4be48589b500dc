//! `?format=k8s`: a resource as an object of Kubernetes.

use ikada_model::{JsonExt, Kind, labels};
use schemars::JsonSchema;
use serde_json::Value;
use std::collections::BTreeMap;

/// A resource in Kubernetes' form. As in Kuma, it has its labels only if it comes from Kubernetes.
#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
#[expect(dead_code, reason = "it only describes what `object` writes")]
pub struct KubernetesObject {
    /// The kind of the object.
    kind: String,
    /// `kuma.io/v1alpha1`, or `v1` for a Secret.
    api_version: String,
    /// Its name and namespace.
    metadata: KubernetesMetadata,
    /// The mesh, for the kinds that do not have it in a label.
    #[schemars(skip_serializing_if = "Option::is_none")]
    mesh: Option<String>,
    /// The desired state.
    #[schemars(skip_serializing_if = "Option::is_none")]
    spec: Option<Value>,
    /// The observed state.
    #[schemars(skip_serializing_if = "Option::is_none")]
    status: Option<Value>,
    /// The contents of a Secret, under `value`.
    #[schemars(skip_serializing_if = "Option::is_none")]
    data: Option<Value>,
    /// The type of a Secret.
    #[schemars(rename = "type", skip_serializing_if = "Option::is_none")]
    secret_type: Option<String>,
}

/// The metadata of a Kubernetes object.
#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
#[expect(dead_code, reason = "it only describes what `object` writes")]
struct KubernetesMetadata {
    /// The name of the resource.
    name: String,
    /// The namespace, unless the kind is cluster-scoped.
    #[schemars(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    /// When the resource was created, in whole seconds.
    creation_timestamp: String,
    /// Its labels. `kuma.io/mesh` names the mesh of the kinds that have no such field.
    #[schemars(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    /// The labels whose values may be too long for Kubernetes, such as `kuma.io/display-name`.
    #[schemars(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

/// Converts the REST form of a resource. It goes to `namespace`, unless it comes from an object
/// that has one.
pub fn object(kind: Kind, mut resource: Value, namespace: &str) -> Value {
    if resource["labels"].get(labels::KUBERNETES_UID).is_none() {
        resource["labels"].take();
    }
    let created = resource["creationTime"].text();
    let created = created
        .split_once('.')
        .map_or_else(|| created.to_owned(), |(seconds, _)| format!("{seconds}Z"));
    let mut object = ikada_k8s_resources::from_rest(kind, resource, namespace);
    object["metadata"]["creationTimestamp"] = created.into();
    object
}
