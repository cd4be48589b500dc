//! What a zone has, as far as its global can tell.
//!
//! The zone's own resources are those that it has synced, under their original names. The others
//! come from the exporter and the adaptation that the sync itself runs. Whether they have arrived
//! is a matter of the zone's health.

use super::{
    adapt::adapt,
    export::{Exported, Exporter, rank},
    forms::{MeshFacts, mesh_of},
    reader::Reader,
    rules::Direction,
};
use ikada_model::{Json, Key, Kind, Resource, SharedLabels, labels};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World};
use std::{collections::BTreeMap, sync::Arc};

/// The resources of one zone, without what its controllers derive and do not sync.
pub struct ZoneView {
    /// The resources, with the names and labels that they have in the zone.
    pub world: World,
    /// The global's keys of the policies, the MeshIdentities and all that it sends, by their keys
    /// in the zone.
    pub stored_keys: BTreeMap<Key, Key>,
    /// How the zone deviates from what was written, by the key of the written resource.
    pub notes: BTreeMap<Key, String>,
}

/// The key that a resource had before its zone synced it. On Kubernetes the name ends with the
/// namespace.
pub fn original_key(resource: &Resource) -> Key {
    let name = match resource.namespace() {
        "" => resource.display_name().to_owned(),
        namespace => format!("{}.{namespace}", resource.display_name()),
    };
    Key::new(resource.kind(), resource.mesh(), &name)
}

/// A resource with other parts, and with the times and the version of the stored one.
fn copy(stored: &Resource, key: Key, labels: SharedLabels, spec: Json) -> Resource {
    let mut copy = Resource::new(key, spec);
    copy.labels = labels;
    copy.creation_time = stored.creation_time;
    copy.modification_time = stored.modification_time;
    copy.version = stored.version;
    copy
}

/// A resource as the zone has it, if it is that zone's.
fn own(global: &World, zone: &str, stored: &Resource) -> Option<Resource> {
    // An insight or a status has the name of its resource, but may lack its labels.
    let subject = match stored.kind() {
        Kind::DataplaneInsight => global.find(Kind::Dataplane, stored.mesh(), stored.name()),
        Kind::ZoneIngressInsight => global.find(Kind::ZoneIngress, "", stored.name()),
        Kind::ZoneEgressInsight => global.find(Kind::ZoneEgress, "", stored.name()),
        _ => global.get(&stored.key),
    };
    let subject = subject.filter(|subject| Direction::ToGlobal.owns(zone, subject))?;
    let key = Key {
        kind: stored.kind(),
        ..original_key(subject)
    };
    let mut spec = stored.spec.clone();
    // The global has written the zone's name into it.
    if matches!(key.kind, Kind::ZoneIngress | Kind::ZoneEgress) {
        let mut fields = spec.parsed();
        fields.as_object_mut()?.remove("zone");
        spec = Json::from_value(&fields);
    }
    let mut own = copy(stored, key, stored.labels.share(), spec);
    own.status = stored.status.clone();
    Some(own)
}

impl ZoneView {
    /// The view that follows from some or all of the global's [`World::iter`]. The global leaves
    /// out the labels with `skip_prefixes`.
    pub fn of<'w>(
        global: &World,
        entries: impl IntoIterator<Item = (bool, &'w Arc<Resource>)>,
        zone: &str,
        skip_prefixes: &[String],
    ) -> ZoneView {
        let exporter = Exporter::of_global(skip_prefixes);
        let mut world =
            World::empty().at(global.index(), global.revision(), global.status_revision());
        let mut stored_keys = BTreeMap::new();
        let mut sent = Vec::new();
        for (is_status, stored) in entries {
            if let Some(own) = own(global, zone, stored) {
                let kind = own.kind();
                if kind.descriptor().policy.is_some() || kind == Kind::MeshIdentity {
                    stored_keys.insert(own.key.clone(), stored.key.clone());
                }
                world.insert_entry(is_status, own);
            } else if !is_status
                && let Some(Exported { item, audience, .. }) = exporter.export(global, stored)
            {
                sent.push((stored, item, audience));
            }
        }
        sent.sort_by_cached_key(|(stored, item, audience)| {
            (item.key.clone(), rank(&stored.key, item, audience))
        });
        sent.dedup_by(|(_, later, _), (_, first, _)| later.key == first.key);
        let reader = global
            .find(Kind::ZoneInsight, "", zone)
            .and_then(|insight| Reader::of_insight(insight))
            .unwrap_or_default();
        sent.retain(|(_, _, audience)| audience.includes(zone, &reader.features));
        let mut facts = BTreeMap::new();
        let mut notes = BTreeMap::new();
        for (stored, item, _) in sent {
            let facts = facts
                .entry(mesh_of(&stored.key))
                .or_insert_with_key(|mesh| {
                    MeshFacts::of(&reader, &MeshFacts::inputs(&exporter, global, mesh, None))
                });
            let adapted = adapt(Direction::ToZone, &reader, facts, &item);
            if let Some(note) = adapted.note(Direction::ToZone, &stored.key) {
                notes.insert(stored.key.clone(), note);
            }
            for item in adapted.items.unwrap_or_else(|| vec![item]) {
                // A zone keeps its own resource if the global sends one of that name.
                if world.get(&item.key).is_none() {
                    stored_keys.insert(item.key.clone(), stored.key.clone());
                    let copy = copy(stored, item.key, item.labels.into(), item.spec);
                    world.insert_entry(false, copy);
                }
            }
        }
        ZoneView {
            world,
            stored_keys,
            notes,
        }
    }
}

/// The resources of all zones together: the global's world, in which its own resources of some
/// kinds in one mesh have the labels that zones get. Those that it does not send are left out,
/// except for `subject`. All keep their keys.
///
/// Unlike a [`ZoneView`] its cost does not grow with the number of proxies, so a write can use it.
pub fn all_zones(
    global: &World,
    subject: &Key,
    kinds: impl IntoIterator<Item = Kind>,
    skip_prefixes: &[String],
) -> World {
    let exporter = Exporter::of_global(skip_prefixes);
    let own = kinds
        .into_iter()
        .flat_map(|kind| global.list_in(kind, &subject.mesh))
        .filter(|stored| stored.label(labels::ORIGIN) != Some("zone") && stored.key != *subject);
    let op = |stored: &Arc<Resource>| match exporter.export(global, stored) {
        Some(Exported { item, .. }) => Op::Put(Put {
            times: Some((stored.creation_time, stored.modification_time)),
            ..Put::new(stored.key.clone(), item.labels, stored.spec.clone())
        }),
        None => Op::Delete {
            key: stored.key.clone(),
            expect: Expect::Any,
        },
    };
    let ops: Vec<Op> = own.map(op).collect();
    if ops.is_empty() {
        return global.clone();
    }
    let entry = EntryMeta {
        index: global.index() + 1,
        time: ikada_model::Timestamp::ZERO,
    };
    let id = (u128::MAX - u128::from(entry.index)).to_be_bytes();
    global.apply(entry, &Command { id, ops }).0
}
