//! Adapts a catalog to a peer that lacks kinds or fields, so that the peer never allows more
//! traffic than was written.
//!
//! Each stream has its own projection, made from what the peer announced when the stream began. A
//! peer whose capabilities change opens a new stream, which compares contents and so replaces what
//! was adapted.

use crate::{
    catalog::Snapshot,
    export::{Entry, FEATURES},
    item::{Item, hash_of},
    machine::{EXAMPLES, End},
    rules::Direction,
};
use ikada_model::{
    Json, Key, Kind, labels,
    own_fields::{self, Fallback},
};
use ikada_world::{Capabilities, Capability};
use imbl::OrdMap;
use std::{collections::BTreeMap, sync::Arc};

/// What a peer gets for an entry that it cannot read.
#[derive(Default)]
struct Adapted {
    /// It replaces the entry, or has a key of its own if the peer lacks the kind and so does not
    /// ask for the entry.
    item: Option<Item>,
    /// What the operator is told.
    note: Option<String>,
}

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

fn stand_in(policy: &Item) -> Item {
    let name = format!("unsupported-policy-{:016x}", hash_of(&policy.key));
    let mut all = policy.labels.clone();
    all.insert(labels::DISPLAY_NAME.to_owned(), name.clone());
    all.insert(
        own_fields::STAND_IN_LABEL.to_owned(),
        policy.key.kind.name().to_owned(),
    );
    let spec = Json::from_value(&own_fields::deny_all(&policy.key.mesh, &all, &policy.spec));
    Item {
        key: Key::new(Kind::MeshProxyPatch, &policy.key.mesh, &name),
        labels: all,
        spec,
        status: None,
    }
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

    fn adapt(&self, item: &Item) -> Adapted {
        let key = &item.key;
        let to_zone = self.direction == Direction::ToZone;
        if !self.peer.has(Capability::Kind(key.kind)) {
            let spec = if key.kind.guards_inbounds() {
                item.spec.parsed()
            } else {
                serde_json::Value::Null
            };
            // A global configures no proxies, so it needs no stand-in.
            let note = if to_zone {
                format!(
                    "{key}: the zone does not know the kind, so {}; upgrade the zone",
                    own_fields::without_kind(key.kind, &spec)
                )
            } else {
                format!("{key}: the global does not know the kind; upgrade the global")
            };
            return Adapted {
                item: (to_zone && own_fields::needs_stand_in(key.kind, &spec))
                    .then(|| stand_in(item)),
                note: Some(note),
            };
        }
        if self.peer.missing_fields(key.kind).next().is_none() {
            return Adapted::default();
        }
        let mut spec = item.spec.parsed();
        let used: Vec<_> = self
            .peer
            .missing_fields(key.kind)
            .filter(|field| field.is_set(&spec))
            .collect();
        used.iter().for_each(|field| field.fall_back(&mut spec));
        // Nothing can stand in for a field that is still set, such as the type of a CA.
        let denying = used
            .iter()
            .find(|field| to_zone && (field.fallback != Fallback::Omit || field.is_set(&spec)));
        Adapted {
            item: (!used.is_empty()).then(|| Item {
                spec: Json::from_value(&spec),
                ..item.clone()
            }),
            note: denying.map(|field| {
                format!(
                    "{key}: the zone does not know {}, so {}; upgrade the zone",
                    field.name, field.without
                )
            }),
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
                self.adapt(&entry.item)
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
