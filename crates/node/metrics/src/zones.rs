//! The state of each zone's KDS connection. It is read from the replicated ZoneInsights, so every
//! node reports it, also for a zone that is down.

use super::MOST_LABELS;
use ikada_health::zone::ZoneHealth;
use ikada_model::{Kind, Mode};
use ikada_world::World;
use ikada_zone_state::{sync::export::is_disabled, zones};
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

/// The values of the label `reason`, with the fields of `sync` that count them.
const UNSYNCED: [(&str, &str); 3] = [
    ("refused", "refusedCount"),
    ("refused_by_peer", "refusedCountByPeer"),
    ("not_sent", "notSentCount"),
];

/// Gauges that are set when they are scraped.
#[derive(Default)]
pub struct ZoneMetrics {
    connected: Family<[(&'static str, String); 1], Gauge>,
    disabled: Family<[(&'static str, String); 1], Gauge>,
    disconnected_at: Family<[(&'static str, String); 1], Gauge>,
    frozen: Family<[(&'static str, String); 1], Gauge>,
    unsynced: Family<[(&'static str, String); 2], Gauge>,
}

impl ZoneMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = ZoneMetrics::default();
        registry.register(
            "ikada_zone_connected",
            "1 while the zone has a KDS connection to its global that has synced, otherwise 0",
            m.connected.clone(),
        );
        registry.register(
            "ikada_zone_disabled",
            "On a global: 1 while the Zone is disabled, otherwise 0",
            m.disabled.clone(),
        );
        registry.register(
            "ikada_zone_disconnect_timestamp_seconds",
            "When an offline zone lost its last KDS connection",
            m.disconnected_at.clone(),
        );
        registry.register(
            "ikada_zone_unsynced_resources",
            "Resources that were refused on either side, or are not sent",
            m.unsynced.clone(),
        );
        registry.register(
            "ikada_kds_frozen",
            "1 while a zone takes no meshes, keys or policies because the global has lost data",
            m.frozen.clone(),
        );
        m
    }

    /// `has_quorum` is false on a node that cannot know whether its state is current. A zone
    /// without a quorum does not sync.
    pub fn observe(&self, world: &World, mode: Mode, own_zone: &str, has_quorum: bool) {
        let names: Vec<&str> = match zones::mode(mode, world) {
            Mode::Global => world
                .list(Kind::Zone)
                .map(|zone| zone.name())
                .take(MOST_LABELS)
                .collect(),
            Mode::Zone { federated } if federated || zones::Peer::read(world, None).is_some() => {
                vec![own_zone]
            }
            Mode::Zone { .. } => Vec::new(),
        };
        self.connected.clear();
        self.disabled.clear();
        self.disconnected_at.clear();
        self.frozen.clear();
        self.unsynced.clear();
        for name in names {
            let health = ZoneHealth::of(world, name);
            let zone = [("zone_name", name.to_owned())];
            self.connected
                .get_or_create(&zone)
                .set((has_quorum && health.is_connected).into());
            let stored = world.find(Kind::Zone, "", name);
            if let (Mode::Global, Some(stored)) = (mode, stored) {
                self.disabled
                    .get_or_create(&zone)
                    .set(is_disabled(stored).into());
            }
            self.frozen
                .get_or_create(&zone)
                .set(health.is_frozen.into());
            if let Some(at) = health.disconnected_at {
                self.disconnected_at.get_or_create(&zone).set(at.seconds());
            }
            for (reason, field) in UNSYNCED {
                let count = health.sync[field]
                    .as_u64()
                    .map_or(0, |count| i64::try_from(count).unwrap_or(i64::MAX));
                self.unsynced
                    .get_or_create(&[
                        ("zone_name", name.to_owned()),
                        ("reason", reason.to_owned()),
                    ])
                    .set(count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::rest;
    use serde_json::json;

    #[test]
    fn a_disabled_zone_can_be_told_from_a_lost_one() {
        let mut world = World::empty();
        for (name, enabled) in [("drained", false), ("lost", true)] {
            let zone = json!({"type": "Zone", "name": name, "enabled": enabled});
            world = world.with_resource(rest::from_value_verbatim(&zone).unwrap());
        }
        let mut registry = Registry::default();
        let metrics = ZoneMetrics::new(&mut registry);

        metrics.observe(&world, Mode::Global, "", true);

        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains(r#"ikada_zone_disabled{zone_name="drained"} 1"#));
        assert!(text.contains(r#"ikada_zone_disabled{zone_name="lost"} 0"#));
    }
}
