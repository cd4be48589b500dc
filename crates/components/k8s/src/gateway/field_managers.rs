//! Adopts the fields that Kuma wrote. A server-side apply removes only fields that no other manager
//! has, so a port or an annotation of Kuma's would otherwise stay for ever.

use super::collection;
use crate::api::{Api, ApiError};
use ikada_k8s_gateway::Id;
use ikada_k8s_resources::lenient;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry, ObjectMeta};
use serde_json::{Value, json};

const KUMAS_MANAGER: &str = "kuma-cp";
/// The manager that [`Api::apply`] names.
const OWN_MANAGER: &str = "ikada";

fn is_of(entry: &ManagedFieldsEntry, manager: &str) -> bool {
    entry.manager.as_deref() == Some(manager) && entry.subresource.is_none()
}

/// A set of fields is a tree of JSON objects.
fn add_fields(set: &mut Value, added: &Value) {
    let (Some(set), Some(added)) = (set.as_object_mut(), added.as_object()) else {
        return;
    };
    for (name, below) in added {
        add_fields(set.entry(name).or_insert_with(|| json!({})), below);
    }
}

/// Returns the entries with Kuma's merged into Ikada's, or `None` if Kuma has none.
fn merge_managers(mut entries: Vec<ManagedFieldsEntry>) -> Option<Vec<ManagedFieldsEntry>> {
    let kumas = entries.iter().find(|it| is_of(it, KUMAS_MANAGER))?.clone();
    let mut fields = json!({});
    let merged = entries.extract_if(.., |it| is_of(it, KUMAS_MANAGER) || is_of(it, OWN_MANAGER));
    for FieldsV1(added) in merged.filter_map(|entry| entry.fields_v1) {
        add_fields(&mut fields, &added);
    }

    entries.push(ManagedFieldsEntry {
        manager: Some(OWN_MANAGER.to_owned()),
        operation: Some("Apply".to_owned()),
        fields_v1: Some(FieldsV1(fields)),
        ..kumas
    });
    Some(entries)
}

/// Changes no field of the object. The next apply removes those of Kuma's that it lacks.
pub(super) async fn adopt_kumas_fields(api: &Api, id: &Id) -> Result<(), ApiError> {
    let of = collection(id.of);
    // Watches drop the managers, and the role cannot get Deployments. An empty patch returns them.
    let object = match api.merge(of, &id.namespace, &id.name, &json!({})).await {
        Err(error) if error.is(404) => return Ok(()),
        other => other?,
    };
    let stored: ObjectMeta = lenient::read(&object["metadata"]);
    let Some(entries) = stored.managed_fields.and_then(merge_managers) else {
        return Ok(());
    };

    let metadata = ObjectMeta {
        resource_version: stored.resource_version,
        managed_fields: Some(entries),
        ..ObjectMeta::default()
    };
    api.merge(of, &id.namespace, &id.name, &json!({"metadata": metadata}))
        .await?;
    tracing::debug!(object = %id, "adopted the fields that Kuma wrote");
    Ok(())
}
