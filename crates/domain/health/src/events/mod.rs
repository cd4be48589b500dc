//! How the events of `ikadactl events` are stored and read.
//!
//! A [`Journal`] is a bounded list of events. It is the status of a Config, so it is replicated and
//! backed up, but moves no revision, has no history and is not synced. A status cannot be written
//! with a precondition, so each journal has one writer: a node has its own, and a global has a copy
//! of each zone's. Each [`Class`] of events has separate journals, and cannot evict another.

mod availability;
mod journal;
mod presence;
#[cfg(test)]
mod tests;

pub use availability::{AvailabilityTracker, TAGGED_SERVICE, unrecorded_events};
pub use journal::Journal;
pub use presence::{Presence, Roster, connected_since};

use ikada_api_types::events::Event;
use ikada_model::{Json, Key, Kind, Labels, Resource, Timestamp};
use ikada_world::{Op, Put, World};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const PREFIX: &str = "ikada-events-";
/// A rejection that its node has not confirmed for so many seconds is over. That node has stopped,
/// or its zone is offline.
const UNCONFIRMED_SECONDS: i64 = 180;

/// Events that share a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Class {
    /// Leaders, zones, ingresses and egresses.
    Topology,
    /// The rejections of proxies whose tokens prove who they are.
    Proxies,
    /// All other rejections, which anybody can cause.
    Clients,
    /// Services that go down or fail over, and on a global the drained zones.
    Services,
}

impl Class {
    pub const ALL: [Class; 4] = [
        Class::Topology,
        Class::Proxies,
        Class::Clients,
        Class::Services,
    ];

    /// The most events in a journal.
    pub fn capacity(self) -> usize {
        match self {
            Class::Topology | Class::Services => 200,
            Class::Proxies => 100,
            Class::Clients => 20,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Class::Topology => "topology",
            Class::Proxies => "proxies",
            Class::Clients => "clients",
            Class::Services => "services",
        }
    }
}

/// Whose events a journal has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A node of this cluster, by its id.
    Node(u64),
    /// A zone of this global.
    Zone(String),
}

/// Where a journal is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub class: Class,
    pub source: Source,
}

impl Record {
    /// The record that has this key, if it is one.
    pub fn of(key: &Key) -> Option<Record> {
        let name = key.name.strip_prefix(PREFIX);
        let (class, source) = name.filter(|_| key.kind == Kind::Config)?.split_once('-')?;
        let class = Class::ALL.into_iter().find(|one| one.name() == class)?;
        let source = match source.split_once('-')? {
            ("node", id) => Source::Node(id.parse().ok()?),
            ("zone", name) => Source::Zone(name.to_owned()),
            _ => return None,
        };
        Some(Record { class, source })
    }

    /// All stored records.
    pub fn all(world: &World) -> impl Iterator<Item = Record> {
        world
            .list(Kind::Config)
            .filter_map(|config| Record::of(&config.key))
    }

    pub fn key(&self) -> Key {
        let class = self.class.name();
        let name = match &self.source {
            Source::Node(id) => format!("{PREFIX}{class}-node-{id}"),
            Source::Zone(name) => format!("{PREFIX}{class}-zone-{name}"),
        };
        Key::new(Kind::Config, "", &name)
    }

    /// The stored journal. It is empty if there is none.
    pub fn read(&self, world: &World) -> Journal {
        world
            .status_overlay(&self.key())
            .and_then(|status| serde_json::from_str(status.text()).ok())
            .unwrap_or_default()
    }

    /// The operations that store a journal. There are none if it is stored already.
    pub fn write(&self, world: &World, journal: &Journal) -> Vec<Op> {
        if self.read(world) == *journal {
            return Vec::new();
        }
        let key = self.key();
        let mut ops = Vec::new();
        if world.get(&key).is_none() {
            let owner = match &self.source {
                Source::Node(_) => None,
                Source::Zone(name) => Some(Key::new(Kind::Zone, "", name)),
            };
            let spec = Json::from_value(&serde_json::json!({}));
            ops.push(Op::Put(Put {
                owner,
                ..Put::new(key.clone(), Labels::new(), spec)
            }));
        }
        let status = Json::from_value(&serde_json::to_value(journal).unwrap_or_default());
        ops.push(Op::Status { key, status });
        ops
    }

    /// The journal as readers see it. Each event has its zone, and a rejection that is no longer
    /// confirmed is over. `own_zone` is `None` on a global.
    pub fn view(&self, world: &World, own_zone: Option<&str>, now: Timestamp) -> Journal {
        let zone = match &self.source {
            Source::Zone(name) => Some(name.as_str()),
            Source::Node(_) => own_zone,
        };
        let mut journal = self.read(world);
        for event in &mut journal.events {
            if let Some(zone) = zone {
                zone.clone_into(&mut event.zone);
            }
            event.ongoing &= now.seconds() - event.last_time.seconds() < UNCONFIRMED_SECONDS;
        }
        journal
    }
}

/// The events that the nodes of this cluster have recorded in a class, as one bounded journal.
pub fn of_nodes(world: &World, class: Class, now: Timestamp) -> Journal {
    let mut all = Journal::default();
    for record in Record::all(world) {
        if record.class == class && matches!(record.source, Source::Node(_)) {
            let journal = record.read(world);
            all.events.extend(journal.events);
            all.dropped_until = all.dropped_until.max(journal.dropped_until);
        }
    }
    all.sort();
    all.trim(class, now);
    all
}

/// The stored proxy that an event is about. A global stores it under another name than its zone.
pub fn stored_proxy<'w>(
    world: &'w World,
    event: &Event,
    is_global: bool,
) -> Option<&'w Arc<Resource>> {
    let key = event.resource.as_ref()?.key()?;
    if !is_global {
        return world.get(&key);
    }
    let find = |name: &str, namespace: Option<&str>| {
        let copy = ikada_model::kri::synced_name(&key.mesh, name, Some(&event.zone), namespace);
        world.find(key.kind, &key.mesh, &copy)
    };
    find(&key.name, None).or_else(|| {
        let (pod, namespace) = key.name.rsplit_once('.')?;
        find(pod, Some(namespace))
    })
}
