//! Applies ContainerPatches: JSON Patch operations whose `value` is JSON in a string, and whose
//! `add` creates missing parents.

use crate::{InjectError, PatchError, Settings};
use ikada_k8s_annotations::{CONTAINER_PATCHES, StringMap};
use ikada_model::{JsonExt, Labels};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub const MAX_NAMES: usize = 32;
/// A few `copy` operations could double a container again and again, or nest it until the stack
/// overflows.
pub const MAX_OPERATIONS: usize = 512;
const MAX_BYTES: usize = 256 << 10;
const MAX_DEPTH: usize = 32;

/// The names of a Pod's patches, those of the settings first.
pub fn names(
    settings: &Settings,
    annotations: &impl StringMap,
) -> Result<Vec<String>, InjectError> {
    let annotated = CONTAINER_PATCHES.items(annotations);
    if annotated.len() > MAX_NAMES {
        return Err(InjectError::TooManyPatches);
    }
    Ok([settings.container_patches.clone(), annotated].concat())
}

/// Each name with its `spec`.
pub fn find<'a>(
    settings: &Settings,
    annotations: &Labels,
    known: &'a BTreeMap<String, Value>,
) -> Result<Vec<(String, &'a Value)>, InjectError> {
    let names = names(settings, annotations)?;
    let missing: Vec<String> = names
        .iter()
        .filter(|name| !known.contains_key(*name))
        .cloned()
        .collect();
    if !missing.is_empty() {
        return Err(InjectError::PatchesNotFound(missing));
    }
    Ok(names
        .into_iter()
        .filter_map(|name| known.get(&name).map(|spec| (name, spec)))
        .collect())
}

/// Applies one `list` of operations of each patch: `sidecarPatch` or `initPatch`.
pub fn apply(
    mut container: Value,
    patches: &[(String, &Value)],
    list: &'static str,
) -> Result<Value, InjectError> {
    let mut count = 0;
    for (name, spec) in patches {
        for (index, operation) in spec[list].items().iter().enumerate() {
            count += 1;
            let result = if count <= MAX_OPERATIONS {
                perform(&mut container, operation)
            } else {
                Err(PatchError::TooManyOperations)
            };
            result.map_err(|error| InjectError::Patch {
                name: name.clone(),
                list,
                index,
                error,
            })?;
        }
    }
    Ok(container)
}

fn perform(container: &mut Value, operation: &Value) -> Result<(), PatchError> {
    let text = operation["value"]
        .as_str()
        .filter(|text| !text.is_empty())
        .unwrap_or("null");
    let value: Value = serde_json::from_str(text).map_err(PatchError::InvalidValue)?;
    let path = operation["path"].text();
    if path.matches('/').count() > MAX_DEPTH {
        return Err(PatchError::PathTooLong);
    }
    if operation["op"] == "add" {
        add_parents(container, path);
    }
    run(
        container,
        &json!({"op": operation["op"], "path": path, "from": operation["from"], "value": value}),
    )?;
    if !container.is_object()
        || depth(container) > MAX_DEPTH
        || container.to_string().len() > MAX_BYTES
    {
        return Err(PatchError::UnusableResult);
    }
    Ok(())
}

fn run(container: &mut Value, operation: &Value) -> Result<(), PatchError> {
    let operation =
        json_patch::PatchOperation::deserialize(operation).map_err(PatchError::InvalidOperation)?;
    json_patch::patch(container, &[operation]).map_err(PatchError::Failed)
}

/// A parent that cannot be added makes the operation itself fail.
fn add_parents(container: &mut Value, path: &str) {
    for (end, _) in path.match_indices('/').skip(1) {
        let (parent, rest) = path.split_at(end);
        let child = rest.split('/').nth(1).unwrap_or_default();
        if container.pointer(parent).is_none() && !parent.ends_with("/-") {
            let empty = if child == "-" || child.parse::<usize>().is_ok() {
                json!([])
            } else {
                json!({})
            };
            let _ = run(
                container,
                &json!({"op": "add", "path": parent, "value": empty}),
            );
        }
    }
}

fn depth(value: &Value) -> usize {
    let children = value.items().iter().chain(
        value
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.values()),
    );
    children.map(|child| depth(child) + 1).max().unwrap_or(0)
}
