//! What the peers of a control plane would get for a resource that is being written.

use super::{
    adapt::{Adapted, adapt, may_change},
    export::Exporter,
    forms::{self, MeshFacts, mesh_of},
    reader::Reader,
};
use ikada_model::{Kind, Resource, own_fields, release::Release};
use ikada_world::{Capabilities, Capability, World};
use std::sync::LazyLock;

/// What the peers that read alike would get.
pub struct Preview<'w> {
    /// On a global these zones, and in a zone its own name.
    pub zones: Vec<&'w str>,
    /// What they read.
    pub reader: Reader,
    /// What they get.
    pub adapted: Adapted,
}

/// Whether every release reads all of a kind, so that a write need not look at the peers.
fn is_read_by_all(kind: Kind) -> bool {
    static KUMA: LazyLock<Capabilities> = LazyLock::new(Capabilities::of_kuma);
    KUMA.has(Capability::Kind(kind))
        && !Release::SYNCED
            .iter()
            .any(|release| release.traits().missing_kinds.contains(&kind))
        && !own_fields::ALL.iter().any(|field| field.kind == kind)
        && !forms::ALL.iter().any(|form| form.is_of(kind))
}

/// The previews for the peers that may not get a resource as it is.
pub fn previews<'w>(exporter: &Exporter, world: &'w World, written: &Resource) -> Vec<Preview<'w>> {
    let mut all: Vec<Preview<'w>> = Vec::new();
    if !exporter.direction.carries(written.kind()) || is_read_by_all(written.kind()) {
        return all;
    }
    for insight in world.list(Kind::ZoneInsight) {
        let reader = Reader::of_insight(insight);
        let Some(reader) = reader.filter(|reader| may_change(reader, written.kind())) else {
            continue;
        };
        match all.iter_mut().find(|known| known.reader == reader) {
            Some(known) => known.zones.push(insight.name()),
            None => all.push(Preview {
                zones: vec![insight.name()],
                reader,
                adapted: Adapted::default(),
            }),
        }
    }
    if all.is_empty() {
        return all;
    }
    let Some(sent) = exporter.export(world, written) else {
        return Vec::new();
    };
    let inputs = MeshFacts::inputs(exporter, world, mesh_of(&written.key), Some(written));
    for preview in &mut all {
        let facts = MeshFacts::of(&preview.reader, &inputs);
        preview.adapted = adapt(exporter.direction, &preview.reader, &facts, &sent.item);
    }
    all
}
