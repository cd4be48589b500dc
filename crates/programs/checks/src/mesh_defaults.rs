//! Tells how a mesh adopts the latest defaults. An older mesh works as it did, so this is a note
//! and not a finding.

use ikada_api_types::check::CheckReport;
use ikada_model::{
    Kind, Mode,
    labels::DEFAULTS,
    mesh::{DEFAULTS_RELEASE, has_older_defaults},
};
use ikada_world::World;

/// Returns one note for each mesh with older defaults. A zone leaves that to its global.
pub fn notes_on_defaults(world: &World, mode: Mode) -> Vec<String> {
    if mode.is_federated() {
        return Vec::new();
    }
    world
        .list(Kind::Mesh)
        .filter(|mesh| has_older_defaults(&mesh.labels))
        .take(CheckReport::LISTED)
        .map(|mesh| note(mesh.name()))
        .collect()
}

fn note(mesh: &str) -> String {
    let latest = DEFAULTS_RELEASE;
    format!(
        "Mesh {mesh:?} lacks the defaults of {latest} for failover, retries and limits. When all \
         nodes, zones and sidecars are upgraded, give it the label `{DEFAULTS}: {latest}`. \
         `ikadactl diff -f FILE` previews that."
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
    fn an_older_mesh_gets_a_note_where_it_can_be_edited() {
        assert!(notes(Labels::new(), Mode::Global)[0].contains("ikada.io/defaults: 0.5.0"));
        assert!(notes(installed::labels(), Mode::Global).is_empty());
        assert!(notes(Labels::new(), Mode::Zone { federated: true }).is_empty());
    }
}
