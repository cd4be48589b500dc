//! A bounded list of events.

use super::Class;
use ikada_api_types::events::{Event, EventKind};
use ikada_model::{Timestamp, escape::escape};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The longest message, and the longest name of a resource, in bytes.
const MAX_MESSAGE: usize = 400;
const MAX_NAME: usize = 256;
/// The longest id, address or type, in bytes.
const MAX_WORD: usize = 64;
/// A full journal first drops events that are older than so many seconds.
const OLD_SECONDS: i64 = 7 * 24 * 3600;
/// How many seconds the clock of a zone may be ahead before its times are corrected.
const AHEAD_SECONDS: i64 = 60;
/// A service with more events than this is flapping. One outage has two to four.
const FLAPPING_EVENTS: usize = 10;

/// The events of one class and one writer, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Journal {
    pub events: Vec<Event>,
    /// The time of the newest event that was dropped, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped_until: Option<i64>,
    /// In a global's copy, when the zone began to send on its latest stream, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_since: Option<i64>,
}

/// Makes a text safe for a terminal, and cuts it to `limit` bytes.
fn clean(text: &mut String, limit: usize) {
    let cut = |text: &str| (0..=limit).rfind(|end| text.is_char_boundary(*end));
    text.truncate(cut(text).unwrap_or(0));
    *text = escape(text).into_owned();
    text.truncate(cut(text).unwrap_or(0));
}

fn clean_event(event: &mut Event) {
    clean(&mut event.message, MAX_MESSAGE);
    clean(&mut event.id, MAX_WORD);
    clean(&mut event.address, MAX_WORD);
    clean(&mut event.zone, MAX_NAME);
    if let Some(resource) = &mut event.resource {
        clean(&mut resource.kind, MAX_WORD);
        clean(&mut resource.mesh, MAX_NAME);
        clean(&mut resource.name, MAX_NAME);
    }
}

fn mesh(event: &Event) -> &str {
    event.resource.as_ref().map_or("", |id| &id.mesh)
}

/// Who causes an event: the address of a rejected client, or else the resource.
fn origin(event: &Event) -> &str {
    match &event.resource {
        Some(id) if event.address.is_empty() => &id.name,
        _ => &event.address,
    }
}

/// Keeps the events of the largest group. Of equally large ones, that with the oldest event counts.
fn keep_largest(events: &mut Vec<(usize, &Event)>, group: fn(&Event) -> &str) {
    let mut sizes = BTreeMap::<&str, usize>::new();
    for (_, event) in events.iter() {
        *sizes.entry(group(event)).or_default() += 1;
    }
    let largest = sizes.values().max();
    events.retain(|(_, event)| sizes.get(group(event)) == largest);
}

/// Whether the origin of the first event has many of them.
fn is_flapping(events: &[(usize, &Event)]) -> bool {
    let mut origins = events.iter().map(|(_, event)| origin(event));
    let first = origins.next();
    origins.filter(|other| Some(*other) == first).count() >= FLAPPING_EVENTS
}

impl Journal {
    /// Adds the events of one change. The work is bounded by the capacity of the class.
    pub fn add_all(&mut self, class: Class, mut events: Vec<Event>) {
        let excess = events.len().saturating_sub(class.capacity());
        let dropped = events
            .drain(..excess)
            .map(|event| event.time.seconds())
            .max();
        self.dropped_until = self.dropped_until.max(dropped);
        for event in events {
            self.add(class, event);
        }
    }

    /// Orders the events of several writers. Two leaders may both have recorded one of them.
    pub fn sort(&mut self) {
        self.events.sort_by_key(|event| event.time);
        let mut ids = BTreeSet::new();
        self.events.retain(|event| ids.insert(event.id.clone()));
    }

    /// Adds an event, or counts it with the same ongoing one. Returns whether it is new.
    pub fn add(&mut self, class: Class, mut event: Event) -> bool {
        clean_event(&mut event);
        let is_same = |known: &&mut Event| {
            known.ongoing
                && known.resource == event.resource
                && known.address == event.address
                && known.message == event.message
        };
        if let Some(known) = self.events.iter_mut().find(is_same) {
            known.count = known.count.saturating_add(1);
            known.time = known.time.min(event.time);
            known.last_time = event.time;
            return false;
        }
        let now = event.time;
        self.events.push(event);
        self.trim(class, now);
        true
    }

    /// Drops events until the journal fits its class. Old events go first. Then the mesh with the
    /// most events loses one of its noisiest origin, so that a flood evicts only itself.
    pub(super) fn trim(&mut self, class: Class, now: Timestamp) {
        while self.events.len() > class.capacity() {
            let mut candidates: Vec<_> = self.events.iter().enumerate().collect();
            let is_old = |event: &Event| now.seconds() - event.last_time.seconds() > OLD_SECONDS;
            if !self.events.iter().any(is_old) {
                keep_largest(&mut candidates, mesh);
                let mut noisiest = candidates.clone();
                keep_largest(&mut noisiest, origin);
                // Otherwise the end of an outage would evict its own beginning.
                if class != Class::Services || is_flapping(&noisiest) {
                    candidates = noisiest;
                }
            }
            let oldest = candidates.iter().min_by_key(|(_, event)| event.last_time);
            let position = oldest.map_or(0, |(position, _)| *position);
            let dropped = self.events.remove(position);
            self.dropped_until = self.dropped_until.max(Some(dropped.last_time.seconds()));
        }
    }

    /// What a global keeps of a journal that a zone has sent. A zone reports only what can happen
    /// in a zone, and cannot keep an event on top with a time in the future.
    pub fn accepted_from_zone(mut self, class: Class, now: Timestamp) -> Journal {
        self.events.retain(|event| {
            let class_of_kind = match event.kind {
                EventKind::ProxyRejected | EventKind::ProxyAccepted => Class::Proxies,
                EventKind::ClientRejected => Class::Clients,
                EventKind::ZoneProxyJoined
                | EventKind::ZoneProxyLeft
                | EventKind::ZoneProxyDeleted
                | EventKind::LeaderChanged => Class::Topology,
                EventKind::ServiceDown
                | EventKind::ServiceUp
                | EventKind::FailoverBegan
                | EventKind::FailoverEnded => Class::Services,
                EventKind::Unknown => class,
                EventKind::ZoneOnline
                | EventKind::ZoneOffline
                | EventKind::ZoneDeleted
                | EventKind::ZoneDrained
                | EventKind::ZoneEnabled
                | EventKind::Revision => return false,
            };
            class_of_kind == class
        });
        let excess = self.events.len().saturating_sub(class.capacity());
        self.events.drain(..excess);
        for event in &mut self.events {
            event.zone.clear();
            event.revision = None;
            clean_event(event);
            for time in [&mut event.time, &mut event.last_time] {
                if time.seconds() > now.seconds() + AHEAD_SECONDS {
                    *time = now;
                }
            }
        }
        self.dropped_until = self.dropped_until.map(|at| at.clamp(0, now.seconds()));
        self.sent_since = None;
        self
    }
}
