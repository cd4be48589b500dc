//! Answers subscriptions: first with all of a kind, then with what changes, one response of a kind
//! at a time.

use super::{
    CAPABILITIES,
    codec::{self, EncodeError},
};
use crate::{
    catalog::Snapshot,
    entry::Entry,
    export::HASH_SUFFIX,
    machine::{
        EXAMPLES, End, Event, Introduction, LinkError, Progress, Report, Sender, contents,
        shortened,
    },
    projection::Projection,
    proto::kuma::{ControlPlane, Response},
    rules::{Direction, has_flags},
};
use bytes::Bytes;
use ikada_model::{JsonExt, Key, Kind, kind::kds, own_fields::STAND_IN_LABEL};
use ikada_world::{Capabilities, World};
use ikada_zone_state::sync::reader::{Reader, listed_features};
use prost::Message;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Bytes of a response besides its resources, and of the frame around each.
const ENVELOPE: usize = 256;
const FRAME: usize = 6;

#[derive(Default)]
struct Subscription {
    /// The first response has gone.
    is_begun: bool,
    /// A response has been ACKed or NACKed.
    is_answered: bool,
    /// Why it cannot go.
    obstacle: Option<String>,
    changed: BTreeSet<Key>,
    /// The nonce of the response on its way, and what is in it.
    awaited: Option<(u64, Vec<Key>)>,
}

/// The kinds whose changes can open proxies that a stand-in closes.
const GUARDS: [Kind; 4] = [
    Kind::Mesh,
    Kind::MeshIdentity,
    Kind::MeshTLS,
    Kind::MeshTrafficPermission,
];

impl Subscription {
    /// The keys whose changes are not acknowledged.
    fn pending(&self) -> impl Iterator<Item = &Key> {
        let sent = self.awaited.iter().flat_map(|(_, keys)| keys);
        self.changed.iter().chain(sent)
    }
}

pub(crate) struct DeltaSender {
    end: End,
    peer: Option<Introduction>,
    announcement: Option<Capabilities>,
    projection: Projection,
    /// The features that the receiver has listed.
    features: Vec<&'static str>,
    subscriptions: BTreeMap<Kind, Subscription>,
    seen: Snapshot,
    nonce: u64,
    /// Until that resource is sent again.
    refused: BTreeMap<Key, String>,
    /// What the receiver has NACKed, until it ACKs it. A NACK that names no resource is shown for
    /// the first of its response only.
    rejected: BTreeMap<Key, Option<Arc<str>>>,
    events: Vec<Event>,
}

fn encoded(entry: &Entry) -> Result<Bytes, EncodeError> {
    entry
        .for_kuma
        .get_or_init(|| codec::encode_resource(&entry.item))
        .clone()
}

impl DeltaSender {
    pub fn new(end: End) -> Self {
        let (subscriptions, refused, rejected) = Default::default();
        DeltaSender {
            projection: Projection::new(&end, Reader::default()),
            end,
            peer: None,
            announcement: None,
            features: Vec::new(),
            subscriptions,
            seen: Snapshot::default(),
            nonce: 0,
            refused,
            rejected,
            events: Vec::new(),
        }
    }

    fn gets(&self, entry: &Entry) -> bool {
        entry
            .audience
            .includes(&self.end.zone, &self.reader().features)
    }

    /// A Kuma zone cannot freeze, and would delete what the backup of the global lacks.
    /// Subscriptions without an answer leave it as it is, and it goes on sending its own.
    fn is_withheld(&self) -> bool {
        self.end.direction == Direction::ToZone
            && self
                .seen
                .cluster
                .as_deref()
                .is_some_and(|cluster| cluster != self.end.cluster)
    }

    /// A restored global still sends its id, and the services and ingresses of the zones once all
    /// zones have synced.
    fn may_begin(&self, kind: Kind) -> bool {
        !self.is_withheld()
            || kind == Kind::Config
            || (!has_flags(kind, kds::G2Z) && self.seen.has_heard_all(&self.end.cluster))
    }

    fn introduce(&mut self, metadata: &Value) -> Result<(), LinkError> {
        let text = |name: &str| metadata[name].text().to_owned();
        self.features = listed_features(&metadata["features"]);
        if self.end.direction == Direction::ToZone && !self.features.contains(&HASH_SUFFIX) {
            return Err(
                "the zone lacks the feature hash-suffix: it needs Kuma 2.6 or later".into(),
            );
        }
        self.announcement = Capabilities::from_json(&metadata[CAPABILITIES]);
        let version = metadata["version"]["kumaCp"]["version"].text();
        let reader = match &self.announcement {
            Some(announced) => Reader::ikada(announced.clone()),
            None => Reader::silent(version, &self.features, &text("config")).map_err(|why| {
                let peer = match self.end.direction {
                    Direction::ToZone => "zone",
                    Direction::ToGlobal => "global",
                };
                LinkError(format!(
                    "the {peer} runs Kuma {}: {why}",
                    shortened(version)
                ))
            })?,
        };
        self.projection = Projection::new(&self.end, reader);
        self.peer = Some(Introduction {
            instance: text("control-plane-id"),
            version: metadata["version"]["kumaCp"].clone(),
            config: text("config"),
        });
        Ok(())
    }

    fn note_refusal(&mut self, key: &Key, why: &str) {
        self.refused.insert(key.clone(), shortened(why));
    }

    /// Kuma stores the rest of a response that it NACKs, and quotes the names of the resources that
    /// it has left out.
    fn note_nack(&mut self, kind: Kind, keys: Vec<Key>, error: &str) {
        let sent: BTreeSet<&str> = keys.iter().map(|key| &*key.name).collect();
        let named: BTreeSet<&str> = error
            .split('"')
            .filter(|quoted| sent.contains(quoted))
            .collect();
        let text: Arc<str> = shortened(&format!("{kind}: {}", shortened(error))).into();
        for (i, key) in keys
            .iter()
            .filter(|key| named.is_empty() || named.contains(&*key.name))
            .enumerate()
        {
            self.rejected.insert(
                key.clone(),
                (i == 0 || !named.is_empty()).then(|| text.clone()),
            );
        }
    }

    fn report(&self) -> Report {
        let unsendable = || {
            self.subscriptions
                .values()
                .filter_map(|s| s.obstacle.as_deref())
                .chain(self.refused.values().map(String::as_str))
        };
        let mut reasons: Vec<&str> = unsendable()
            .chain(self.rejected.values().filter_map(Option::as_deref))
            .collect();
        let refused_count = reasons.len() as u64;
        reasons.dedup();
        Report {
            refused: reasons
                .into_iter()
                .take(EXAMPLES)
                .map(str::to_owned)
                .collect(),
            refused_count,
            ..Report::default()
        }
    }

    /// It has to be whole: the receiver deletes what is not in it.
    fn first(&self, kind: Kind) -> Result<(Response, Vec<Key>), EncodeError> {
        let entries = || self.seen.of_kind(kind).filter(|entry| self.gets(entry));
        let resources = entries()
            .map(|entry| encoded(entry))
            .collect::<Result<Vec<_>, _>>()?;
        let size = ENVELOPE + resources.iter().map(|r| r.len() + FRAME).sum::<usize>();
        let limit = self.end.max_message;
        if size > limit {
            return Err(EncodeError::ResponseTooLarge { kind, size, limit });
        }
        Ok((
            Response {
                resources,
                ..Response::default()
            },
            entries().map(|entry| entry.item.key.clone()).collect(),
        ))
    }

    /// As many of the changes as fit.
    fn later(&mut self, changed: &mut BTreeSet<Key>) -> (Response, Vec<Key>) {
        let mut response = Response::default();
        let mut keys = Vec::new();
        let mut size = ENVELOPE;
        while let Some(key) = changed.pop_first() {
            self.refused.remove(&key);
            let resource = self
                .seen
                .entries
                .get(&key)
                .filter(|entry| self.gets(entry))
                .map(|entry| encoded(entry));
            let bytes = FRAME
                + resource
                    .iter()
                    .flatten()
                    .next()
                    .map_or_else(|| codec::wire_name(&key).len(), Bytes::len);
            if size + bytes > self.end.max_message {
                if !keys.is_empty() {
                    changed.insert(key);
                    break;
                }
                self.note_refusal(
                    &key,
                    &format!(
                        "{key} cannot be sent: it has {bytes} bytes, more than kds.maxMsgSize"
                    ),
                );
                continue;
            }
            match resource {
                Some(Ok(resource)) => response.resources.push(resource),
                Some(Err(why)) => self.note_refusal(&key, &why.to_string()),
                None => response.removed_resources.push(codec::wire_name(&key)),
            }
            size += bytes;
            keys.push(key);
        }
        (response, keys)
    }

    /// Whether the receiver has yet to acknowledge a patch that closes proxies.
    fn owes_stand_in(&self) -> bool {
        let is_stand_in =
            |entry: &Arc<Entry>| entry.item.labels.contains_key(STAND_IN_LABEL) && self.gets(entry);
        match self.subscriptions.get(&Kind::MeshProxyPatch) {
            Some(patches) if patches.is_begun => patches
                .pending()
                .filter_map(|key| self.seen.entries.get(key))
                .any(is_stand_in),
            // New denials must not wait for patches that cannot be sent.
            Some(patches) if patches.obstacle.is_some() => false,
            _ => self.seen.of_kind(Kind::MeshProxyPatch).any(is_stand_in),
        }
    }

    /// Kuma stores each kind by itself. A stand-in must arrive before what it replaces is removed,
    /// and stay until that is back.
    fn must_wait(&self, kind: Kind, subscription: &Subscription) -> bool {
        if kind != Kind::MeshProxyPatch {
            return GUARDS.contains(&kind) && self.owes_stand_in();
        }
        let mut guards = GUARDS
            .iter()
            .filter_map(|kind| self.subscriptions.get(kind));
        subscription
            .changed
            .iter()
            .any(|key| !self.seen.entries.contains_key(key))
            && guards.any(|guard| guard.pending().next().is_some())
            && !self.owes_stand_in()
    }

    fn respond(&mut self, kind: Kind, subscription: &mut Subscription) -> Option<Bytes> {
        let (response, keys) = if subscription.is_begun {
            self.later(&mut subscription.changed)
        } else {
            subscription.changed.clear();
            self.first(kind)
                .map_err(|why| subscription.obstacle = Some(why.to_string()))
                .ok()?
        };
        self.nonce += 1;
        subscription.is_begun = true;
        subscription.obstacle = None;
        subscription.awaited = Some((self.nonce, keys));
        let identifier = if self.end.direction == Direction::ToZone {
            "global".to_owned()
        } else {
            self.end.zone.clone()
        };
        let type_url = kind.name().to_owned();
        let nonce = self.nonce.to_string();
        let bytes = Response {
            type_url,
            nonce,
            control_plane: Some(ControlPlane { identifier }),
            ..response
        }
        .encode_to_vec();
        self.events.push(Event::Sent(kind, bytes.len()));
        Some(bytes.into())
    }
}

impl Sender for DeltaSender {
    fn receive(&mut self, message: Bytes, _: &World) -> Result<(), LinkError> {
        let request = codec::decode_request(&message)?;
        if self.peer.is_none() {
            self.introduce(&request["node"]["metadata"])?;
        }
        // A kind of another version gets no answer: an empty one would delete.
        let Some(kind) = request["typeUrl"]
            .as_str()
            .and_then(|name| self.end.direction.kind(name))
        else {
            return Ok(());
        };
        let subscription = self.subscriptions.entry(kind).or_default();
        let awaited = &mut subscription.awaited;
        let answered = request["responseNonce"]
            .as_str()
            .and_then(|nonce| nonce.parse().ok());
        let Some((_, keys)) = awaited.take_if(|(nonce, _)| Some(*nonce) == answered) else {
            return Ok(());
        };
        subscription.is_answered = true;
        let error = request
            .get("errorDetail")
            .map(|error| error["message"].text());
        self.events.push(Event::Answered(kind, error.is_none()));
        for key in &keys {
            self.rejected.remove(key);
        }
        if let Some(error) = error {
            self.note_nack(kind, keys, error);
        }
        Ok(())
    }

    fn poll(&mut self, snapshot: &Snapshot) -> Option<Bytes> {
        let snapshot = self.projection.apply(snapshot);
        for (key, _) in snapshot.changes_since(&self.seen, |entry| self.gets(entry)) {
            if let Some(subscription) = self.subscriptions.get_mut(&key.kind) {
                subscription.changed.insert(key);
            }
        }
        self.seen = snapshot;
        if self.is_withheld() {
            self.subscriptions
                .values_mut()
                .filter(|s| !s.is_begun)
                .for_each(|s| s.changed.clear());
        }
        loop {
            let is_due = |s: &Subscription| {
                s.awaited.is_none()
                    && (!s.changed.is_empty() || (!s.is_begun && s.obstacle.is_none()))
            };
            // A mesh goes after the CA and the permissions that were written with it.
            let kind = self
                .subscriptions
                .iter()
                .filter(|(kind, s)| is_due(s) && (s.is_begun || self.may_begin(**kind)))
                .filter(|(kind, s)| !self.must_wait(**kind, s))
                .map(|(kind, _)| *kind)
                .min_by_key(|kind| *kind == Kind::Mesh)?;
            let mut subscription = self.subscriptions.remove(&kind)?;
            let response = self.respond(kind, &mut subscription);
            self.subscriptions.insert(kind, subscription);
            if response.is_some() {
                return response;
            }
        }
    }

    fn retry(&mut self) -> bool {
        for key in self.rejected.keys() {
            if let Some(subscription) = self.subscriptions.get_mut(&key.kind) {
                subscription.changed.insert(key.clone());
            }
        }
        !self.rejected.is_empty()
    }

    fn peer(&self) -> Option<&Introduction> {
        self.peer.as_ref()
    }

    fn listed_features(&self) -> &[&'static str] {
        &self.features
    }

    fn announcement(&self) -> Option<&Capabilities> {
        self.announcement.as_ref()
    }

    fn reader(&self) -> &Reader {
        self.projection.reader()
    }

    fn progress(&self) -> Progress {
        // A kind that cannot or may not be sent has a finding of its own.
        let has_synced = self
            .subscriptions
            .values()
            .all(|s| s.is_answered || s.awaited.is_none());
        if self.is_withheld() {
            return Progress {
                has_synced,
                is_withheld: true,
                behind: self
                    .seen
                    .entries
                    .values()
                    .filter(|entry| self.gets(entry) && !self.may_begin(entry.item.key.kind))
                    .count(),
                ..Progress::default()
            };
        }
        let all = || self.subscriptions.values();
        let oldest = self
            .subscriptions
            .iter()
            .filter_map(|(kind, s)| Some((kind, s.awaited.as_ref()?)))
            .min_by_key(|(_, (nonce, _))| *nonce);
        let stuck = self
            .subscriptions
            .iter()
            .filter(|(_, s)| s.obstacle.is_some())
            .flat_map(|(kind, _)| self.seen.of_kind(*kind));
        let stuck = stuck.filter(|entry| self.gets(entry)).count();
        Progress {
            has_synced,
            steps: 0,
            is_withheld: false,
            adapted: self.projection.notes(),
            behind: stuck
                + all()
                    .map(|s| s.changed.len() + s.awaited.as_ref().map_or(0, |(_, keys)| keys.len()))
                    .sum::<usize>(),
            waiting: oldest.map(|(kind, (nonce, keys))| {
                (*nonce, contents(keys.first(), keys.len(), kind.name()))
            }),
            report: self.report(),
        }
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}
