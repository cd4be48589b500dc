//! Decides which changes of the other side wait. There are four rules:
//!
//! 1. A zone takes nothing from another global than its own.
//! 2. If the global has lost a change that the zone had applied, the zone freezes: it takes nothing
//!    that is written on the global. The freeze ends when both sides are equal, when the global has
//!    that change again, or when an operator confirms.
//! 3. After any loss on the global, and after a join, a zone keeps what it knows of another zone
//!    until that zone has synced with the global. It also keeps what it had before the join and the
//!    global lacks, until an operator confirms.
//! 4. A global holds back nothing of a zone. The exception is a zone that comes back as another
//!    cluster and names no lineage: it cannot show that it is the same zone, so its deletions wait
//!    for an operator.

use crate::{
    item::Item,
    machine::{EXAMPLES, LinkError, Step},
    position::{self, Applying},
    proto::ikada::Held,
    rules::Direction,
};
use ikada_model::{Key, Kind, Resource, ident, labels};
use ikada_world::World;
use ikada_zone_state::{
    holds::{Authority, HeldResources, HoldReason, OWN_RESOURCES},
    zones::{self, Peer},
};
use std::collections::{BTreeMap, BTreeSet};

/// What an operator does about a frozen zone.
pub(crate) const CHOOSE: &str = "Compare both with `ikadactl zone diff --global GLOBAL` against \
                                 the zone. Then keep the state of the zone with `ikadactl zone \
                                 restore-global --global GLOBAL`, or take that of the global with \
                                 `ikadactl zone confirm`";
const KEEPS_OWN: &str = "the zone had these resources before it joined, and the global lacks them. \
                         `ikadactl zone join` moves them there, and `ikadactl zone confirm` \
                         deletes them";
/// Zones that are remembered as synced: more than a global takes.
const MAX_ZONES: usize = 10_000;

/// What a sender says of itself at the start of a stream.
#[derive(Clone, Default)]
pub(crate) struct Source {
    /// Empty for Kuma.
    pub cluster: String,
    /// Of a global: its `kuma-cluster-id`.
    pub deployment: String,
    /// Its log lacks some entry up to the position that was stored here.
    pub diverged: bool,
    /// Its log lacks the last change of meshes, keys or policies that was applied here. `None`: one
    /// side keeps no histories.
    pub lost_change: Option<bool>,
}

/// Whether a global with this `kuma-cluster-id` is neither the zone's own, nor one that an operator
/// has accepted in its place.
pub(crate) fn is_other_global(world: &World, deployment: &str) -> bool {
    let is_accepted =
        |known: &Peer| known.confirmed && !deployment.is_empty() && known.stranger == deployment;
    Peer::read(world, None).is_some_and(|known| {
        !known.deployment.is_empty() && known.deployment != deployment && !is_accepted(&known)
    })
}

/// Notes which other global has answered, so that an operator can accept just that one, and ends
/// the stream.
pub(crate) fn refuse(world: &World, other: &str) -> Result<Step, LinkError> {
    match Peer::read(world, None).filter(|known| known.stranger != other) {
        Some(known) => Ok(Step::Propose(vec![
            Peer {
                stranger: other.to_owned(),
                confirmed: false,
                ..known
            }
            .write(world, None),
        ])),
        None => Err(LinkError(format!(
            "this is another global than before (kuma-cluster-id {other}), so nothing is synced \
             with it. Check that multizone.zone.globalAddress and DNS lead to the right global. \
             If it was set up again, restore it from a backup; or give it this zone's meshes with \
             `ikadactl zone leave` and `ikadactl zone join`; or, if none has Dataplanes, replace \
             them by its own with `ikadactl zone confirm`"
        ))),
    }
}

/// The changes of one stream that wait.
pub(crate) struct Hold {
    direction: Direction,
    source: Option<Source>,
    /// Whether nothing was synced with this sender before this stream.
    is_first_sync: Option<bool>,
    /// The verdict about the sender is in the stored record.
    is_judged: bool,
    /// All that the sender had at the start has come.
    is_complete: bool,
    reason: Option<HoldReason>,
    /// See [`Peer::keeps_own`].
    keeps_own: bool,
    /// Zones that had synced with the global when the stream began.
    offered: BTreeSet<String>,
    /// Zones that have synced since.
    synced: BTreeSet<String>,
    /// What would be written, or with `None` deleted.
    waiting: BTreeMap<Key, Option<Item>>,
}

fn add_zones<'a>(known: &mut BTreeSet<String>, zones: impl IntoIterator<Item = &'a str>) {
    let room = MAX_ZONES.saturating_sub(known.len());
    known.extend(
        zones
            .into_iter()
            .filter(|zone| zone.len() <= ident::MAX_LEN)
            .take(room)
            .map(str::to_owned),
    );
}

fn authority<'a>(world: &'a World, key: &Key, item: Option<&'a Item>) -> Authority<'a> {
    let stored = world.get(key).map(|r| Authority::of(key.kind, &r.labels));
    match (stored, item) {
        (Some(Authority::Global), _) => Authority::Global,
        (_, Some(item)) => Authority::of(key.kind, &item.labels),
        (stored, None) => stored.unwrap_or(Authority::Computed),
    }
}

/// Whether deleting this would lose something that the zone had before it joined: a resource that
/// has not come back from the global under another name, or any part of such a mesh.
fn is_left_behind(world: &World, key: &Key) -> bool {
    let has_come = |r: &Resource| r.label(labels::ORIGIN) == Some("global");
    let is_in_own_mesh = world.mesh(&key.mesh).is_some_and(|mesh| !has_come(mesh));
    let is_own = world.get(key).is_some_and(|r| !has_come(r));
    let mut copies = world.with_display_name(key.kind, &key.mesh, &key.name);

    is_in_own_mesh || (is_own && !copies.any(|r| has_come(r)))
}

impl Hold {
    pub fn new(direction: Direction) -> Hold {
        let (offered, synced, waiting) = Default::default();
        Hold {
            direction,
            source: None,
            is_first_sync: None,
            is_judged: false,
            is_complete: false,
            reason: None,
            keeps_own: false,
            offered,
            synced,
            waiting,
        }
    }

    /// Nothing is stored before this.
    pub fn introduce(&mut self, source: Source) {
        self.source = Some(source);
    }

    pub fn knows_sender(&self) -> bool {
        self.source.is_some()
    }

    pub fn complete(&mut self) {
        self.is_complete = true;
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The global has these zones' resources from themselves.
    pub fn offered<'a>(&mut self, zones: impl IntoIterator<Item = &'a str>) {
        add_zones(&mut self.offered, zones);
    }

    /// These zones have synced with the global while the stream was open.
    pub fn synced<'a>(&mut self, zones: impl IntoIterator<Item = &'a str>) {
        add_zones(&mut self.synced, zones);
    }

    /// The sender did not have these at the start, unless it sends them from now on.
    pub fn lacks(&mut self, keys: impl IntoIterator<Item = Key>) {
        self.waiting.extend(keys.into_iter().map(|key| (key, None)));
    }

    /// Something newer has come under this key.
    pub fn forget(&mut self, key: &Key) {
        self.waiting.remove(key);
    }

    fn is_frozen(&self) -> bool {
        self.direction == Direction::ToZone && self.reason.is_some_and(HoldReason::freezes)
    }

    /// Begins a review: gives the record with the verdict about the sender.
    pub fn judge(&mut self, world: &World, known: &Peer, record: &Key) -> Peer {
        self.keeps_own = known.keeps_own && !(known.confirmed && self.is_complete);
        let mut next = known.clone();
        let Some(source) = &self.source else {
            return next;
        };
        // An operator has accepted it: nothing else gets this far.
        let is_new_global = !known.deployment.is_empty()
            && !source.deployment.is_empty()
            && known.deployment != source.deployment;
        let is_first = *self
            .is_first_sync
            .get_or_insert_with(|| is_new_global || position::read(world, record).is_none());
        let is_other_cluster = !known.cluster.is_empty()
            && !source.cluster.is_empty()
            && known.cluster != source.cluster;
        let was_frozen = known.hold.filter(|reason| reason.freezes());
        match self.direction {
            _ if self.is_judged => {}
            _ if is_new_global => {
                next.hold = None;
                next.confirmed = false;
            }
            Direction::ToZone if is_first => {
                next.hold = zones::membership(world).map(|_| HoldReason::AwaitingZones)
            }
            Direction::ToZone => {
                let is_set_back =
                    source.diverged || (is_other_cluster && source.lost_change.is_none());
                let cause = if is_other_cluster {
                    HoldReason::Restored
                } else {
                    HoldReason::StaleDisk
                };
                // A machine that was set back with its memory keeps its history. Only times showed
                // that loss, and the stored position has the new times now.
                let is_same_loss = was_frozen == Some(HoldReason::StaleDisk) && !is_set_back;
                next.hold = if is_same_loss
                    || source
                        .lost_change
                        .unwrap_or(is_set_back || was_frozen.is_some())
                {
                    was_frozen.or(Some(cause))
                } else {
                    (is_set_back || known.hold.is_some()).then_some(HoldReason::AwaitingZones)
                };
                // The operator has agreed to what was shown then, and not to a later loss or to
                // another global.
                next.confirmed &= !is_set_back && known.stranger.is_empty();
            }
            Direction::ToGlobal if is_other_cluster && !known.lineage.contains(&source.cluster) => {
                next.hold = Some(HoldReason::Restored);
                next.confirmed = false;
            }
            Direction::ToGlobal => {}
        }
        // A Kuma does not tell of a restore. But it deletes no mesh in which it knows proxies.
        let is_in_use = |mesh: &Key| world.list_in(Kind::Dataplane, &mesh.name).next().is_some();
        let lacks_mesh = || {
            self.waiting.iter().any(|(key, item)| {
                key.kind == Kind::Mesh
                    && item.is_none()
                    && is_in_use(key)
                    && !self.keeps(world, key, None)
            })
        };
        if source.cluster.is_empty() && !is_first && was_frozen.is_none() && lacks_mesh() {
            next.hold = Some(HoldReason::Incomplete);
            next.confirmed = false;
        }
        // Without histories, a stale disk also claims that its zones have synced.
        if next.hold == Some(HoldReason::StaleDisk)
            && source.lost_change.is_none()
            && !source.cluster.is_empty()
        {
            self.offered.clear();
        }
        if !source.deployment.is_empty() {
            next.deployment.clone_from(&source.deployment);
        }
        next.cluster = source.cluster.clone();
        next.stranger = String::new();
        self.reason = next.hold.filter(|_| !(next.confirmed && self.is_complete));
        next
    }

    fn keeps(&self, world: &World, key: &Key, item: Option<&Item>) -> bool {
        self.keeps_own
            && item.is_none()
            && authority(world, key, item) == Authority::Global
            && is_left_behind(world, key)
    }

    fn must_wait(&self, world: &World, key: &Key, item: Option<&Item>) -> bool {
        if self.direction == Direction::ToGlobal {
            return item.is_none() && self.reason.is_some();
        }
        match authority(world, key, item) {
            Authority::Global => self.is_frozen() || self.keeps(world, key, item),
            // The global updates its copy of a zone's CAs a moment after the zone has synced. That
            // update comes as a change of its own.
            Authority::Zone(zone) => {
                self.reason.is_some()
                    && !self.offered.contains(zone)
                    && (key.kind == Kind::MeshTrust || !self.synced.contains(zone))
            }
            Authority::Computed => false,
        }
    }

    /// Whether a change that has just come has to wait. Of a zone's resources only the first state
    /// can be from a backup: later changes are its own.
    pub fn stops(&self, world: &World, key: &Key, item: Option<&Item>) -> bool {
        let is_first_state = !self.is_judged && item.is_some();
        self.reason.is_some()
            && self.direction == Direction::ToZone
            && (is_first_state || authority(world, key, item) == Authority::Global)
            && self.must_wait(world, key, item)
    }

    /// Ends a review: takes the changes that were stopped, and gives those that wait no longer. The
    /// hold ends when nothing waits.
    pub fn exchange(
        &mut self,
        world: &World,
        record: &mut Peer,
        stopped: impl Iterator<Item = (Key, Option<Item>)>,
        would_change: impl Fn(&Key, &Option<Item>) -> bool,
    ) -> Vec<(Key, Option<Item>)> {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.extend(stopped);
        let waits = |key: &Key, item: &Option<Item>| {
            would_change(key, item)
                && (self.must_wait(world, key, item.as_ref())
                    || (item.is_none() && !self.is_complete))
        };
        let released = waiting
            .extract_if(.., |key, item| !waits(key, item))
            .collect();
        if self.is_complete {
            // What is kept may stay for good, so it does not prolong the hold of other changes.
            let (kept, held): (Vec<_>, Vec<_>) = waiting
                .iter()
                .partition(|(key, item)| self.keeps(world, key, item.as_ref()));
            let differs = |(key, item): &(&Key, &Option<Item>)| {
                authority(world, key, item.as_ref()) == Authority::Global
            };
            if held.is_empty() {
                self.reason = None;
            } else if self.is_frozen() && !held.iter().any(differs) {
                self.reason = Some(HoldReason::AwaitingZones);
            }

            self.keeps_own = !kept.is_empty();
            record.keeps_own = self.keeps_own;
            record.hold = self.reason;
            record.confirmed = false;
        }
        self.waiting = waiting;
        released
    }

    /// What the command after a review does with the state of the global. `known`: the record
    /// before the review.
    pub fn applying(&self, known: &Peer, deletes: bool) -> Applying {
        // A loss that leaves both sides equal freezes nothing, but the zone has to forget the lost
        // change.
        let has_lost_change = self
            .source
            .as_ref()
            .is_some_and(|source| source.lost_change == Some(true));
        let starts_over = !self.is_judged && (self.is_first_sync == Some(true) || has_lost_change);
        match (
            self.is_frozen(),
            starts_over || known.hold.is_some_and(HoldReason::freezes),
            deletes,
        ) {
            (true, ..) => Applying::Nothing,
            (_, true, _) => Applying::Everything,
            (.., true) => Applying::Deletions,
            _ => Applying::Writes,
        }
    }

    /// The record of the last review is stored.
    pub fn committed(&mut self) {
        self.is_judged = self.source.is_some();
    }

    pub fn resources(&self, exists: impl Fn(&Key) -> bool) -> HeldResources {
        let waiting = || self.waiting.iter();
        let deleted = waiting().filter(|(_, item)| item.is_none());
        let replaced = waiting().filter(|(key, item)| item.is_some() && exists(key));
        HeldResources::new(deleted.map(|(key, _)| key), replaced.map(|(key, _)| key))
    }

    pub fn report(&self, exists: impl Fn(&Key) -> bool) -> Option<Held> {
        let (reason, cause) = match self.reason {
            _ if !self.is_complete => return None,
            Some(reason) => (reason.to_string(), reason.code()),
            None if self.keeps_own => (KEEPS_OWN.to_owned(), OWN_RESOURCES),
            None => return None,
        };
        let example = |(key, item): (&Key, &Option<Item>)| match item {
            None => format!("{key} (would be deleted)"),
            Some(_) if exists(key) => format!("{key} (would be replaced)"),
            Some(_) => format!("{key} (would be created)"),
        };
        Some(Held {
            count: self.waiting.len() as u64,
            reason,
            examples: self.waiting.iter().take(EXAMPLES).map(example).collect(),
            frozen: self.is_frozen(),
            cause: cause.to_owned(),
        })
    }
}
