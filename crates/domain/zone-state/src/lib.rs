//! The records that a control plane stores about its zones or its global: membership, peers, holds
//! and histories. The functions read a `World` and return operations. `ikada-kds` runs the sync
//! that these records steer. [`sync`] has its rules, which a global also answers by.

pub mod global_nodes;
pub mod history;
pub mod holds;
pub mod kuma;
pub mod rename;
pub mod sync;
pub mod trust;
pub mod zones;

use ikada_model::Kind;
use ikada_world::World;
use serde_json::Value;

/// The internal Config with the id of the whole deployment.
pub const CLUSTER_ID: &str = "kuma-cluster-id";

/// Whether a zone is connected: some subscription of its insight has begun and not ended.
pub fn zone_online(world: &World, zone: &str) -> bool {
    let set = |s: &Value, k: &str| s.get(k).is_some_and(|t| !t.is_null());
    world
        .find(Kind::ZoneInsight, "", zone)
        .and_then(|i| i.spec.value().get("subscriptions")?.as_array().cloned())
        .is_some_and(|all| {
            all.iter()
                .any(|s| set(s, "connectTime") && !set(s, "disconnectTime"))
        })
}
