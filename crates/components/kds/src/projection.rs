//! Adapts a catalog to a peer that lacks kinds, fields or forms, so that the peer never allows
//! more traffic than was written.
//!
//! Each stream has its own projection, made from what the peer announced when the stream began. A
//! peer whose capabilities change opens a new stream, which compares contents and so replaces what
//! was adapted.

use crate::{
    catalog::Snapshot,
    entry::Entry,
    item::Item,
    machine::{EXAMPLES, End},
    rules::Direction,
};
use ikada_model::{Key, Kind};
use ikada_zone_state::sync::{
    adapt::{adapt, may_change},
    forms::{MeshFacts, mesh_of},
    reader::Reader,
};
use imbl::OrdMap;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub(crate) struct Projection {
    direction: Direction,
    zone: String,
    reader: Reader,
    reads_everything: bool,
    source: Snapshot,
    entries: OrdMap<Key, Arc<Entry>>,
    /// The keys of the items that replace an entry, by the key of that entry.
    adapted: BTreeMap<Key, Vec<Key>>,
    /// By mesh. A mesh that has the default facts is left out.
    facts: BTreeMap<String, MeshFacts>,
    notes: BTreeMap<Key, String>,
}

impl Projection {
    pub fn new(end: &End, reader: Reader) -> Self {
        Projection {
            direction: end.direction,
            zone: end.zone.clone(),
            reads_everything: !end.direction.kinds().any(|kind| may_change(&reader, kind)),
            reader,
            source: Snapshot::default(),
            entries: OrdMap::new(),
            adapted: BTreeMap::new(),
            facts: BTreeMap::new(),
            notes: BTreeMap::new(),
        }
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Reads the facts of a mesh again. Returns whether they have changed.
    fn follow_facts(&mut self, snapshot: &Snapshot, mesh: &str) -> bool {
        let inputs = snapshot.of_mesh(mesh, MeshFacts::KINDS);
        let facts = MeshFacts::of(&self.reader, inputs.map(|entry| &entry.item));
        let is_changed = self.facts.remove(mesh).unwrap_or_default() != facts;
        if facts != MeshFacts::default() {
            self.facts.insert(mesh.to_owned(), facts);
        }
        is_changed
    }

    /// The keys whose entries have changed, or whose translation may have.
    fn outdated(&mut self, snapshot: &Snapshot) -> BTreeSet<Key> {
        let changes = snapshot.changes_since(&self.source, |_| true);
        let changed = changes.iter().map(|(key, _)| key);
        let mut keys: BTreeSet<Key> = changed.clone().cloned().collect();
        let inputs = changed.filter(|key| MeshFacts::KINDS.contains(&key.kind));
        for mesh in BTreeSet::from_iter(inputs.map(mesh_of)) {
            if self.follow_facts(snapshot, mesh) {
                let entries = snapshot.of_mesh(mesh, Kind::all());
                keys.extend(entries.map(|entry| entry.item.key.clone()));
            }
        }
        keys
    }

    fn replace(&mut self, entry: &Entry, items: Vec<Item>) {
        let from_zone = (self.direction == Direction::ToGlobal).then_some(self.zone.as_str());
        let keys = items.iter().map(|item| item.key.clone()).collect();
        self.adapted.insert(entry.item.key.clone(), keys);
        self.entries.remove(&entry.item.key);
        for item in items {
            let spec = item.spec.parsed();
            let new = Entry::new(item, spec, entry.version, entry.audience.clone(), from_zone);
            self.entries.insert(new.item.key.clone(), Arc::new(new));
        }
    }

    /// The snapshot as the peer gets it. The cost is that of the changes since the last call.
    pub fn apply(&mut self, snapshot: &Snapshot) -> Snapshot {
        let mut projected = snapshot.clone();
        if self.reads_everything {
            return projected;
        }
        // While nothing is adapted, all streams share the catalog's map.
        let is_shared = self.adapted.is_empty();
        if is_shared {
            self.entries = snapshot.entries.clone();
        }
        let no_facts = MeshFacts::default();
        for key in self.outdated(snapshot) {
            self.notes.remove(&key);
            for earlier in self.adapted.remove(&key).unwrap_or_default() {
                self.entries.remove(&earlier);
            }
            let Some(entry) = snapshot.entries.get(&key) else {
                self.entries.remove(&key);
                continue;
            };
            if !is_shared {
                self.entries.insert(key.clone(), entry.clone());
            }
            if !entry.audience.includes(&self.zone, &self.reader.features) {
                continue;
            }
            let facts = self.facts.get(mesh_of(&key)).unwrap_or(&no_facts);
            let adapted = adapt(self.direction, &self.reader, facts, &entry.item);
            if let Some(note) = adapted.note(self.direction, &key) {
                self.notes.insert(key, note);
            }
            if let Some(items) = adapted.items {
                self.replace(entry, items);
            }
        }
        self.source = snapshot.clone();
        projected.entries = self.entries.clone();
        projected
    }

    /// The number of resources that the peer lacks or applies more strictly than they were written,
    /// and examples with their reasons.
    pub fn notes(&self) -> (usize, Vec<String>) {
        (
            self.notes.len(),
            self.notes.values().take(EXAMPLES).cloned().collect(),
        )
    }
}
