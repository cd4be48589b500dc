//! The rules and warnings of the label by which a Mesh asks for the meanings of Kuma 3.0.

use crate::{AdmissionError, pipeline::Draft};
use ikada_model::{
    JsonExt, Key, Kind, Labels, Resource, Violations,
    labels::{DISPLAY_NAME, POLICY_ROLE, SEMANTICS},
    mesh::{SELECTED_BY_LABELS, V2, V3, V3_SETTING, asks_for_v3, lacks_display_name},
    policy::reach::are_labels_of_producer,
};
use ikada_world::World;
use serde_json::Value;

/// A misspelled value is rejected, because the mesh would run without identities.
pub(crate) fn check_setting(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind != Kind::Mesh {
        return;
    }
    match draft.labels.get(SEMANTICS).map(String::as_str) {
        Some(V3) if draft.spec()["meshServices"]["mode"] != "Exclusive" => out.add(
            "meshServices.mode",
            format!("must be Exclusive in a Mesh with {V3_SETTING}"),
        ),
        None | Some(V2 | V3) => {}
        Some(_) => out.add(
            format!("labels[{SEMANTICS:?}]"),
            format!("must be {V2} or {V3}"),
        ),
    }
}

pub(crate) fn compute_display_name(draft: &mut Draft<'_>) -> Result<(), AdmissionError> {
    draft
        .cx
        .world
        .add_display_name(draft.key, draft.labels.to_mut());
    Ok(())
}

/// Whether these labels have the display name that a v3 mesh computes.
pub(crate) fn has_computed_display_name(key: &Key, labels: &Labels) -> bool {
    SELECTED_BY_LABELS.contains(&key.kind)
        && labels
            .get(DISPLAY_NAME)
            .is_some_and(|shown| **shown == *key.name)
}

/// A display name is immutable. Without this, a mesh that has left v3 would reject the files that
/// it has accepted before.
pub(crate) fn keep_display_name(draft: &mut Draft<'_>) -> Result<(), AdmissionError> {
    let key = draft.key;
    let was_computed = draft
        .current
        .is_some_and(|stored| has_computed_display_name(key, &stored.labels));
    if was_computed && lacks_display_name(key.kind, &draft.labels) {
        draft
            .labels
            .to_mut()
            .insert(DISPLAY_NAME.to_owned(), key.name.to_string());
    }
    Ok(())
}

/// The warning for a write that takes the meanings of Kuma 3.0 from a Mesh.
pub(crate) fn lost_setting(before: &World, new: &Resource) -> Option<String> {
    let is_lost = new.kind() == Kind::Mesh && before.is_v3(new.name()) && !asks_for_v3(&new.labels);
    is_lost.then(|| {
        format!(
            "labels: this write removes {V3_SETTING}. Inbounds without tags lose their \
             MeshServices, a denial by display name misses the proxies that register from now \
             on, and MeshIdentities work only if meshServices.mode is Exclusive"
        )
    })
}

/// The warning for a consumer's policy that Kuma 3.0 would apply to all clients.
pub(crate) fn would_be_producer(world: &World, policy: &Resource, spec: &Value) -> Option<String> {
    if policy.label(POLICY_ROLE) != Some("consumer") || world.is_v3(policy.mesh()) {
        return None;
    }
    let is_own = |item: &Value| {
        let target = &item["targetRef"];
        matches!(target["kind"].text(), "MeshService" | "MeshHTTPRoute")
            && are_labels_of_producer(policy.namespace(), &target["labels"])
    };
    let items = spec["to"].items();
    (!items.is_empty() && items.iter().all(is_own)).then(|| {
        format!(
            "spec.to: with labels, the policy applies only to the clients in its namespace. For \
             all clients, refer to the service by name, or give the Mesh {V3_SETTING}"
        )
    })
}
