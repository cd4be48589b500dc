//! Finds what works only in a mesh that has the meanings of Kuma 3.0, and names that setting.

use super::Check;
use crate::identity::has_identities;
use ikada_model::{
    Dataplane, JsonExt, Kind, MeshService, Mode, Resource,
    labels::{DISPLAY_NAME, ENV, MANAGED_BY, NAMESPACE, WORKLOAD},
    mesh::{SELECTED_BY_LABELS, V3_SETTING},
    violation::Place,
};
use serde_json::Value;

pub(super) fn check(check: &Check<'_>) {
    let resource = check.resource;
    if check.mesh.is_v3() {
        return;
    }
    if resource.kind() == Kind::MeshIdentity && !has_identities(check.mesh) {
        check.tell(
            "spec",
            &format!(
                "no proxy gets this identity unless the Mesh has meshServices.mode Exclusive or \
                 {V3_SETTING}"
            ),
        );
    }
    if resource.spec.text().contains(DISPLAY_NAME) {
        let is_flat = !resource.kind().descriptor().is_plugin();
        let root = Place::Root(if is_flat { "" } else { "spec" });
        references(check, &resource.spec.parsed(), &root);
    }
    if check.mode != Mode::Global && resource.kubernetes_uid().is_none() {
        inbounds_without_tags(check);
    }
}

/// Visits every reference and selector of a spec, so that no kind has to list its own.
fn references(check: &Check<'_>, value: &Value, at: &Place<'_>) {
    for (index, item) in check.bounded(value.items().iter().enumerate()) {
        references(check, item, &Place::Index(at, index));
    }
    for (name, field) in check.bounded(value.as_object().into_iter().flatten()) {
        let at = Place::Field(at, name);
        match name.as_str() {
            "labels" => {
                if let Some(kind) = Kind::by_name(value["kind"].text()) {
                    display_name(check, kind, field, &at);
                }
            }
            "dataplane" | "dataplaneLabels" => {
                display_name(check, Kind::Dataplane, &field["matchLabels"], &at);
            }
            "meshService" => display_name(check, Kind::MeshService, &field["matchLabels"], &at),
            _ => references(check, field, &at),
        }
    }
}

fn display_name(check: &Check<'_>, kind: Kind, labels: &Value, at: &Place<'_>) {
    let Some(name) = labels[DISPLAY_NAME].as_str() else {
        return;
    };
    if !SELECTED_BY_LABELS.contains(&kind) || labels.get(NAMESPACE).is_some() {
        return;
    }
    let lacks_label = |resource: &Resource| match check.mode {
        // The sync adds the label, so a global sees it even if the zone lacks it.
        Mode::Global => {
            resource.label(ENV) == Some("universal") && resource.label(MANAGED_BY).is_none()
        }
        Mode::Zone { .. } => resource.label(DISPLAY_NAME).is_none(),
    };
    check.note(kind);
    let named = check.world.with_display_name(kind, check.mesh_name, name);
    let mut named = check.bounded(named).peekable();
    // A proxy that registers later cannot bring the label along.
    let is_awaited = kind == Kind::Dataplane && named.peek().is_none();
    if is_awaited || named.any(|resource| lacks_label(resource)) {
        check.warn(
            &at.to_string(),
            &format!(
                "on Universal, {DISPLAY_NAME} is computed for {kind} {name:?} in its own zone \
                 only if the Mesh has {V3_SETTING}"
            ),
        );
    }
}

fn inbounds_without_tags(check: &Check<'_>) {
    let resource = check.resource;
    let Some(dataplane) = resource.view::<Dataplane>() else {
        return;
    };
    let Some(workload) = resource.label(WORKLOAD) else {
        return;
    };
    if dataplane.networking.inbound.is_empty() || !dataplane.services().is_empty() {
        return;
    }
    let is_selected = check
        .find(Kind::MeshService, workload)
        .into_iter()
        .chain(std::iter::once_with(|| check.all(Kind::MeshService)).flatten())
        .filter_map(|service| service.view::<MeshService>())
        .any(|service| service.selector.inbounds(resource).is_some());
    if !is_selected {
        check.warn(
            "networking.inbound",
            &format!(
                "no MeshService selects these inbounds. One is generated for the workload only \
                 if the Mesh has {V3_SETTING}, or with experimental.inboundTagsDisabled"
            ),
        );
    }
}
