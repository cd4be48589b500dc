//! Notices when zones, ingresses and egresses come and go.

use super::Journal;
use crate::{proxy::insight_of, zone::ZoneHealth};
use ikada_api_types::events::EventKind;
use ikada_model::{
    Dataplane, Key, Kind, ProxyId, Resource, Timestamp, dataplane_insight::subscriptions,
    labels::ORIGIN,
};
use ikada_world::World;
use std::collections::BTreeMap;

/// The state of a zone, an ingress or an egress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Connected,
    Disconnected,
    Deleted,
}

impl Presence {
    /// The kind and the message of the event for a resource that has reached this state.
    pub fn describe(self, key: &Key) -> (EventKind, &'static str) {
        match (key.kind == Kind::Zone, self) {
            (true, Presence::Connected) => (EventKind::ZoneOnline, "it connected to the global"),
            (true, Presence::Disconnected) => {
                (EventKind::ZoneOffline, "it disconnected from the global")
            }
            (true, Presence::Deleted) => (EventKind::ZoneDeleted, "it was deleted"),
            (false, Presence::Connected) => (
                EventKind::ZoneProxyJoined,
                "it connected to its control plane",
            ),
            (false, Presence::Disconnected) => (
                EventKind::ZoneProxyLeft,
                "it disconnected from its control plane",
            ),
            (false, Presence::Deleted) => (
                EventKind::ZoneProxyDeleted,
                "it was deleted, so it gets no more calls",
            ),
        }
    }

    fn after(kind: EventKind) -> Option<Presence> {
        match kind {
            EventKind::ZoneOnline | EventKind::ZoneProxyJoined => Some(Presence::Connected),
            EventKind::ZoneOffline | EventKind::ZoneProxyLeft => Some(Presence::Disconnected),
            EventKind::ZoneDeleted | EventKind::ZoneProxyDeleted => Some(Presence::Deleted),
            _ => None,
        }
    }
}

/// When the newest open stream of a proxy began.
pub fn connected_since(world: &World, proxy: &Resource) -> Option<Timestamp> {
    subscriptions(insight_of(world, proxy)?)
        .iter()
        .filter(|stream| stream.disconnect_time.is_none())
        .filter_map(|stream| Timestamp::parse(stream.connect_time.as_deref()?).ok())
        .max()
}

/// The last known state of a global's zones, or of a zone's own ingresses and egresses.
pub struct Roster {
    is_global: bool,
    /// It has no deleted resources.
    known: BTreeMap<Key, Presence>,
}

impl Roster {
    /// Continues where the journal ends, so that a change during an election is not lost. What the
    /// journal does not mention counts as unchanged.
    pub fn resume(world: &World, journal: &Journal, is_global: bool) -> Roster {
        let mut roster = Roster {
            is_global,
            known: BTreeMap::new(),
        };
        roster.update_all(world);
        for event in &journal.events {
            let key = event.resource.as_ref().and_then(|id| id.key());
            match key.zip(Presence::after(event.kind)) {
                Some((key, Presence::Deleted)) => roster.known.remove(&key),
                Some((key, presence)) => roster.known.insert(key, presence),
                None => None,
            };
        }
        roster
    }

    /// Looks at everything, and returns what has changed.
    pub fn update_all(&mut self, world: &World) -> Vec<(Key, Presence)> {
        let kinds: &[Kind] = if self.is_global {
            &[Kind::Zone]
        } else {
            &[Kind::ZoneIngress, Kind::ZoneEgress, Kind::Dataplane]
        };
        let known: Vec<Key> = self.known.keys().cloned().collect();
        let stored = kinds.iter().flat_map(|kind| world.list(*kind));
        stored
            .map(|resource| &resource.key)
            .chain(&known)
            .filter_map(|key| self.update(world, key))
            .collect()
    }

    /// Looks at a changed resource or insight, and returns the new state if there is one.
    pub fn update(&mut self, world: &World, changed: &Key) -> Option<(Key, Presence)> {
        let key = match changed.kind {
            Kind::Zone | Kind::ZoneInsight => Key::new(Kind::Zone, "", &changed.name),
            _ if self.is_global => return None,
            _ => ProxyId::of(changed)?.key(),
        };
        let presence = self.presence(world, &key);
        let before = if presence == Presence::Deleted {
            self.known.remove(&key)
        } else {
            self.known.insert(key.clone(), presence)
        };
        // A new resource is no event before it connects.
        let is_news = before.map_or(presence == Presence::Connected, |before| before != presence);
        is_news.then_some((key, presence))
    }

    fn presence(&self, world: &World, key: &Key) -> Presence {
        let Some(resource) = world.get(key).filter(|stored| self.is_watched(stored)) else {
            return Presence::Deleted;
        };
        let is_connected = if key.kind == Kind::Zone {
            ZoneHealth::of(world, &key.name).is_connected
        } else {
            connected_since(world, resource).is_some()
        };
        if is_connected {
            Presence::Connected
        } else {
            Presence::Disconnected
        }
    }

    fn is_watched(&self, resource: &Resource) -> bool {
        match resource.kind() {
            Kind::Zone => self.is_global,
            Kind::Dataplane => resource
                .view::<Dataplane>()
                .is_some_and(|dataplane| !dataplane.networking.listeners.is_empty()),
            _ => resource.label(ORIGIN) != Some("global"),
        }
    }
}
