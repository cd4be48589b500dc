//! Tells how a mesh with Kuma's mode gets Ikada's. It works as it did, so this is a note and not a
//! finding.

use ikada_api_types::check::CheckReport;
use ikada_model::{Kind, Mode, labels::DEFAULTS, mesh::MeshBehaviour};
use ikada_world::World;

/// Returns one note for each mesh with Kuma's mode. A zone leaves that to its global.
pub fn notes_on_defaults(world: &World, mode: Mode) -> Vec<String> {
    if mode.is_federated() {
        return Vec::new();
    }
    world
        .list(Kind::Mesh)
        .filter(|mesh| !MeshBehaviour::of(&mesh.labels).is_ikada())
        .take(CheckReport::LISTED)
        .map(|mesh| note(mesh.name()))
        .collect()
}

fn note(mesh: &str) -> String {
    format!(
        "Mesh {mesh:?} has Kuma's mode, in which a retry can repeat a POST. To change that, give \
         it the label `{DEFAULTS}: ikada`. `ikadactl diff -f FILE` previews that."
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Key, Labels, Timestamp, mesh::installed};
    use ikada_world::{Command, EntryMeta, Op, Put};
    use serde_json::json;

    fn notes(labels: Labels, mode: Mode) -> Vec<String> {
        let key = Key::new(Kind::Mesh, "", "m");
        let ops = vec![Op::Put(Put::new(key, labels, json!({}).into()))];
        let entry = EntryMeta {
            index: 1,
            time: Timestamp::ZERO,
        };
        let (world, ..) = World::empty().apply(entry, &Command { id: [1; 16], ops });
        notes_on_defaults(&world, mode)
    }

    #[test]
    fn a_mesh_with_kumas_mode_gets_a_note_where_it_can_be_edited() {
        assert!(notes(Labels::new(), Mode::Global)[0].contains("ikada.io/defaults: ikada"));
        assert!(notes(installed::labels(), Mode::Global).is_empty());
        assert!(notes(Labels::new(), Mode::Zone { federated: true }).is_empty());
    }
}
