//! Adds the display names that admission has not computed in a v3 mesh: those of resources that are
//! older than the mesh's setting, and those of imported ones.

use ikada_model::{
    Key, Labels,
    mesh::{SELECTED_BY_LABELS, lacks_display_name},
};
use ikada_world::{Expect, Op, Put, World};
use std::collections::BTreeSet;

/// Whether the stored resource with this key still has to get its display name.
pub fn is_missing(world: &World, key: &Key) -> bool {
    SELECTED_BY_LABELS.contains(&key.kind)
        && world.is_v3(&key.mesh)
        && world
            .get(key)
            .is_some_and(|stored| lacks_display_name(key.kind, &stored.labels))
}

/// Adds the writes to the operations of a plan. A command can replace a version only once, so a
/// resource that the plan writes anyway gets its name there.
pub fn plan(world: &World, mesh: &str, ops: &mut Vec<Op>) {
    if !world.is_v3(mesh) {
        return;
    }
    let mut written = BTreeSet::new();
    for op in ops.iter_mut() {
        if let Op::Put(put) = op {
            world.add_display_name(&put.key, &mut put.labels);
        }
        if matches!(op, Op::Put(_) | Op::Delete { .. }) {
            written.insert(op.key().clone());
        }
    }
    for stored in SELECTED_BY_LABELS
        .into_iter()
        .flat_map(|kind| world.list_in(kind, mesh))
    {
        if lacks_display_name(stored.kind(), &stored.labels) && !written.contains(&stored.key) {
            let mut labels = Labels::clone(&stored.labels);
            world.add_display_name(&stored.key, &mut labels);
            ops.push(Op::Put(Put {
                expect: Expect::Version(stored.version),
                ..Put::new(stored.key.clone(), labels, stored.spec.clone())
            }));
        }
    }
}
