//! In a zone: the copies of the global's resources, and the zone's own resources beside them.

use crate::rules::Direction;
use ikada_model::{Key, Kind, Resource, labels};
use ikada_world::{Op, Put, World};
use ikada_zone_state::holds::Authority;
use std::{collections::BTreeSet, sync::Arc};

/// A copy that somebody else than the link has deleted or changed in a zone. REST allows that for
/// the older kinds, as Kuma's does.
pub(crate) fn tampered(before: &World, world: &World, written: &BTreeSet<Key>) -> Option<Key> {
    world
        .changes_since(before)
        .policy
        .iter()
        .find_map(|change| {
            let copy = change.before.as_ref().filter(|r| {
                !r.kind().descriptor().is_plugin() && r.label(labels::ORIGIN) == Some("global")
            })?;
            let is_other = change
                .after
                .as_ref()
                .is_none_or(|after| after.spec != copy.spec);
            (is_other && Direction::ToZone.carries(copy.kind()) && !written.contains(&copy.key))
                .then(|| copy.key.clone())
        })
}

pub(crate) fn is_written_on_global(world: &World, key: &Key) -> bool {
    world
        .get(key)
        .is_some_and(|r| Authority::of(r.kind(), &r.labels) == Authority::Global)
}

/// The zone's own resources that the store would delete together with a mesh. Not among them is
/// what the zone generates for a mesh: no controller would ever remove that, and it is generated
/// again if the mesh comes back.
pub(crate) fn own_resources<'w>(
    world: &'w World,
    mesh: &Key,
) -> impl Iterator<Item = &'w Arc<Resource>> {
    let is_generated = |r: &Resource| match r.kind() {
        Kind::MeshService | Kind::Workload => r
            .label(labels::MANAGED_BY)
            .is_some_and(|by| by.ends_with("-generator")),
        Kind::MeshTrust => r.status.value().pointer("/origin/kri").is_some(),
        kind => kind == Kind::Config || kind.descriptor().insight,
    };
    let is_copy =
        |r: &Resource| Direction::ToZone.carries(r.kind()) && Direction::ToZone.owns("", r);
    world
        .owned_by(mesh)
        .filter_map(|key| world.get(key))
        .filter(move |r| !is_generated(r) && !is_copy(r))
}

/// Lets a resource outlive its mesh. A write cannot remove an owner, so the resource becomes its
/// own.
pub(crate) fn detach(r: &Resource) -> Op {
    Op::Put(Put {
        owner: Some(r.key.clone()),
        times: Some((r.creation_time, r.modification_time)),
        ..Put::replacing(r, r.spec.clone())
    })
}

/// Logs that a mesh is deleted while the zone has resources of its own in it.
pub(crate) fn warn_of_orphans(world: &World, mesh: &Key) {
    if let (Some(example), count) = (
        own_resources(world, mesh).next(),
        own_resources(world, mesh).count(),
    ) {
        let mesh = &*mesh.name;
        let example = example.key.to_string();
        tracing::warn!(
            mesh,
            count,
            example,
            "the global has deleted a mesh; this zone keeps its own resources in it, which work \
             again if it is recreated"
        );
    }
}
