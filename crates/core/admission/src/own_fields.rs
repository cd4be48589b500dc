//! Tells the writer of a resource what becomes of it in zones that lack its kind, or one of its
//! fields or forms.

use crate::warnings::listed;
use ikada_model::{Resource, release::Release};
use ikada_world::World;
use ikada_zone_state::sync::{
    adapt::Difference, export::Exporter, preview::previews, rules::Direction,
};
use std::collections::BTreeMap;

/// The zones that a message names before it only counts them.
const NAMED: usize = 5;

/// One warning for each way in which a peer would not act on a resource as it is written.
pub(crate) fn warnings(exporter: &Exporter, world: &World, written: &Resource) -> Vec<String> {
    let mut found: BTreeMap<(Release, Difference), Vec<&str>> = BTreeMap::new();
    for preview in previews(exporter, world, written) {
        for difference in preview.adapted.differences {
            let zones = found
                .entry((preview.reader.release, difference))
                .or_default();
            zones.extend(&preview.zones);
        }
    }
    let mut all = Vec::new();
    for ((release, difference), mut zones) in found {
        zones.sort_unstable();
        let program = if release == Release::default() {
            "Kuma or an older Ikada".to_owned()
        } else {
            format!("Kuma {release}")
        };
        let subject = match exporter.direction {
            Direction::ToZone => format!("zones that run {program} ({}) do", listed(&zones, NAMED)),
            Direction::ToGlobal if difference.is_minor => continue,
            Direction::ToGlobal => format!("the global runs {program} and does"),
        };
        all.push(format!(
            "{subject} not know {}, so {}",
            difference.unknown, difference.consequence
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind, Labels, Timestamp};
    use ikada_world::{Capabilities, Capability, Command, EntryMeta, Op, Put};
    use serde_json::{Value, json};

    fn global() -> World {
        let announcing = |capabilities: Capabilities| {
            json!({
                "protocol": "ikada",
                "capabilities": capabilities.names(),
            })
        };
        let zones = [
            ("k8s", json!({"mode": "zone"}), json!({"protocol": "kuma"})),
            ("new", json!({}), announcing(Capabilities::default())),
            (
                "partial",
                json!({}),
                announcing(Capabilities::default().without([Capability::Kind(Kind::MeshTLS)])),
            ),
        ];
        let insight = |(name, config, sync): (&str, Value, Value)| {
            let spec = json!({
                "subscriptions": [{"config": config.to_string()}, {"id": "without settings"}],
                "sync": sync,
            });
            Op::Put(Put::new(
                Key::new(Kind::ZoneInsight, "", name),
                Labels::new(),
                Json::from_value(&spec),
            ))
        };
        World::empty()
            .apply(
                EntryMeta {
                    index: 1,
                    time: Timestamp::from_millis(1),
                },
                &Command {
                    id: [1; 16],
                    ops: zones.map(insight).into(),
                },
            )
            .0
    }

    fn warnings(world: &World, key: &Key, spec: &Value) -> Vec<String> {
        let written = Resource::new(key.clone(), Json::from_value(spec));
        super::warnings(&Exporter::of_global(&[]), world, &written)
    }

    fn permission() -> (Key, Json) {
        (
            Key::new(Kind::MeshTrafficPermission, "m", "p"),
            Json::from_value(&json!({"rules": [{"default": {"allow": [{"method": "GET"}]}}]})),
        )
    }

    #[test]
    fn the_zones_that_lack_a_field_or_a_kind_are_named() {
        let world = global();
        let (key, spec) = permission();
        assert!(
            warnings(&world, &key, spec.value())
                .concat()
                .contains("(k8s) do not know path or method in allow")
        );
        assert_eq!(warnings(&world, &key, &json!({})), [""; 0]);
        let of_kind = warnings(&world, &Key::new(Kind::MeshTLS, "m", "p"), &json!({})).concat();
        assert!(
            of_kind.contains("(partial) do not know the kind MeshTLS")
                && of_kind.contains("deny all"),
            "{of_kind}"
        );
    }
}
