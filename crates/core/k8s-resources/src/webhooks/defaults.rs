//! The webhook that shows defaults and computed labels on an object.

use super::{Operation, Request, Response};
use crate::{
    Refusal, Zone,
    convert::set_labels,
    labels::{self, Place},
};
use ikada_model::kinds;
use serde_json::{Value, json};

/// Adds to `target` the fields that `after` has and `before` lacks. Everything else stays as the
/// user wrote it, so that validation sees it.
fn add_defaults(target: &mut Value, before: &Value, after: &Value) {
    match (target, after) {
        (Value::Object(target), Value::Object(after)) => {
            for (name, value) in after {
                match (target.get_mut(name), before.get(name)) {
                    (Some(inner), was) => add_defaults(inner, was.unwrap_or(&Value::Null), value),
                    (None, None) => drop(target.insert(name.clone(), value.clone())),
                    (None, Some(_)) => {}
                }
            }
        }
        (Value::Array(target), Value::Array(after)) => {
            target
                .iter_mut()
                .zip(after)
                .enumerate()
                .for_each(|(i, (inner, value))| add_defaults(inner, &before[i], value));
        }
        _ => {}
    }
}

/// The object of a request, with its defaults and computed labels. As in Kuma, only the role
/// overwrites a label that the object has.
///
/// # Errors
/// The user may not write it in this place.
pub fn defaulted(zone: &Zone, request: &Request<'_>) -> Result<Value, Refusal> {
    let given = request.object();
    let mut object = request.object_json().clone();
    // The control plane writes the status of objects that it has refused, and they stay as they
    // are.
    let is_left_alone = request.is(Operation::Delete)
        || request.is_finalizing()
        || (request.is_privileged(zone) && request.keeps_content());
    let Some(kind) = given.resource_kind().filter(|_| !is_left_alone) else {
        return Ok(object);
    };
    // The origin is checked before it is filled in.
    request.check_operation(zone, kind)?;
    // A spec that cannot be read is refused by the validating webhook.
    let canonical = kinds::spec_of(kind)
        .canonical(&given.resource_spec(kind))
        .unwrap_or_default();
    if let Some(spec) = object.get_mut("spec").filter(|_| canonical.is_object()) {
        add_defaults(
            spec,
            &canonical,
            &ikada_admission::with_defaults(kind, &given.metadata.labels, &canonical),
        );
    }
    let place = Place {
        namespace: &given.metadata.namespace,
        ..Place::of(kind, given)
    };
    let mut all = labels::given(given);
    // Only a privileged user gets here with a policy that has no role. It is refused when it is
    // taken in.
    if labels::complete(zone, place, &canonical, &mut all).is_ok()
        && let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut)
    {
        set_labels(metadata, all);
    }
    Ok(object)
}

/// Answers `/default-kuma-io-v1alpha1-mesh`.
pub fn default(zone: &Zone, request: &Request<'_>) -> Response {
    let object = defaulted(zone, request);
    let changed = |path: &str| {
        let value = object
            .as_ref()
            .ok()?
            .pointer(path)
            .filter(|value| request.object_json().pointer(path) != Some(value))?;
        Some(json!({"op": "add", "path": path, "value": value}))
    };
    let patch: Vec<Value> = ["/metadata/labels", "/metadata/annotations", "/spec"]
        .into_iter()
        .filter_map(changed)
        .collect();
    let response = request.respond(object.map(|_| Vec::new()));
    if patch.is_empty() {
        response
    } else {
        response.with_patch(&patch.into())
    }
}
