//! The record that a zone was restored, and does not know yet which of its proxies still run.
//!
//! A restore writes it into the first snapshot. The zone's leader deletes it once the proxies have
//! had time to return. A global ignores it.

use crate::{Expect, Op, World};
use ikada_model::{Json, Key, Kind, ProxyId, ProxyKind, Resource, Timestamp};

fn key() -> Key {
    Key::new(Kind::Config, "", "ikada-cluster-awaits-proxies")
}

/// Adds the record to the first world of a restored cluster, if a proxy outside Kubernetes has ever
/// been connected. Kubernetes itself says which Pods run.
pub fn begin(world: World, now: Timestamp) -> World {
    let has_proxies = ProxyKind::ALL
        .into_iter()
        .flat_map(|kind| world.list(kind.insight()))
        .filter_map(|insight| world.get(&ProxyId::of(&insight.key)?.key()))
        .any(|proxy| proxy.kubernetes_uid().is_none());
    if !has_proxies {
        return world;
    }

    let mut record = Resource::new(key(), Json::from(serde_json::json!({})));
    record.version = world.index();
    record.creation_time = now;
    record.modification_time = now;
    world.with_resource(record)
}

/// While the zone awaits its proxies, the index below which a version is from the backup.
pub fn pending_since(world: &World) -> Option<u64> {
    world.get(&key()).map(|record| record.version)
}

/// The write that deletes the record.
pub fn end() -> Op {
    Op::Delete {
        key: key(),
        expect: Expect::Any,
    }
}
