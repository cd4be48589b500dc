//! Finds resources that would get the same name in the KDS sync. Only one of them is sent.

use ikada_model::{Mode, Resource, kind::kds, labels};
use ikada_world::World;
use ikada_zone_state::{
    sync::{export::is_kept_local, rules::has_flags},
    zones::keeps_name,
};

/// A warning for the write of a resource, if another one has its display name.
pub(crate) fn collision(
    mode: Mode,
    world: &World,
    new: &Resource,
    is_created: bool,
) -> Option<String> {
    let key = &new.key;
    let is_synced = |flags: u8| has_flags(key.kind, flags) && !keeps_name(key.kind);
    let may_collide = match mode {
        Mode::Global => is_synced(kds::G2Z),
        Mode::Zone { federated } => federated && is_synced(kds::Z2G),
    };
    let shown = new.display_name();
    // A resource under its own name is told only when it is created, and only if it is a policy.
    let is_plain = shown == &*key.name && (key.kind.descriptor().policy.is_none() || !is_created);
    if !may_collide || is_plain || is_kept_local(new) {
        return None;
    }
    let collides = |r: &Resource| {
        let is_same = r.zone() == new.zone() && r.namespace() == new.namespace();
        is_same && r.key != *key && !is_kept_local(r)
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
