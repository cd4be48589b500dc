//! Stores Kuma's copies of what the global has sent. A passive control plane cannot ask the global,
//! which would take a second connection of the zone for the successor of Kuma's.

use super::{Obstacle, completeness::system_objects};
use crate::leader::Leader;
use ikada_admission::{Context, Origin, WriteRequest, admit};
use ikada_k8s_resources::{MIRROR, Object};
use ikada_model::{Key, Kind, labels};
use ikada_world::{Expect, Op, Put, World};
use ikada_zone_state::{
    sync::rules::Direction,
    zones::{Peer, may_cross},
};
use std::collections::HashMap;

/// A command is proposed when it has this many operations, or bytes of specs.
const BATCH_OPS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

/// The version of each object that the store has, so that only changes are admitted again.
#[derive(Default)]
pub(super) struct GlobalCopies(HashMap<Key, String>);

/// As in the sync, a mesh comes after its keys and policies.
fn kinds() -> Vec<Kind> {
    let mut kinds: Vec<Kind> = Direction::ToZone
        .kinds()
        .filter(|kind| !kind.descriptor().insight && *kind != Kind::Config)
        .collect();
    kinds.sort_by_key(|kind| *kind == Kind::Mesh);

    kinds
}

fn key_of(object: &Object) -> Option<Key> {
    let is_of_global = object.metadata.label(labels::ORIGIN) == Some("global");

    object
        .synced_key()
        .filter(|key| is_of_global && may_cross(key))
}

/// Returns `None` if the store has the resource as it is.
async fn write_of(world: &World, key: &Key, object: &Object) -> Result<Option<Op>, Obstacle> {
    let labels = object.resource_labels();
    let spec = object.resource_spec(key.kind);
    let request = WriteRequest::copied(Origin::Sync, key, &labels, &spec);
    let admitted = admit(Context::offline(), request)
        .await
        .map_err(|error| Obstacle::Copies(format!("{key}: {error}")))?;

    let spec = admitted.put.spec;
    let is_stored = world
        .get(key)
        .is_some_and(|stored| stored.labels == labels && stored.spec == spec);

    Ok((!is_stored).then(|| Op::Put(Put::new(key.clone(), labels, spec))))
}

fn batches(ops: Vec<Op>) -> Vec<Vec<Op>> {
    let mut batches: Vec<Vec<Op>> = Vec::new();
    let mut bytes = 0;

    for op in ops {
        let size = match &op {
            Op::Put(put) => put.spec.text().len(),
            _ => 0,
        };
        bytes += size;
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_OPS && bytes <= BATCH_BYTES => batch.push(op),
            _ => {
                batches.push(vec![op]);
                bytes = size;
            }
        }
    }

    batches
}

impl GlobalCopies {
    /// Makes the store's resources of the global equal to Kuma's.
    pub(super) async fn refresh(&mut self, leader: &Leader) -> Result<(), Obstacle> {
        let store = &leader.runtime.store;
        let world = store.world();
        let mut versions = HashMap::new();
        let mut ops = Vec::new();

        // Without this record the meshes would count as the zone's own, and it would never sync.
        if Peer::read(&world, None).is_none() {
            ops.push(Peer::default().write(&world, None));
        }

        for kind in kinds() {
            for object in system_objects(leader, kind).await? {
                let Some(key) = key_of(&object) else { continue };
                let version = &object.metadata.resource_version;
                let is_known = self.0.get(&key) == Some(version) && world.get(&key).is_some();

                // What the mirror has left after an earlier takeover lacks its private keys.
                if !is_known && object.metadata.label(MIRROR).is_none() {
                    ops.extend(write_of(&world, &key, &object).await?);
                }
                versions.insert(key, version.clone());
            }
        }

        let gone = kinds()
            .into_iter()
            .flat_map(|kind| world.list(kind))
            .filter(|stored| stored.label(labels::ORIGIN) == Some("global"))
            .filter(|stored| may_cross(&stored.key) && !versions.contains_key(&stored.key));
        ops.extend(gone.map(|stored| Op::Delete {
            key: stored.key.clone(),
            expect: Expect::Any,
        }));

        for ops in batches(ops) {
            let proposed = store.propose_ops(ops).await;
            proposed.map_err(|error| Obstacle::Copies(error.to_string()))?;
        }

        self.0 = versions;
        Ok(())
    }
}
