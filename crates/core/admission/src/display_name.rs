//! Finds resources that would get the same name in the KDS sync. Only one of them is sent.

use ikada_model::{Kind, Mode, Resource, kind::kds, labels};
use ikada_world::World;

/// A warning for the write of a resource, if another one has its display name.
pub(crate) fn collision(
    mode: Mode,
    world: &World,
    new: &Resource,
    is_created: bool,
) -> Option<String> {
    let key = &new.key;
    let keeps_name = matches!(
        key.kind,
        Kind::Mesh | Kind::Secret | Kind::GlobalSecret | Kind::Config
    );
    let is_synced = |flags: u8| key.kind.descriptor().kds & flags == flags && !keeps_name;
    let may_collide = match mode {
        Mode::Global => is_synced(kds::G2Z),
        Mode::Zone { federated } => federated && is_synced(kds::Z2G),
    };
    let shown = new.display_name();
    // A resource under its own name is told only when it is created, and only if it is a policy.
    let is_plain = shown == &*key.name && (key.kind.descriptor().policy.is_none() || !is_created);
    if !may_collide || is_plain || new.label("kuma.io/kds-sync") == Some("disabled") {
        return None;
    }
    let collides = |r: &Resource| {
        let is_same = r.zone() == new.zone() && r.namespace() == new.namespace();
        is_same && r.key != *key && r.label("kuma.io/kds-sync") != Some("disabled")
    };
    let other = world
        .with_display_name(key.kind, &key.mesh, shown)
        .find(|r| collides(r))?;
    let (_, unsent) = std::cmp::max(
        (shown != new.name(), new.name()),
        (shown != other.name(), other.name()),
    );
    Some(format!(
        "{} {} and {} have the same {} ({shown}), so {unsent} is not synced: delete the one whose \
         label is wrong, and apply it without that label",
        key.kind,
        key.name,
        other.name(),
        labels::DISPLAY_NAME
    ))
}
