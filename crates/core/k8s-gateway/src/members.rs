//! Keeps gateways and routes editable during a rolling upgrade. The store rejects a field that one
//! of its members does not know, so a plan does without such fields until all do.

use crate::{Id, Input, Type};
use ikada_k8s_resources::join;
use ikada_model::{Kind, own_fields::OwnField};
use serde_json::Value;

/// What a status says meanwhile.
pub(crate) const UPGRADING: &str =
    "newer features take effect when all members of the control plane are upgraded";

/// Returns the fields that a MeshGateway or a MeshHTTPRoute cannot have yet. One that is in force
/// already is never taken away.
pub(crate) fn unusable_fields(input: Input<'_>, id: &Id, mesh: &str) -> Vec<&'static OwnField> {
    let (kind, name) = match id.of {
        Type::MeshGateway => (Kind::MeshGateway, id.name.clone()),
        _ => (Kind::MeshHTTPRoute, join(&id.name, &id.namespace)),
    };
    let stored = input.world.find(kind, mesh, &name);
    let is_in_force = |field: &OwnField| stored.is_some_and(|one| field.is_set(&one.spec.parsed()));
    let missing = input.members.missing_fields(kind);
    missing.filter(|field| !is_in_force(field)).collect()
}

/// Replaces these fields as for a zone that lacks them. Returns whether the object had one.
pub(crate) fn fall_back(fields: &[&OwnField], object: &mut Value) -> bool {
    let spec = &mut object["spec"];
    let has_one = fields.iter().any(|field| field.is_set(spec));
    fields.iter().for_each(|field| field.fall_back(spec));
    has_one
}
