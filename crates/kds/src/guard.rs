//! Whether the other side has deleted what it lacks when it comes back, or has lost it.

use crate::{item::Item, proto::ikada::Position, rules::Direction};
use ikada_admission::zones::Peer;
use ikada_model::{Json, Key, Kind, labels};
use ikada_world::{Op, World};
use serde_json::json;
use std::collections::BTreeSet;

/// Who sends.
#[derive(Clone, Default)]
pub(crate) struct Source {
    /// Empty for Kuma.
    pub cluster: String,
    /// Empty for a zone.
    pub deployment: String,
    pub diverged: bool,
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

/// Whether it could take a copy in a zone back to an older version, and so waits until it is known that the global was not restored.
pub(crate) fn replaces_guarded(world: &World, global: &Peer, item: &Item) -> bool {
    let is_guarded = match item.key.kind {
        // An older version could turn mTLS off, or bring back a retired key.
        Kind::Mesh | Kind::Secret | Kind::GlobalSecret | Kind::MeshTrafficPermission | Kind::TrafficPermission => true,
        // By the id of the deployment a global is known. Where other zones are, they tell a restored global anew: traffic must follow.
        Kind::Config | Kind::MeshService | Kind::ZoneIngress | Kind::MeshZoneAddress => false,
        // A Kuma does not tell of a restore, and may leave kinds unanswered: every change after a reconnect would wait for those.
        kind => !kind.descriptor().insight && !global.cluster.is_empty(),
    };
    is_guarded && world.get(&item.key).is_some_and(|r| r.label(labels::ORIGIN) == Some("global") && !item.is_stored_as(r))
}

impl Source {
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
                (true, true) => Some("it has come back with older data than it had".to_owned()),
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
