//! Finds resources that would get the same name in the KDS sync. Only one of them is sent.

use crate::{Settings, computed_labels};
use ikada_model::{Key, Kind, Labels, Mode, Resource, kind::kds, labels};
use ikada_world::World;

/// A warning for the write of a resource with these labels, if another resource has its display name.
pub fn collision(settings: &Settings, world: &World, key: &Key, given: &Labels) -> Option<String> {
    let keeps_name = matches!(key.kind, Kind::Mesh | Kind::Secret | Kind::GlobalSecret | Kind::Config);
    let is_synced = |flags: u8| key.kind.descriptor().kds & flags == flags && !keeps_name;
    let may_collide = match settings.mode {
        Mode::Global => is_synced(kds::G2Z),
        Mode::Zone { federated } => federated && is_synced(kds::Z2G),
    };
    let shown = given.get(labels::DISPLAY_NAME).filter(|shown| !shown.is_empty()).map_or(&*key.name, String::as_str);
    // The search is linear, so a resource under its own name pays for it only when it is created, and only if it is a policy.
    let is_plain = shown == &*key.name && (key.kind.descriptor().policy.is_none() || world.get(key).is_some());
    if !may_collide || is_plain || given.get("kuma.io/kds-sync").is_some_and(|sync| sync == "disabled") {
        return None;
    }
    let all = computed_labels(settings, key, given, &serde_json::Value::Null);
    let label = |name| all.get(name).map_or("", String::as_str);
    let collides = |r: &Resource| {
        let is_same = r.display_name() == shown && r.zone() == label(labels::ZONE) && r.namespace() == label(labels::NAMESPACE);
        is_same && r.key != *key && r.label("kuma.io/kds-sync") != Some("disabled")
    };
    let other = world.list_in(key.kind, &key.mesh).find(|r| collides(r))?;
    let unsent = std::cmp::max(&key.name, &other.key.name);
    Some(format!(
        "{} {} and {} have the same {} ({shown}), so {unsent} is not synced: delete the one whose label is wrong, and apply it without that label",
        key.kind,
        key.name,
        other.name(),
        labels::DISPLAY_NAME
    ))
}
