//! Runs the controllers of services on a copy of the world, to preview their result.

use crate::{ServiceOptions, changes::Work, planner::MeshPlanner};
use ikada_model::{Json, Kind, Resource, kinds::mesh_identity::MeshIdentityStatus};
use ikada_world::{Command, EntryMeta, Op, Put, World};

/// What one controller writes is another's input, but no chain is longer than this.
const ROUNDS: usize = 8;

/// The world with the MeshServices, virtual IPs and host names that the leader would derive from
/// it. Nothing is stored.
pub fn settle(mut world: World, options: &ServiceOptions) -> World {
    let mut planner = MeshPlanner::new(options, &mut Vec::new());
    let meshes: Vec<_> = world
        .list(Kind::Mesh)
        .map(|mesh| mesh.key.name.clone())
        .collect();
    for _ in 0..ROUNDS {
        planner.start_over(&world);
        let before = world.index();
        for mesh in &meshes {
            // Another attempt would use up the budget again.
            if planner.is_stopped(mesh) {
                continue;
            }
            let ops = planner.plan(&world, mesh, &Work::WHOLE, options).ops;
            apply(&mut world, ops);
            let ops = world
                .list_in(Kind::MeshIdentity, mesh)
                .filter_map(|identity| take_into_use(identity))
                .collect();
            apply(&mut world, ops);
        }
        if world.index() == before {
            break;
        }
    }
    world
}

fn apply(world: &mut World, ops: Vec<Op>) {
    if !ops.is_empty() {
        let entry = EntryMeta {
            index: world.index() + 1,
            time: ikada_model::now(),
        };
        // A rejected command changes nothing, and the next round plans it again.
        let _ = world.advance(
            entry,
            &Command {
                id: u128::from(entry.index).to_be_bytes(),
                ops,
            },
        );
    }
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
