//! Reads, removes and hides fields of a resource in REST form.

use crate::base::lenient;
use ikada_api_types::inspection::ResourceMeta;
use ikada_model::hidden;
use serde_json::Value;

/// Reads the type, mesh, name and labels. Those that the resource lacks are empty.
pub fn meta(resource: &Value) -> ResourceMeta {
    lenient::read(resource)
}

/// Removes the fields that only the control plane writes.
pub fn without_read_only_fields(mut resource: Value) -> Value {
    if let Some(fields) = resource.as_object_mut() {
        fields.retain(|name, _| {
            !["creationTime", "modificationTime", "kri", "snis", "status"].contains(&name.as_str())
        });
    }
    resource
}

/// Replaces each key that is written into a resource with its stand-in, which a write to the same
/// control plane accepts. Returns whether the resource has any.
pub fn hide_keys(resource: &mut Value) -> bool {
    let mut has_keys = false;
    hidden::visit(resource, &mut |_, key, form| {
        has_keys = true;
        if hidden::as_stand_in(key).is_none() {
            *key = hidden::write(&hidden::stand_in(key), form);
        }
    });
    has_keys
}
