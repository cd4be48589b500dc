//! Applies ContainerPatches: JSON Patch operations whose `value` is JSON in a string, and whose
//! `add` creates missing parents.

use crate::{Settings, annotations::Annotations, json::list};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const ANNOTATION: &str = "kuma.io/container-patches";
const MAX_NAMES: usize = 32;
/// A few `copy` operations could double a container again and again, or nest it until the stack
/// overflows.
const MAX_OPERATIONS: usize = 512;
const MAX_BYTES: usize = 256 << 10;
const MAX_DEPTH: usize = 32;

/// The names of a Pod's patches, those of the settings first.
pub fn names(settings: &Settings, given: Annotations<'_>) -> Result<Vec<String>, String> {
    if given.list(ANNOTATION, ',').count() > MAX_NAMES {
        return Err(format!(
            "annotation {ANNOTATION:?} has more than {MAX_NAMES} names"
        ));
    }
    Ok(settings
        .container_patches
        .iter()
        .cloned()
        .chain(given.list(ANNOTATION, ',').map(str::to_owned))
        .collect())
}

/// Each name with its `spec`.
pub fn find<'a>(
    settings: &Settings,
    given: Annotations<'_>,
    known: &'a BTreeMap<String, Value>,
) -> Result<Vec<(String, &'a Value)>, String> {
    let names = names(settings, given)?;
    let missing: Vec<String> = names
        .iter()
        .filter(|name| !known.contains_key(*name))
        .map(|name| format!("{name:?}"))
        .collect();
    if !missing.is_empty() {
        return Err(format!(
            "it appears some expected container patches are missing: [{}]",
            missing.join(" ")
        ));
    }
    Ok(names
        .into_iter()
        .filter_map(|name| known.get(&name).map(|spec| (name, spec)))
        .collect())
}

/// Applies the operations in one `part` of each patch.
pub fn apply(
    mut container: Value,
    patches: &[(String, &Value)],
    part: &str,
) -> Result<Value, String> {
    let operations = patches.iter().flat_map(|(name, spec)| {
        list(&spec[part])
            .iter()
            .enumerate()
            .map(move |(at, operation)| (name, at, operation))
    });
    for (count, (name, at, operation)) in operations.enumerate() {
        let done = if count < MAX_OPERATIONS {
            perform(&mut container, operation)
        } else {
            Err(format!("there are over {MAX_OPERATIONS} operations"))
        };
        done.map_err(|e| format!("could not apply patches [{name:?}]: {part}[{at}]: {e}"))?;
    }
    Ok(container)
}

fn perform(container: &mut Value, operation: &Value) -> Result<(), String> {
    let text = operation["value"]
        .as_str()
        .filter(|text| !text.is_empty())
        .unwrap_or("null");
    let value: Value = serde_json::from_str(text).map_err(|e| {
        format!("its value is not JSON; a string needs quotes inside the value: {e}")
    })?;
    let path = operation["path"].as_str().unwrap_or_default();
    if path.matches('/').count() > MAX_DEPTH {
        return Err("its path is too long".to_owned());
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
        return Err("the result is not a container of a usable size".to_owned());
    }
    Ok(())
}

fn run(container: &mut Value, operation: &Value) -> Result<(), String> {
    let operation =
        json_patch::PatchOperation::deserialize(operation).map_err(|e| e.to_string())?;
    json_patch::patch(container, &[operation]).map_err(|e| format!("{}: {}", e.path, e.kind))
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
    let children = list(value).iter().chain(
        value
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.values()),
    );
    children.map(|child| depth(child) + 1).max().unwrap_or(0)
}
