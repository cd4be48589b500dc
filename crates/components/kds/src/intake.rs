//! From what the other side sends to commands, whatever the protocol: admitted, attributed,
//! bounded, and as few writes as there are differences.
//!
//! A stream first writes its session into the record of the peer, and each of its commands requires
//! that record. So what an earlier stream, on whichever node, still proposes has no effect.

use crate::{
    copies,
    hold::Hold,
    item::{Item, key_size, size_of},
    machine::{EXAMPLES, End, Event, LinkError, Report, shortened},
    position::Tracker,
    proto::ikada::Position,
    rules::{Direction, attribute, has_flags, hashed_name},
    unsynced::{Obstacle, Unsynced},
};
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking, revocations};
use ikada_ca::rotation::absent;
use ikada_model::{Json, Key, Kind, Labels, Mode, ProxyId, Resource, kind::kds, labels};
use ikada_request_budget::cost;
use ikada_world::{Expect, Op, Put, QuotaBudget, StoreGrowth, World};
use ikada_zone_state::{
    history,
    zones::{self, Membership, Peer, may_cross},
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Bytes of a command, and so of one resource: below the limit of the store. What is more is
/// applied in several.
pub(crate) const MAX_COMMAND: usize = ikada_admission::limits::MAX_SYNCED_BYTES;
/// Bytes of all that one zone has on the global. What goes on to all other zones counts several
/// times.
const MAX_STORED: usize = 256 * 1024 * 1024;
const SHARED_WEIGHT: usize = 8;
/// Bytes that a zone takes from its global at once.
const MAX_FROM_GLOBAL: usize = 4 * MAX_STORED;

/// A resource as it came.
pub(crate) struct Sent {
    pub labels: Labels,
    pub spec: Value,
    pub status: Value,
}

/// Where a change is too large for one command, a mesh comes after its keys and policies, and
/// deletions come last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Secrets,
    Others,
    Meshes,
    Deletions,
}

fn stage(kind: Kind) -> Stage {
    match kind {
        Kind::Secret | Kind::GlobalSecret => Stage::Secrets,
        Kind::Mesh => Stage::Meshes,
        _ => Stage::Others,
    }
}

/// The changes that are not stored yet. `None` is a deletion.
type Queue = BTreeMap<(Stage, Key), Option<Item>>;

fn weight(kind: Kind) -> usize {
    if has_flags(kind, kds::SYNCED_ACROSS_ZONES) {
        SHARED_WEIGHT
    } else {
        1
    }
}

/// What a resource takes of the store's quota. Calls between zones need their services and zone
/// proxies, and a known proxy must not keep an outdated state, so only the zone's limits bound
/// those. What protects a zone is bounded by the global's quota: if it were deferred, a renamed
/// denial would vanish.
fn growth(world: &World, item: &Item, direction: Direction) -> StoreGrowth {
    let kind = item.key.kind;
    let is_exempt = match kind {
        Kind::MeshService | Kind::MeshZoneAddress | Kind::ZoneIngress | Kind::ZoneEgress => true,
        _ if kind == Kind::Dataplane || kind.descriptor().insight => world.get(&item.key).is_some(),
        _ => false,
    };
    if is_exempt {
        return StoreGrowth::NONE;
    }

    let put = Put {
        status: item.status.clone(),
        ..Put::new(item.key.clone(), item.labels.clone(), item.spec.clone())
    };
    let growth = StoreGrowth::of(world, &[Op::Put(put)]);
    if direction == Direction::ToZone && growth.is_protective() {
        return StoreGrowth::NONE;
    }
    growth
}

/// The stored resources that a queue deletes. A new one with the same spec is one of them under
/// another name. It takes no quota, because the deletion alone would lose it.
struct Deletions<'a>(BTreeMap<(Kind, &'a str, &'a str), usize>);

impl<'a> Deletions<'a> {
    fn of(world: &'a World, queue: &Queue) -> Deletions<'a> {
        let deleted = queue.iter().filter(|(_, item)| item.is_none());
        let mut counts = BTreeMap::new();
        for stored in deleted.filter_map(|((_, key), _)| world.get(key)) {
            let content = (stored.kind(), stored.mesh(), stored.spec.text());
            *counts.entry(content).or_default() += 1;
        }
        Deletions(counts)
    }

    /// Whether the item is a renamed resource. Each deletion counts for one item.
    fn take_rename(&mut self, world: &World, item: &'a Item) -> bool {
        let content = (item.key.kind, &*item.key.mesh, item.spec.text());
        match self.0.get_mut(&content) {
            Some(count) if *count > 0 && world.get(&item.key).is_none() => {
                *count -= 1;
                true
            }
            _ => false,
        }
    }
}

/// What holds once the last proposal has taken effect.
#[derive(Default)]
struct Proposed {
    queued: usize,
    written: BTreeSet<Key>,
    stored: usize,
    /// What is left of [`Intake::room`].
    room: usize,
    /// What is left of [`Intake::quota`].
    quota: QuotaBudget,
}

/// Why a resource from the peer is not stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("each control plane has its own")]
    NotSynced,
    #[error("has {size} bytes, the limit is {MAX_COMMAND}")]
    TooLarge { size: usize },
    #[error(transparent)]
    TooCostly(#[from] cost::Oversized),
    #[error("is no JSON: {cause}")]
    NotJson { cause: serde_json::Error },
    #[error(transparent)]
    Wire(#[from] ikada_model::protobuf::wire::WireError),
    #[error(transparent)]
    Admission(#[from] ikada_admission::AdmissionError),
    #[error("its spec is no {expected}")]
    WrongMessage { expected: &'static str },
}

pub(crate) struct Intake {
    pub end: End,
    is_claimed: bool,
    queue: Queue,
    queued_bytes: crate::backlog::Backlog,
    stored_bytes: Option<usize>,
    proposed: Proposed,
    /// In a zone: the world of the last plan.
    planned: Option<World>,
    position: Tracker,
    pub hold: Hold,
    unsynced: Unsynced,
    /// On a global: the bytes that all zones together may still add.
    pub room: usize,
    pub quota: QuotaBudget,
    passed_over: BTreeSet<String>,
    /// Since the last answer.
    newly_refused: BTreeMap<Kind, Vec<String>>,
    pub events: Vec<Event>,
}

impl Intake {
    pub fn new(end: End) -> Intake {
        Intake {
            hold: Hold::new(end.direction),
            end,
            is_claimed: false,
            queue: BTreeMap::new(),
            queued_bytes: Default::default(),
            stored_bytes: None,
            proposed: Proposed::default(),
            planned: None,
            position: Tracker::default(),
            unsynced: Unsynced::default(),
            room: usize::MAX,
            quota: QuotaBudget::default(),
            passed_over: BTreeSet::new(),
            newly_refused: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    /// The zone that sends; `None` when the global does.
    pub fn sender(&self) -> Option<&str> {
        (self.end.direction == Direction::ToGlobal).then_some(self.end.zone.as_str())
    }

    /// The kind of something that has come; `None` for one of a later version.
    pub fn kind(&self, name: &str) -> Result<Option<Kind>, LinkError> {
        match Kind::by_name(name) {
            Some(kind) if !self.end.direction.carries(kind) => {
                Err(LinkError(format!("{name:?} was not asked for")))
            }
            kind => Ok(kind),
        }
    }

    /// Notes that something of such a kind was left out. Gives the reason.
    pub fn pass_over(&mut self, kind: &str) -> String {
        let why = format!("{:?}: this version does not know the kind", shortened(kind));
        if self.passed_over.len() < EXAMPLES {
            self.passed_over.insert(why.clone());
        }
        why
    }

    fn owner(&self) -> Option<Key> {
        self.sender().map(|zone| Key::new(Kind::Zone, "", zone))
    }

    fn owns(&self, r: &Resource) -> bool {
        self.end.direction.owns(&self.end.zone, r)
    }

    /// All that the peer had at the start has come, and leads to this state of the peer.
    pub fn reach(&mut self, position: Position) {
        self.hold.complete();
        self.position.reach(position);
    }

    pub fn is_claimed(&self) -> bool {
        self.is_claimed
    }

    pub fn is_complete(&self) -> bool {
        self.hold.is_complete()
    }

    fn forget(&mut self, key: &Key) {
        self.hold.forget(key);
        self.unsynced.forget(key);
    }

    fn enqueue(&mut self, place: (Stage, Key), item: Option<Item>) -> Result<(), LinkError> {
        let limit = if self.sender().is_some() {
            MAX_STORED
        } else {
            MAX_FROM_GLOBAL
        };
        self.queued_bytes.add(
            item.as_ref().map_or_else(|| key_size(&place.1), Item::size),
            limit,
        )?;
        self.queue.insert(place, item);
        Ok(())
    }

    pub fn remove(&mut self, key: Key) -> Result<(), LinkError> {
        self.forget(&key);
        self.enqueue((Stage::Deletions, key), None)
    }

    /// A resource, or why it cannot be read. One that is refused stays as it is here.
    pub fn put(&mut self, key: Key, sent: Result<Sent, Rejection>) -> Result<(), LinkError> {
        self.forget(&key);
        self.queue.remove(&(Stage::Deletions, key.clone()));
        match sent.and_then(|sent| self.admit(&key, sent)) {
            Ok(item) => return self.enqueue((stage(key.kind), key), Some(item)),
            Err(why) => self.refuse(&key, &format!("{key}: {why}")),
        }
        Ok(())
    }

    fn admit(
        &mut self,
        key: &Key,
        Sent {
            mut labels,
            spec,
            status,
        }: Sent,
    ) -> Result<Item, Rejection> {
        if !may_cross(key) {
            return Err(Rejection::NotSynced);
        }
        labels.remove(labels::KUBERNETES_UID);
        labels.insert(
            labels::ORIGIN.to_owned(),
            self.end.direction.origin().to_owned(),
        );
        let admitted = admit_blocking(
            Context::offline(),
            WriteRequest::copied(Origin::Sync, key, &labels, &spec),
        );
        let mut spec = admitted?.put.spec;
        if let Some(zone) = self.sender() {
            let named_other = labels
                .insert(labels::ZONE.to_owned(), zone.to_owned())
                .is_some_and(|named| named != zone);
            // Only the specs of proxies name a zone, so the others need not be parsed again.
            let mut parsed = key.kind.descriptor().is_proxy().then(|| spec.parsed());
            if parsed
                .as_mut()
                .is_some_and(|parsed| attribute(key.kind, parsed, zone))
                || named_other
            {
                self.events.push(Event::Reattributed(key.kind));
            }
            spec = parsed.as_ref().map_or(spec, Json::from_value);
        }
        let status = self.end.direction.carries_status(key.kind).then(|| {
            if status.is_object() {
                Json::from_value(&status)
            } else {
                Json::default()
            }
        });
        let item = Item {
            key: key.clone(),
            labels,
            spec,
            status,
        };
        match item.size() {
            size if size > MAX_COMMAND => Err(Rejection::TooLarge { size }),
            _ => Ok(item),
        }
    }

    fn refuse(&mut self, key: &Key, text: &str) {
        self.unsynced.reject(key, text);
        self.note_for_answer(key, shortened(text));
    }

    fn note_for_answer(&mut self, key: &Key, text: String) {
        let of_kind = self.newly_refused.entry(key.kind).or_default();
        if of_kind.len() < EXAMPLES && !of_kind.contains(&text) {
            of_kind.push(text);
        }
    }

    /// What was refused since the last call.
    pub fn take_refusals(&mut self) -> BTreeMap<Kind, Vec<String>> {
        self.events
            .extend(self.newly_refused.keys().map(|kind| Event::Refused(*kind)));
        std::mem::take(&mut self.newly_refused)
    }

    pub fn report(&self) -> Report {
        let world = self.planned.as_ref();
        let exists = |key: &Key| world.is_some_and(|world| world.get(key).is_some());
        let held = self.hold.report(exists);
        let refused = self
            .unsynced
            .reasons()
            .chain(self.passed_over.iter().cloned())
            .take(EXAMPLES)
            .collect();
        Report {
            refused,
            refused_count: (self.unsynced.count() + self.passed_over.len()) as u64,
            held_resources: held.is_some().then(|| self.hold.resources(exists)),
            held,
        }
    }

    fn may_replace(&self, stored: &Resource, item: &Item) -> bool {
        let is_rightful = |key: &Key, labels| *key.name == hashed_name(key, labels);
        self.owns(stored)
            || match (self.end.direction, stored.kind()) {
                (Direction::ToZone, Kind::Config) => true,
                // The zone has given it to the global when it joined.
                (Direction::ToZone, _) => stored.spec == item.spec,
                // No zone keeps another one out by taking its names first.
                (Direction::ToGlobal, _) => {
                    stored.label(labels::ORIGIN) == Some("zone")
                        && is_rightful(&item.key, &item.labels)
                        && !is_rightful(&stored.key, &stored.labels)
                }
            }
    }

    /// A zone's own list of revoked tokens keeps its name, so it takes the entries of the global's
    /// list. Gives its new spec.
    fn merged(&self, world: &World, item: &Item) -> Option<Json> {
        let own = world
            .get(&item.key)
            .filter(|stored| self.sender().is_none() && !self.may_replace(stored, item))?;
        revocations::merged(own, &item.spec)
    }

    fn claim(&self, world: &World) -> Result<Vec<Op>, LinkError> {
        let mut claim = Peer {
            session: self.end.session.clone(),
            ..Peer::read(world, self.sender()).unwrap_or_default()
        };
        if self.sender().is_some() && !self.end.lineage.is_empty() {
            if !claim.allows("", &self.end.lineage) {
                return Err("the name of this zone belongs to another cluster".into());
            }
            claim.lineage.clone_from(&self.end.lineage);
        }
        if let Some(incarnation) = self
            .end
            .incarnation
            .as_ref()
            .filter(|incarnation| self.sender().is_none() || incarnation.is_recovery)
        {
            claim.incarnation = Some(incarnation.clone());
        }
        Ok(self
            .sender()
            .and_then(|zone| create_zone(world, zone))
            .into_iter()
            .chain([claim.write(world, self.sender())])
            .collect())
    }

    /// Takes out of the queue what has to wait, and puts back what may go on. Gives the record as
    /// it has to be now.
    fn review(&mut self, world: &World, known: &Peer) -> Peer {
        let mut hold = std::mem::replace(&mut self.hold, Hold::new(self.end.direction));
        let mut queue = std::mem::take(&mut self.queue);
        let mut next = hold.judge(world, known, &Peer::key(self.sender()));
        let would_change = |key: &Key, item: &Option<Item>| match (world.get(key), item) {
            (Some(stored), Some(item)) => {
                self.may_replace(stored, item) && !item.is_stored_as(stored)
                    || self.merged(world, item).is_some()
            }
            (Some(stored), None) => self.owns(stored),
            (None, item) => item.is_some(),
        };
        let stopped: Vec<_> = queue
            .extract_if(.., |(_, key), item| {
                hold.stops(world, key, item.as_ref()) && would_change(key, item)
            })
            .collect();
        for (key, item) in hold.exchange(
            world,
            &mut next,
            stopped.into_iter().map(|((_, key), item)| (key, item)),
            would_change,
        ) {
            queue.insert(
                (
                    if item.is_some() {
                        stage(key.kind)
                    } else {
                        Stage::Deletions
                    },
                    key,
                ),
                item,
            );
        }
        self.hold = hold;
        self.queue = queue;
        next
    }

    /// Takes the bytes for a resource of this size from the zone's limit, from that of all zones,
    /// and from the store's quota. A write that adds nothing always fits.
    fn reserve(
        &self,
        budget: &mut Proposed,
        size: usize,
        growth: StoreGrowth,
        kind: Kind,
        stored: Option<&Resource>,
    ) -> Result<(), Obstacle> {
        let before = stored.map_or(0, |r| size_of(r, self.end.direction));
        let total = (budget.stored + size * weight(kind)).saturating_sub(before * weight(kind));
        let mut quota = budget.quota;
        quota.take(growth).map_err(|_| Obstacle::Quota)?;
        if self.sender().is_some() {
            if total > MAX_STORED.max(budget.stored) {
                return Err(Obstacle::ZoneLimit);
            }
            budget.room = budget
                .room
                .checked_sub(size.saturating_sub(before))
                .ok_or(Obstacle::TotalLimit)?;
        }
        budget.stored = total;
        budget.quota = quota;
        Ok(())
    }

    /// Queues the deferred resources whose obstacle is gone. Errors if their contents were not
    /// kept: the next stream sends them again.
    fn unblock(&mut self, world: &World) -> Result<(), LinkError> {
        let mut budget = Proposed {
            stored: self.stored_bytes.unwrap_or(0),
            room: self.room,
            quota: self.quota,
            ..Proposed::default()
        };
        let mut deletions = Deletions::of(world, &self.queue);
        let free = self.unsynced.deferred().filter(|&(key, deferred)| {
            let stored = world.get(key).map(|r| &**r);
            let is_name_free = stored.is_none_or(|r| {
                deferred
                    .item
                    .as_ref()
                    .map_or_else(|| self.owns(r), |item| self.may_replace(r, item))
            });
            let can_merge = || {
                deferred
                    .item
                    .as_ref()
                    .is_some_and(|item| self.merged(world, item).is_some())
            };
            let growth = match &deferred.item {
                Some(item) if deletions.take_rename(world, item) => StoreGrowth::NONE,
                _ => deferred.growth,
            };
            (is_name_free || can_merge())
                && self
                    .reserve(&mut budget, deferred.size, growth, key.kind, stored)
                    .is_ok()
        });
        let free: Vec<(Key, bool)> = free
            .map(|(key, deferred)| (key.clone(), deferred.item.is_some()))
            .collect();
        for (key, _) in free.iter().filter(|(_, is_kept)| *is_kept) {
            if let Some(item) = self.unsynced.forget(key).and_then(|deferred| deferred.item) {
                self.queue
                    .insert((stage(key.kind), key.clone()), Some(item));
            }
        }
        if self.queue.is_empty() && (!free.is_empty() || self.unsynced.has_only_dropped()) {
            return Err(
                "resources that were refused can be stored now; the zone reconnects to sync them"
                    .into(),
            );
        }
        Ok(())
    }

    fn defer(&mut self, item: &Item, growth: StoreGrowth, obstacle: Obstacle) -> Option<Op> {
        self.unsynced.defer(item, growth, obstacle);
        self.note_for_answer(&item.key, obstacle.describe(&item.key));
        None
    }

    fn write(&mut self, world: &World, item: &Item, is_rename: bool) -> Option<Op> {
        let key = &item.key;
        let stored = world.get(&item.key);
        if let Some(own) = stored.filter(|r| !self.may_replace(r, item)) {
            self.defer(item, StoreGrowth::NONE, Obstacle::NameTaken);
            let spec = self.merged(world, item)?;
            return Some(Op::Put(Put {
                expect: Expect::Version(own.version),
                ..Put::new(key.clone(), own.labels.clone(), spec)
            }));
        }
        // An earlier plan, whose command lost a race, may have deferred it.
        self.unsynced.forget(key);
        if stored.is_some_and(|r| item.is_stored_as(r) && !self.lacks_owner(r)) {
            return None;
        }
        let mut proposed = std::mem::take(&mut self.proposed);
        let growth = if is_rename {
            StoreGrowth::NONE
        } else {
            growth(world, item, self.end.direction)
        };
        let reserved = self.reserve(
            &mut proposed,
            item.size(),
            growth,
            key.kind,
            stored.map(|r| &**r),
        );
        self.proposed = proposed;
        if let Err(obstacle) = reserved {
            return self.defer(item, growth, obstacle);
        }
        // Not the version: the zone writes the status of the same resource meanwhile.
        let expect = if stored.is_some() {
            Expect::Exists
        } else {
            Expect::Absent
        };
        Some(Op::Put(Put {
            status: item.status.clone(),
            owner: self.owner(),
            expect,
            ..Put::new(key.clone(), item.labels.clone(), item.spec.clone())
        }))
    }

    /// A copy that was loaded from a bundle would not go with its Zone.
    pub fn lacks_owner(&self, r: &Resource) -> bool {
        self.sender().is_some()
            && r.owner
                .as_ref()
                .is_none_or(|owner| owner.kind != Kind::Zone)
    }

    fn delete(&mut self, world: &World, key: &Key) -> Option<Op> {
        let stored = world.get(key).filter(|r| self.owns(r))?;
        self.proposed.stored = self
            .proposed
            .stored
            .saturating_sub(size_of(stored, self.end.direction) * weight(key.kind));
        if key.kind == Kind::Mesh {
            copies::warn_of_orphans(world, key);
        }
        Some(Op::Delete {
            key: key.clone(),
            expect: Expect::Any,
        })
    }

    /// A global remembers a proxy that its zone has deleted, because it has the key of its token.
    /// The resource and the insight may go in either order, so both deletions write the record.
    fn record_absence(&self, world: &World, key: &Key) -> Option<Op> {
        self.sender()?;
        let id = ProxyId::of(key)?;
        world.get(&id.insight()).filter(|r| self.owns(r))?;
        absent::on_deletion(world, Mode::Global, &id)
    }

    /// As much of the queue as one command takes.
    fn changes(&mut self, world: &World) -> Vec<Op> {
        let End {
            direction, zone, ..
        } = &self.end;
        let count = || {
            direction
                .kinds()
                .flat_map(|kind| direction.copies(zone, world, kind))
                .map(|r| size_of(r, *direction) * weight(r.kind()))
                .sum()
        };
        self.proposed = Proposed {
            queued: 0,
            written: BTreeSet::new(),
            stored: *self.stored_bytes.get_or_insert_with(count),
            room: self.room,
            quota: self.quota,
        };
        let queue = std::mem::take(&mut self.queue);
        let mut deletions = Deletions::of(world, &queue);
        let mut ops = Vec::new();
        let mut bytes = 0;
        'queue: for ((_, key), item) in &queue {
            let is_deleted_mesh =
                item.is_none() && key.kind == Kind::Mesh && self.sender().is_none();
            for own in is_deleted_mesh
                .then(|| copies::own_resources(world, key))
                .into_iter()
                .flatten()
            {
                let size = size_of(own, Direction::ToZone);
                if !ops.is_empty() && bytes + size > MAX_COMMAND {
                    break 'queue;
                }
                if !self.proposed.written.contains(&own.key) {
                    bytes += size;
                    ops.push(copies::detach(own));
                }
            }
            let merged = item
                .as_ref()
                .and_then(|item| self.merged(world, item))
                .map_or(0, |spec| spec.text().len());
            let absence = match item {
                Some(_) => None,
                None => self.record_absence(world, key),
            };
            let size = item.as_ref().map_or_else(|| key_size(key), Item::size)
                + merged
                + absence.as_ref().map_or(0, |_| absent::MAX_RECORD_BYTES);
            if !ops.is_empty() && bytes + size > MAX_COMMAND {
                break;
            }
            self.proposed.queued += 1;
            let op = match item {
                Some(item) => self.write(world, item, deletions.take_rename(world, item)),
                None => self.delete(world, key),
            };
            if let Some(op) = op {
                bytes += size;
                self.proposed.written.insert(key.clone());
                ops.push(op);
                ops.extend(absence);
            }
        }
        self.queue = queue;
        ops
    }

    /// The record of the peer and its version, for as long as this stream is the one that may
    /// write.
    pub fn record(&self, world: &World) -> Result<(Peer, u64), LinkError> {
        let version = world.get(&Peer::key(self.sender())).map(|r| r.version);
        let (known, version) = Peer::read(world, self.sender())
            .zip(version)
            .ok_or("the zone was deleted, or has rejoined")?;
        match known.session.as_str() {
            own if own == self.end.session => Ok((known, version)),
            "" => Err("the zone has rejoined".into()),
            _ => Err("a newer connection of this zone has taken over".into()),
        }
    }

    /// The next command; `None` when all that has come is stored.
    pub fn plan(&mut self, world: &World) -> Result<Option<Vec<Op>>, LinkError> {
        if self.sender().is_none() && zones::membership(world) == Some(Membership::Left) {
            return Err("this zone has left its global".into());
        }
        if !self.is_claimed {
            return self.claim(world).map(Some);
        }
        let record = Peer::key(self.sender());
        let (known, version) = self.record(world)?;
        if self.sender().is_none()
            && let Some(key) = self
                .planned
                .replace(world.clone())
                .and_then(|before| copies::tampered(&before, world, &self.proposed.written))
        {
            return Err(LinkError(format!(
                "{key} is the global's, and was changed in this zone: a new link brings it back"
            )));
        }
        if !self.hold.knows_sender() {
            return Ok(None);
        }
        // Before the review: a freeze also stops what has waited for its name.
        self.unblock(world)?;
        let mut next = self.review(world, &known);
        let changes = self.changes(world);
        // Of a first batch that takes several commands, with the last: until then the rest is as a
        // backup had it.
        if self.is_complete() && self.proposed.queued == self.queue.len() {
            next.heard_by.clone_from(&self.end.cluster);
            next.heard_in = if self.sender().is_some() {
                history::version(world)
            } else {
                0
            };
        }
        let deletes = self
            .queue
            .iter()
            .any(|((_, key), item)| item.is_none() && copies::is_written_on_global(world, key));
        let position = self.position.write(
            world,
            &record,
            self.hold.applying(&known, deletes),
            !changes.is_empty(),
        );
        if changes.is_empty() && next == known && position.is_none() {
            self.committed();
            return Ok(None);
        }
        let fence = if next == known {
            Op::Require {
                key: record.clone(),
                expect: Expect::Version(version),
            }
        } else {
            next.write(world, self.sender())
        };
        Ok(Some(
            [fence].into_iter().chain(position).chain(changes).collect(),
        ))
    }

    pub fn committed(&mut self) {
        if !std::mem::replace(&mut self.is_claimed, true) {
            return;
        }
        for _ in 0..std::mem::take(&mut self.proposed.queued) {
            self.queue.pop_first();
        }
        self.stored_bytes = Some(self.proposed.stored);
        self.queued_bytes = Default::default();
        self.room = self.proposed.room;
        self.quota = self.proposed.quota;
        self.position.committed();
        self.hold.committed();
    }
}

/// A zone appears when it connects.
pub(crate) fn create_zone(world: &World, zone: &str) -> Option<Op> {
    let put = Put::new(
        Key::new(Kind::Zone, "", zone),
        Labels::new(),
        Json::from_value(&json!({"enabled": true})),
    );
    world.get(&put.key).is_none().then_some(Op::Put(Put {
        expect: Expect::Absent,
        ..put
    }))
}

/// Reads JSON of the other side; nothing is `null`.
pub(crate) fn parse_json(text: &[u8], max_cost: usize) -> Result<Value, Rejection> {
    match text.len() {
        0 => Ok(Value::Null),
        size if size > MAX_COMMAND => Err(Rejection::TooLarge { size }),
        _ => {
            cost::of_json(text, 0).check_resource_costs(max_cost)?;
            serde_json::from_slice(text).map_err(|cause| Rejection::NotJson { cause })
        }
    }
}
