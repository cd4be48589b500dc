//! Whether the other side has deleted what it lacks when it comes back, or has lost it.

use crate::{
    item::{Item, hash_of},
    proto::ikada::Position,
    rules::{Direction, has_flags},
};
use ikada_admission::zones::Peer;
use ikada_model::{Json, Key, Kind, kind::kds, labels};
use ikada_world::{Op, World};
use serde_json::json;
use std::collections::BTreeSet;

/// The doubt about a cluster that is the same as before.
pub(crate) const OLDER_DISK: &str = "it has come back with older data than it had";
/// Of more deletions that wait the record does not say which they are: then all that the other side lacks at the next link waits with them.
const MOST_LOST: usize = 4096;

/// Who sends.
#[derive(Clone, Default)]
pub(crate) struct Source {
    /// Empty for Kuma.
    pub cluster: String,
    /// Empty for a zone.
    pub deployment: String,
    pub diverged: bool,
    /// Of a global: the zones whose resources it has from themselves, not from a backup.
    pub heard: BTreeSet<String>,
    /// Of an Ikada: hashes of the keys that it has written since the position that was applied here.
    pub recent: BTreeSet<u64>,
}

/// What was applied last of the peer with this record; `None` before its first sync. It is the status of the record: it changes with every batch,
/// and wakes nobody.
pub(crate) fn position(world: &World, record: &Key) -> Option<Position> {
    let stored = world.status_overlay(record)?.parsed();
    Some(Position { index: stored["index"].as_u64()?, newest: stored["newest"].as_i64()? })
}

pub(crate) fn write_position(record: Key, position: Position) -> Op {
    Op::Status { key: record, status: Json::from_value(&json!({"index": position.index, "newest": position.newest})) }
}

/// Whether a position of this cluster is not in the past of this world: it was started from an older disk. If it has caught up in numbers since,
/// it has written under the old numbers at later times.
pub(crate) fn has_diverged(world: &World, position: Position) -> bool {
    world.index() < position.index || world.iter().any(|(_, r)| r.version <= position.index && r.modification_time.0 > position.newest)
}

/// A copy that somebody else than the link has deleted or changed in a zone. REST allows that for the older kinds, as Kuma's does.
pub(crate) fn tampered(before: &World, world: &World, written: &BTreeSet<Key>) -> Option<Key> {
    world.changes_since(before).policy.iter().find_map(|change| {
        let copy = change.before.as_ref().filter(|r| !r.kind().descriptor().is_plugin() && r.label(labels::ORIGIN) == Some("global"))?;
        let is_other = change.after.as_ref().is_none_or(|after| after.spec != copy.spec);
        (is_other && Direction::ToZone.carries(copy.kind()) && !written.contains(&copy.key)).then(|| copy.key.clone())
    })
}

/// An older version of these, or one that was deleted since, could turn mTLS off, let somebody in, or bring back a retired key.
const DECIDE_TRUST: [Kind; 9] = [
    Kind::Mesh,
    Kind::Secret,
    Kind::GlobalSecret,
    Kind::MeshTrafficPermission,
    Kind::TrafficPermission,
    Kind::MeshTLS,
    Kind::MeshPassthrough,
    Kind::MeshIdentity,
    Kind::MeshTrust,
];

/// Whether it could take a zone back in time, and so waits until it is known that the global was not restored.
pub(crate) fn is_guarded(world: &World, global: &Peer, item: &Item) -> bool {
    let kind = item.key.kind;
    let decides_trust = DECIDE_TRUST.contains(&kind);
    // A Kuma does not tell of a restore, and may leave kinds unanswered: what is guarded waits for those after every reconnect.
    let is_ikada = !global.cluster.is_empty();
    // Insights are computed, and by the id of the deployment a global is known.
    let has_past = kind != Kind::Config && !kind.descriptor().insight;
    match world.get(&item.key) {
        Some(stored) => (decides_trust || (is_ikada && has_past)) && stored.label(labels::ORIGIN) == Some("global") && !item.is_stored_as(stored),
        // It may have been deleted after the backup. A service or an ingress too many does less harm than one too few.
        None => is_ikada && has_past && has_flags(kind, kds::G2Z),
    }
}

/// The zone of which it says where that is, or whom that trusts.
pub(crate) fn described_zone(item: &Item) -> Option<&str> {
    let label = match item.key.kind {
        Kind::MeshService | Kind::ZoneIngress | Kind::MeshZoneAddress => labels::ZONE,
        Kind::MeshTrust => labels::TRUST_OF_ZONE,
        _ => return None,
    };
    item.labels.get(label).map(String::as_str)
}

/// Deletions that wait, as [`Peer::lost`] has them.
pub(crate) fn lost(lacking: &BTreeSet<Key>) -> Option<BTreeSet<u64>> {
    (lacking.len() <= MOST_LOST).then(|| lacking.iter().map(hash_of).collect())
}

impl Source {
    /// It says where another zone is or whom that trusts, and the global has it from that zone itself.
    pub fn has_first_hand(&self, item: &Item) -> bool {
        described_zone(item).is_some_and(|zone| self.heard.contains(zone))
    }

    /// It is the Ikada of the last link, and has lost nothing since. After an older disk that cannot be told: a less old one looks like its future.
    fn continues(&self, known: &Peer) -> bool {
        let is_same = !self.cluster.is_empty() && self.cluster == known.cluster && !self.is_other_deployment(known);
        is_same && !self.diverged && known.doubt != OLDER_DISK
    }

    /// It was written between the last link and this one, as it might have been while a link was open.
    pub fn has_written(&self, known: &Peer, key: &Key) -> bool {
        self.continues(known) && self.recent.contains(&hash_of(key))
    }

    /// It lacks this, and still had it during the last link.
    pub fn has_deleted(&self, known: &Peer, key: &Key) -> bool {
        self.continues(known) && known.lost.as_ref().is_some_and(|lost| !lost.contains(&hash_of(key)))
    }

    fn is_vouched_for(&self, known: &Peer) -> bool {
        known.confirmed
            && if self.is_other_deployment(known) { known.stranger == self.deployment } else { known.cluster == self.cluster && !self.diverged }
    }

    fn is_other_deployment(&self, known: &Peer) -> bool {
        !known.deployment.is_empty() && known.deployment != self.deployment
    }

    /// A global that began anew has a mesh `default` too, without mTLS, and other keys under the same names: it must not even overwrite.
    pub fn is_stranger(&self, known: &Peer) -> bool {
        self.is_other_deployment(known) && !self.is_vouched_for(known)
    }

    /// Why not to delete what it lacks, of the `had` resources that it had sent.
    pub fn doubt(&self, known: &Peer, lacking: &BTreeSet<Key>, had: usize) -> Option<String> {
        if self.is_vouched_for(known) {
            return None;
        }
        if self.is_other_deployment(known) {
            return Some("it has another kuma-cluster-id than before".to_owned());
        }
        if !self.cluster.is_empty() && !known.cluster.is_empty() {
            return match (self.cluster == known.cluster, self.diverged) {
                (true, false) => None,
                (true, true) => Some(OLDER_DISK.to_owned()),
                (false, _) => Some(format!("it was replaced or restored: it is the cluster {}, and was {}", self.cluster, known.cluster)),
            };
        }
        // Kuma does not tell its past.
        match lacking.iter().find(|key| key.kind == Kind::Mesh) {
            Some(mesh) => Some(format!("it has come back without {mesh}")),
            None => (lacking.len() * 2 >= had).then(|| format!("it has come back without {} of its {had} resources", lacking.len())),
        }
    }
}
