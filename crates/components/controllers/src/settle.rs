//! Runs the controllers of services on a copy of the world, to preview their result.

use crate::{ServiceOptions, changes::Dirty, planner::MeshPlanner};
use ikada_model::{Json, Kind, Resource, kinds::mesh_identity::MeshIdentityStatus};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use std::mem::take;

/// What one controller writes is another's input, but no chain is longer than this.
const ROUNDS: usize = 8;

/// The world with the MeshServices, virtual IPs and host names that the leader would derive from
/// it. Nothing is stored.
pub fn settle(mut world: World, options: &ServiceOptions) -> World {
    let mut planner = MeshPlanner::new(options, &mut Vec::new());
    let mut dirty = Dirty {
        all: true,
        ..Dirty::default()
    };

    for _ in 0..ROUNDS {
        if take(&mut dirty.all) {
            planner.start_over(&world);
            for mesh in world.list(Kind::Mesh) {
                dirty.whole(mesh.key.name.clone());
            }
        }

        for (mesh, part) in take(&mut dirty.meshes) {
            // Another attempt would use up the budget again.
            if planner.is_stopped(&mesh) {
                continue;
            }

            let ops = planner.plan(&world, &mesh, &part, options).ops;
            apply(&mut world, ops, &mut dirty);
            let ops = world
                .list_in(Kind::MeshIdentity, &mesh)
                .filter_map(|identity| take_into_use(identity))
                .collect();
            apply(&mut world, ops, &mut dirty);
        }
    }
    world
}

/// Writes to the world, and adds to `dirty` what the next round must plan.
fn apply(world: &mut World, ops: Vec<Op>, dirty: &mut Dirty) {
    if ops.is_empty() {
        return;
    }

    let entry = EntryMeta {
        index: world.index() + 1,
        time: ikada_model::now(),
    };
    let id = u128::from(entry.index).to_be_bytes();
    let (changes, outcome) = world.advance(entry, &Command { id, ops });

    dirty.touched(&changes, world);
    // A rejected command changes nothing, and the next round plans it again.
    dirty.all |= outcome.is_err();
}

/// The leader uses the next terms of an identity only after the proxies have acknowledged them. A
/// preview shows the state after that.
fn take_into_use(identity: &Resource) -> Option<Op> {
    let mut status = MeshIdentityStatus::of(identity);
    status.in_use = Some(status.next.take()?);
    let status = Some(Json::from_value(&serde_json::to_value(status).ok()?));
    let times = Some((identity.creation_time, identity.modification_time));
    Some(Op::Put(Put {
        status,
        times,
        ..Put::new(
            identity.key.clone(),
            identity.labels.clone(),
            identity.spec.clone(),
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        changes::Work,
        testing::{self, dataplane, labelled, put},
    };
    use ikada_model::labels::WORKLOAD;
    use serde_json::json;

    #[test]
    fn a_plan_of_the_whole_mesh_finds_nothing_left_to_write() {
        let options = ServiceOptions::default();
        let generator =
            json!({"selector": {"meshService": {}}, "template": "{{ .DisplayName }}.x"});
        let multi_zone = json!({
            "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}},
            "ports": [{"port": 80}],
        });

        for mode in ["Disabled", "Everywhere", "Exclusive"] {
            let ops = vec![
                put(Kind::Mesh, "", "m", json!({"meshServices": {"mode": mode}})),
                put(Kind::HostnameGenerator, "", "names", generator.clone()),
                put(Kind::MeshMultiZoneService, "m", "all", multi_zone.clone()),
                labelled(dataplane("web-1", "web", 80), &[(WORKLOAD, "web")]),
                dataplane("db-1", "db", 5432),
            ];

            let world = settle(testing::apply(&World::empty(), ops), &options);

            let mut planner = MeshPlanner::new(&options, &mut Vec::new());
            planner.start_over(&world);
            let left = planner.plan(&world, "m", &Work::WHOLE, &options).ops;
            assert!(left.is_empty(), "{mode}: {left:?}");
        }
    }
}
