//! Tells whether a rotation has changed the keys since a backup. Proxies, zones and nodes that have
//! followed it would reject a cluster that is restored from that backup.

use super::{ClusterRotation, Rotation, cluster::RotationEnd};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_pki::token::KeyScope;
use ikada_world::{Op, Put, World};
use ikada_zone_state::zones;
use serde_json::json;

fn mesh_rotation_end() -> Key {
    Key::new(Kind::Config, "", "ikada-ca-rotation-end")
}

/// The end of a mesh's rotation only deletes. This write shows it to a node that was down.
pub fn mark_end_of_mesh_rotation() -> Op {
    let spec = json!({"id": uuid::Uuid::new_v4().to_string()});
    Op::Put(Put::new(
        mesh_rotation_end(),
        Labels::new(),
        Json::from(spec),
    ))
}

/// It changes with every step of a rotation. In a zone it also does when the global's reaches it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyVersions {
    /// The log index of the latest write, or 0.
    pub newest: u64,
    /// It shows a deletion.
    count: usize,
}

impl KeyVersions {
    /// Those of this world.
    pub fn of(world: &World) -> KeyVersions {
        let mut keys = vec![
            ClusterRotation::key(),
            RotationEnd::key(),
            mesh_rotation_end(),
        ];
        keys.extend(zones::credential_keys());

        for mesh in world.list(Kind::Mesh).map(|mesh| mesh.name()) {
            keys.push(Rotation::key(mesh));

            let scope = KeyScope::Dataplane {
                mesh: mesh.to_owned(),
            };
            let secrets = world.list_in(Kind::Secret, mesh);
            let successors = secrets.filter(|secret| scope.serial_of(secret.name()) > Some(1));
            keys.extend(successors.map(|secret| secret.key.clone()));
        }

        let stored = keys.iter().filter_map(|key| world.get(key));
        stored.fold(KeyVersions::default(), |all, resource| KeyVersions {
            newest: all.newest.max(resource.version),
            count: all.count + 1,
        })
    }
}
