//! The KDS connection of a zone, as its ZoneInsight records it.

use ikada_model::{Kind, Timestamp};
use ikada_world::World;
use serde_json::Value;

/// The health of a zone's connection to its global.
pub struct ZoneHealth<'w> {
    /// Its newest KDS stream is open.
    pub is_connected: bool,
    /// When that stream ended.
    pub disconnected_at: Option<Timestamp>,
    /// It takes no meshes, keys or policies, because the global has lost data.
    pub is_frozen: bool,
    /// The newest stream in the insight, or null.
    pub stream: &'w Value,
    /// The field `sync` of the insight, or null.
    pub sync: &'w Value,
}

impl<'w> ZoneHealth<'w> {
    /// A zone without an insight has never connected.
    pub fn of(world: &'w World, zone: &str) -> Self {
        let insight = world.find(Kind::ZoneInsight, "", zone).map_or(&Value::Null, |insight| insight.spec.value());
        let (stream, sync) = (insight["subscriptions"].as_array().and_then(|all| all.last()).unwrap_or(&Value::Null), &insight["sync"]);
        ZoneHealth {
            is_connected: stream.is_object() && stream["disconnectTime"].is_null(),
            disconnected_at: stream["disconnectTime"].as_str().and_then(|time| Timestamp::parse(time).ok()),
            is_frozen: sync["held"]["frozen"] == true || sync["heldByPeer"]["frozen"] == true || sync["withheld"].is_string(),
            stream,
            sync,
        }
    }
}
