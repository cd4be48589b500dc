//! Sends batches, one at a time: what changes while one is on its way goes into the next.

use super::buckets;
use crate::{
    catalog::Snapshot,
    entry::Entry,
    export::FEATURES,
    item::{hash_of, key_size},
    machine::{
        EXAMPLES, End, Event, Introduction, LinkError, Progress, Report, Sender, contents,
        shortened,
    },
    position,
    projection::Projection,
    proto::ikada::{
        Ack, Batch, FromReceiver, FromSender, Held, Hello, Inventory, Offer, Resource,
        from_receiver, from_sender,
    },
    rules::{self, Direction},
};
use bytes::Bytes;
use ikada_model::{Json, Key, Kind};
use ikada_trace::SpanContext;
use ikada_world::{Capabilities, Capability, World};
use ikada_zone_state::sync::reader::Reader;
use prost::Message;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// A piece of a batch ends after so many bytes: on a slow line too, something arrives every few
/// seconds.
const PIECE: usize = 256 * 1024;

enum State {
    AwaitsHello,
    /// With the index that the receiver has applied.
    Offers(Offer, u64),
    /// With the number of buckets.
    AwaitsInventory(usize),
    /// The kinds and the number of resources in the batch, and a name for them.
    AwaitsAck(Vec<Kind>, usize, String),
    Idle,
}

pub(crate) struct BatchSender {
    end: End,
    state: State,
    kinds: BTreeSet<Kind>,
    peer: Option<Introduction>,
    announcement: Option<Capabilities>,
    projection: Projection,
    /// What the receiver has once it has answered.
    sent: Snapshot,
    latest: Snapshot,
    /// Hashes of the keys that are compared one by one.
    recent: BTreeSet<u64>,
    /// The zones that the receiver knows to have synced.
    heard: BTreeSet<String>,
    batches: u64,
    steps: u64,
    pieces: VecDeque<Batch>,
    report: Report,
    events: Vec<Event>,
}

fn named(key: &Key) -> Resource {
    Resource {
        kind: key.kind.name().to_owned(),
        mesh: key.mesh.to_string(),
        name: key.name.to_string(),
        ..Resource::default()
    }
}

fn encoded(entry: &Entry) -> Bytes {
    let item = &entry.item;
    let encode = || {
        let spec = item.spec.text().to_owned();
        let status = item.status.as_ref().map_or("", Json::text).to_owned();
        Resource {
            labels: item.labels.clone(),
            spec,
            status,
            ..named(&item.key)
        }
        .encode_to_vec()
        .into()
    };
    entry.for_ikada.get_or_init(encode).clone()
}

fn message(said: from_sender::Said) -> Bytes {
    FromSender { said: Some(said) }.encode_to_vec().into()
}

/// Adds traces to an encoded piece of a batch, unless it would then exceed `limit` bytes. Protobuf
/// merges concatenated messages.
pub(crate) fn with_traces(piece: Bytes, traces: &[SpanContext], limit: usize) -> Bytes {
    if traces.is_empty() {
        return piece;
    }
    let more = message(from_sender::Said::Batch(Batch {
        traces: traces.iter().map(ToString::to_string).collect(),
        ..Batch::default()
    }));
    if piece.len() + more.len() > limit {
        piece
    } else {
        [&piece[..], &more[..]].concat().into()
    }
}

impl BatchSender {
    pub fn new(end: End) -> Self {
        BatchSender {
            projection: Projection::new(&end, Reader::default()),
            end,
            state: State::AwaitsHello,
            kinds: BTreeSet::new(),
            peer: None,
            announcement: None,
            sent: Snapshot::default(),
            latest: Snapshot::default(),
            recent: BTreeSet::new(),
            heard: BTreeSet::new(),
            batches: 0,
            steps: 0,
            pieces: VecDeque::new(),
            report: Report::default(),
            events: Vec::new(),
        }
    }

    fn gets(&self, entry: &Entry) -> bool {
        self.kinds.contains(&entry.item.key.kind)
            && entry.audience.includes(&self.end.zone, &FEATURES)
    }

    fn offered(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.sent.entries.values().filter(|entry| self.gets(entry))
    }

    fn on_hello(&mut self, hello: Hello, world: &World) -> Result<(), LinkError> {
        let capabilities = Capabilities::announced(&hello.capabilities)
            .filter(|announced| announced.has(Capability::Baseline))
            .ok_or_else(|| {
                let peer = match self.end.direction {
                    Direction::ToZone => "zone",
                    Direction::ToGlobal => "global",
                };
                LinkError(format!(
                    "a node of the {peer} does not know {}: upgrade or remove it",
                    Capability::Baseline
                ))
            })?;
        self.announcement = Some(capabilities.clone());

        self.kinds = hello
            .kinds
            .iter()
            .filter_map(|name| self.end.direction.kind(name))
            .collect();
        let unasked = self
            .end
            .direction
            .kinds()
            .filter(|kind| !self.kinds.contains(kind));
        self.projection = Projection::new(
            &self.end,
            Reader::ikada(capabilities.without(unasked.map(Capability::Kind))),
        );
        self.peer = Some(Introduction {
            instance: hello.instance,
            version: json!({
                "version": hello.version,
                "gitTag": Some(hello.git_tag).filter(|tag| !tag.is_empty()),
            }),
            config: hello.config,
        });
        let offer = Offer {
            kinds: self
                .kinds
                .iter()
                .map(|kind| kind.name().to_owned())
                .collect(),
            cluster: self.end.cluster.clone(),
            deployment: if self.end.direction == Direction::ToZone {
                rules::deployment(world)
            } else {
                String::new()
            },
            diverged: hello
                .position
                .as_ref()
                .is_some_and(|position| position::has_diverged(world, position)),
            lost_change: hello
                .position
                .as_ref()
                .and_then(|position| position::has_lost_change(world, position)),
            ..Offer::default()
        };
        self.state = State::Offers(
            offer,
            hello.position.map_or(u64::MAX, |position| position.index),
        );
        Ok(())
    }

    fn is_recent(&self, entry: &Entry) -> bool {
        self.recent.contains(&hash_of(&entry.item.key))
    }

    fn offer(&mut self, offer: Offer, applied: u64) -> Bytes {
        self.sent = self.latest.clone();
        self.recent = self
            .offered()
            .filter(|entry| entry.version > applied)
            .map(|entry| hash_of(&entry.item.key))
            .collect();
        let count = buckets::count_for(self.offered().count());
        let sums = buckets::sums(
            self.offered()
                .filter(|entry| !self.is_recent(entry))
                .map(|entry| entry.fingerprint),
            count,
        );
        self.state = State::AwaitsInventory(count);
        let heard = self
            .sent
            .heard(&self.end.cluster)
            .map(str::to_owned)
            .collect::<Vec<_>>();
        self.heard = heard.iter().cloned().collect();
        message(from_sender::Said::Offer(Offer {
            sums,
            heard,
            recent: self.recent.iter().copied().collect(),
            ..offer
        }))
    }

    fn on_inventory(&mut self, inventory: Inventory, count: usize) {
        let differing: BTreeSet<u32> = inventory.buckets.into_iter().take(count).collect();
        let mut theirs: BTreeSet<u64> = inventory.fingerprints.into_iter().collect();
        let is_listed = |entry: &Entry| {
            self.is_recent(entry)
                || differing.contains(&buckets::bucket_of(entry.fingerprint, count))
        };
        let lacking = self
            .offered()
            .filter(|entry| is_listed(entry) && !theirs.remove(&entry.fingerprint));
        let changes: Vec<_> = lacking
            .map(|entry| (entry.item.key.clone(), Some(entry.clone())))
            .collect();
        self.recent.clear();
        self.begin(
            &changes,
            Batch {
                unknown: theirs.into_iter().collect(),
                ..Batch::default()
            },
        );
    }

    fn on_ack(&mut self, ack: Ack) {
        self.steps += 1;
        let texts = |all: &[String]| {
            all.iter()
                .take(EXAMPLES)
                .map(|text| shortened(text))
                .collect()
        };
        let held = ack.held.map(|held| Held {
            reason: shortened(&held.reason),
            cause: shortened(&held.cause),
            examples: texts(&held.examples),
            ..held
        });
        self.report = Report {
            refused: texts(&ack.refused),
            refused_count: ack.refused_count,
            held,
            held_resources: None,
        };
        if let (true, State::AwaitsAck(kinds, ..)) =
            (ack.applied && self.pieces.is_empty(), &self.state)
        {
            self.events.extend(kinds.iter().map(|kind| {
                Event::Answered(
                    *kind,
                    !ack.refused_kinds.iter().any(|name| name == kind.name()),
                )
            }));
            self.state = State::Idle;
        }
    }

    fn begin(&mut self, changes: &[(Key, Option<Arc<Entry>>)], first_piece: Batch) {
        let mut piece = first_piece;
        let mut size = 0;
        let mut by_kind: BTreeMap<Kind, usize> = BTreeMap::new();
        for (key, entry) in changes {
            if size >= PIECE.min(self.end.max_message / 2) {
                self.pieces.push_back(Batch {
                    more: true,
                    ..std::mem::take(&mut piece)
                });
                size = 0;
            }
            let resource = entry.as_deref().map(encoded);
            let bytes = resource.as_ref().map_or_else(|| key_size(key), Bytes::len);
            match resource {
                Some(resource) => piece.resources.push(resource),
                None => piece.removed.push(named(key)),
            }
            size += bytes;
            *by_kind.entry(key.kind).or_default() += bytes;
        }
        self.pieces.push_back(Batch {
            position: Some(self.sent.position()),
            ..piece
        });
        self.events.extend(
            by_kind
                .iter()
                .map(|(kind, bytes)| Event::Sent(*kind, *bytes)),
        );
        self.batches += 1;
        let what = contents(
            changes.first().map(|(key, _)| key),
            changes.len(),
            if self.batches == 1 {
                "the first batch"
            } else {
                "an empty batch"
            },
        );
        self.state = State::AwaitsAck(by_kind.into_keys().collect(), changes.len(), what);
    }
}

impl Sender for BatchSender {
    fn receive(&mut self, message: Bytes, world: &World) -> Result<(), LinkError> {
        match (FromReceiver::decode(message)?.said, &self.state) {
            // Of a later version.
            (None, _) => {}
            (Some(from_receiver::Said::Hello(hello)), State::AwaitsHello) => {
                self.on_hello(hello, world)?
            }
            (Some(from_receiver::Said::Inventory(inventory)), State::AwaitsInventory(count)) => {
                self.on_inventory(inventory, *count)
            }
            (Some(from_receiver::Said::Ack(ack)), _) => self.on_ack(ack),
            _ => return Err("a message arrived out of order".into()),
        }
        Ok(())
    }

    fn poll(&mut self, snapshot: &Snapshot) -> Option<Bytes> {
        let snapshot = &self.projection.apply(snapshot);
        self.latest = snapshot.clone();
        match &mut self.state {
            State::Offers(offer, applied) => {
                let offer = std::mem::take(offer);
                let applied = *applied;
                return Some(self.offer(offer, applied));
            }
            State::Idle => {
                let heard = snapshot
                    .heard(&self.end.cluster)
                    .filter(|zone| self.report.held.is_some() && !self.heard.contains(*zone));
                let newly_heard: BTreeSet<String> = heard.map(str::to_owned).collect();
                let changes = snapshot.changes_since(&self.sent, |entry| self.gets(entry));
                let is_later = snapshot.last_change() != self.sent.last_change();
                self.sent = snapshot.clone();
                if !changes.is_empty() || !newly_heard.is_empty() || is_later {
                    self.heard.extend(newly_heard.iter().cloned());
                    self.begin(
                        &changes,
                        Batch {
                            heard: newly_heard.into_iter().collect(),
                            ..Batch::default()
                        },
                    );
                }
            }
            _ => {}
        }
        let piece = self.pieces.pop_front()?;
        self.steps += 1;
        Some(message(from_sender::Said::Batch(piece)))
    }

    fn peer(&self) -> Option<&Introduction> {
        self.peer.as_ref()
    }

    fn announcement(&self) -> Option<&Capabilities> {
        self.announcement.as_ref()
    }

    fn reader(&self) -> &Reader {
        self.projection.reader()
    }

    fn progress(&self) -> Progress {
        let (behind, what) = match &self.state {
            State::AwaitsAck(_, count, what) => (
                count
                    + self
                        .latest
                        .changes_since(&self.sent, |entry| self.gets(entry))
                        .len(),
                Some(what.clone()),
            ),
            State::Idle => (0, None),
            _ => (0, Some("the comparison of both sides".to_owned())),
        };
        Progress {
            has_synced: what.is_none() || self.batches > 1,
            behind,
            steps: self.steps,
            waiting: what.map(|what| (self.batches, what)),
            report: self.report.clone(),
            is_withheld: false,
            adapted: self.projection.notes(),
        }
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}
