//! What the translation of one resource must know about the others of its mesh.

use super::{Draft, draft::is_set, selection};
use crate::sync::{export::Exporter, item::Item, reader::Reader, rules::Direction};
use ikada_model::{Key, Kind, Resource, labels, mesh::asks_for_v3};
use ikada_world::World;
use std::collections::BTreeSet;

/// The facts about one mesh, for one peer. When they change, the mesh is translated again.
#[derive(Default, PartialEq, Eq)]
pub struct MeshFacts {
    /// The mesh has the meanings of Kuma 3.0.
    pub(super) is_v3: bool,
    /// The mesh has `mtls`, under which an inbound without `rules` obeys older permissions.
    pub(super) has_mtls: bool,
    /// The kinds of which a restriction is sent with a wider target, and so has less precedence.
    pub(super) widened_kinds: BTreeSet<Kind>,
    /// The MeshOpenTelemetryBackends.
    pub(super) collectors: Vec<Item>,
}

/// The mesh that a resource is, or is in.
pub fn mesh_of(key: &Key) -> &str {
    if key.kind == Kind::Mesh {
        &key.name
    } else {
        &key.mesh
    }
}

impl MeshFacts {
    /// The kinds from which they follow.
    pub const KINDS: [Kind; 4] = [
        Kind::Mesh,
        Kind::MeshOpenTelemetryBackend,
        Kind::MeshTLS,
        Kind::MeshPassthrough,
    ];

    /// Reads what is sent of one mesh.
    pub fn of<'a>(reader: &Reader, sent: impl IntoIterator<Item = &'a Item>) -> MeshFacts {
        let sent = Vec::from_iter(sent);
        let of_kind = |kind: Kind| {
            sent.iter()
                .copied()
                .filter(move |item| item.key.kind == kind)
        };
        let mut facts = MeshFacts {
            is_v3: of_kind(Kind::Mesh).any(|mesh| asks_for_v3(&mesh.labels)),
            has_mtls: of_kind(Kind::Mesh)
                .any(|mesh| is_set(&mesh.spec.value()["mtls"]["enabledBackend"])),
            widened_kinds: BTreeSet::new(),
            collectors: of_kind(Kind::MeshOpenTelemetryBackend).cloned().collect(),
        };
        for policy in of_kind(Kind::MeshTLS).chain(of_kind(Kind::MeshPassthrough)) {
            let draft = Draft::new(Direction::ToZone, reader, &facts, policy);
            if draft.label(labels::EFFECT) != "shadow" && selection::loses_precedence(&draft) {
                facts.widened_kinds.insert(policy.key.kind);
            }
        }
        facts
    }

    /// What an exporter sends of the [`MeshFacts::KINDS`] of a mesh. `written` takes the place of
    /// its stored version.
    pub fn inputs(
        exporter: &Exporter,
        world: &World,
        mesh: &str,
        written: Option<&Resource>,
    ) -> Vec<Item> {
        let scoped = MeshFacts::KINDS
            .into_iter()
            .filter(|kind| kind.is_mesh_scoped());
        scoped
            .flat_map(|kind| world.list_in(kind, mesh))
            .chain(world.mesh(mesh))
            .map(|stored| &**stored)
            .filter(|stored| written.is_none_or(|written| written.key != stored.key))
            .chain(written.filter(|written| MeshFacts::KINDS.contains(&written.kind())))
            .filter_map(|resource| Some(exporter.export(world, resource)?.item))
            .collect()
    }
}
