//! Whether a zone is connected to its global.

use ikada_model::Kind;
use ikada_world::World;
use serde_json::Value;

/// Some subscription of the zone's insight has begun and not ended.
pub fn zone_online(world: &World, zone: &str) -> bool {
    let set = |s: &Value, k: &str| s.get(k).is_some_and(|t| !t.is_null());
    world
        .find(Kind::ZoneInsight, "", zone)
        .and_then(|i| i.spec.value().get("subscriptions")?.as_array().cloned())
        .is_some_and(|all| all.iter().any(|s| set(s, "connectTime") && !set(s, "disconnectTime")))
}
