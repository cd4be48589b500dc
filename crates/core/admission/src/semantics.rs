//! The rules and warnings of the label by which a Mesh asks for the meanings of Kuma 3.0.

use crate::{AdmissionError, pipeline::Draft};
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, Labels, Resource, Violations,
    labels::{DISPLAY_NAME, POLICY_ROLE, SEMANTICS, WORKLOAD},
    mesh::{SELECTED_BY_LABELS, V2, V3, V3_SETTING, asks_for_v3, lacks_display_name},
    policy::reach::are_labels_of_producer,
};
use ikada_world::World;
use ikada_zone_state::sync::reader::Reader;
use serde_json::Value;

/// A misspelled or forgotten value is rejected, because the mesh would run without identities.
pub(crate) fn check_setting(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind != Kind::Mesh {
        return;
    }
    let at = format!("labels[{SEMANTICS:?}]");
    let was_v3 = draft.cx.world.is_v3(&draft.key.name);
    let is_file_of_v3 = ["meshServices", "mtls"]
        .iter()
        .all(|field| draft.spec().get(field).is_none());
    match draft.labels.get(SEMANTICS).map(String::as_str) {
        Some(V3) if draft.spec()["meshServices"]["mode"] != "Exclusive" => out.add(
            "meshServices.mode",
            format!("must be Exclusive in a Mesh with {V3_SETTING}"),
        ),
        None if was_v3 && is_file_of_v3 => out.add(
            at,
            format!("without it the mesh would answer plain text: keep {V3}, or confirm with {V2}"),
        ),
        None | Some(V2 | V3) => {}
        Some(_) => out.add(at, format!("must be {V2} or {V3}")),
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

/// The warnings for a write that gives a stored Mesh the meanings of Kuma 3.0.
pub(crate) fn gained_setting(before: &World, new: &Resource) -> Vec<String> {
    let mesh = new.name();
    let is_gained = new.kind() == Kind::Mesh && asks_for_v3(&new.labels) && !before.is_v3(mesh);
    if !is_gained {
        return Vec::new();
    }
    let has_two_names = |dataplane: &Resource| {
        let mut services = dataplane
            .view::<Dataplane>()
            .into_iter()
            .flat_map(Dataplane::services);
        let workload = dataplane.label(WORKLOAD);
        workload.is_some_and(|workload| services.any(|service| service != workload))
    };
    let of_tokens = before
        .list_in(Kind::Dataplane, mesh)
        .find(|dataplane| dataplane.namespace().is_empty() && has_two_names(dataplane))
        .map(|dataplane| {
            format!(
                "labels: a proxy whose service tag differs from its workload, such as {:?}, \
                 cannot register again with a token that names only one of them",
                dataplane.display_name()
            )
        });
    let of_zones = before
        .list(Kind::ZoneInsight)
        .find(|insight| Reader::of_insight(insight).is_some_and(|zone| !zone.knows_v3()))
        .map(|zone| {
            format!(
                "labels: a zone that does not know {V3_SETTING}, such as {:?}, may apply a \
                 restriction by display name to all its proxies. Run `ikadactl check`",
                zone.name()
            )
        });
    of_tokens.into_iter().chain(of_zones).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Json;
    use serde_json::json;

    fn mesh() -> Resource {
        Resource::new(Key::new(Kind::Mesh, "", "m"), Json::default())
            .with_labels([(SEMANTICS.to_owned(), V3.to_owned())].into())
    }

    #[test]
    fn the_switch_names_a_proxy_and_a_zone_that_it_may_cut_off() {
        let spec = json!({"networking": {"inbound": [{"tags": {"kuma.io/service": "batch"}}]}});
        let proxy = Resource::new(Key::new(Kind::Dataplane, "m", "vm"), spec.into())
            .with_labels([(WORKLOAD.to_owned(), "batch-v1".to_owned())].into());
        let insight = json!({"subscriptions": [{"config": "{}"}], "sync": {"protocol": "kuma"}});
        let zone = Resource::new(Key::new(Kind::ZoneInsight, "", "old"), insight.into());
        let world = World::empty().with_resource(proxy).with_resource(zone);
        let warnings = gained_setting(&world, &mesh()).concat();
        assert!(
            warnings.contains("\"vm\"") && warnings.contains("\"old\""),
            "{warnings}"
        );
        assert!(gained_setting(&world.with_resource(mesh()), &mesh()).is_empty());
    }
}
