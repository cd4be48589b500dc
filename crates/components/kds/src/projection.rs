//! Adapts a catalog to a peer that lacks kinds or fields, so that the peer never allows more
//! traffic than was written.
//!
//! Each stream has its own projection, made from what the peer announced when the stream began. A
//! peer whose capabilities change opens a new stream, which compares contents and so replaces what
//! was adapted.

use crate::{
    catalog::Snapshot,
    entry::Entry,
    export::FEATURES,
    machine::{EXAMPLES, End},
    rules::Direction,
};
use ikada_model::Key;
use ikada_world::Capabilities;
use ikada_zone_state::sync::adapt::{Adapted, adapt};
use imbl::OrdMap;
use std::{collections::BTreeMap, sync::Arc};

pub(crate) struct Projection {
    direction: Direction,
    zone: String,
    peer: Capabilities,
    source: Snapshot,
    entries: OrdMap<Key, Arc<Entry>>,
    /// The key of each adapted item, by the key of its entry.
    adapted: BTreeMap<Key, Key>,
    notes: BTreeMap<Key, String>,
}

impl Projection {
    pub fn new(end: &End, peer: Capabilities) -> Self {
        let (source, entries, adapted, notes) = Default::default();
        Projection {
            direction: end.direction,
            zone: end.zone.clone(),
            peer,
            source,
            entries,
            adapted,
            notes,
        }
    }

    /// The snapshot as the peer gets it. The cost is that of the changes since the last call.
    pub fn apply(&mut self, snapshot: &Snapshot) -> Snapshot {
        let mut projected = snapshot.clone();
        if self.direction.missing(&self.peer).next().is_none() {
            return projected;
        }
        // While nothing is adapted, all streams share the catalog's map.
        let is_shared = self.adapted.is_empty();
        if is_shared {
            self.entries = snapshot.entries.clone();
        }
        for (key, entry) in snapshot.changes_since(&self.source, |_| true) {
            self.notes.remove(&key);
            if let Some(earlier) = self.adapted.remove(&key) {
                self.entries.remove(&earlier);
            }
            let Some(entry) = entry else {
                self.entries.remove(&key);
                continue;
            };
            if !is_shared {
                self.entries.insert(key.clone(), entry.clone());
            }
            let Adapted { item, note } = if entry.audience.includes(&self.zone, &FEATURES) {
                adapt(self.direction, &self.peer, &entry.item)
            } else {
                Adapted::default()
            };
            self.notes.extend(note.map(|note| (key.clone(), note)));
            if let Some(item) = item {
                self.adapted.insert(key, item.key.clone());
                let from_zone =
                    (self.direction == Direction::ToGlobal).then_some(self.zone.as_str());
                let spec = item.spec.parsed();
                self.entries.insert(
                    item.key.clone(),
                    Arc::new(Entry::new(
                        item,
                        spec,
                        entry.version,
                        entry.audience.clone(),
                        from_zone,
                    )),
                );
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
