//! Tells the writer of a resource which members cannot read it, and what becomes of it in zones
//! that lack its kind or one of its fields or forms.

use ikada_model::{
    Json, Key, Kind, Resource,
    kind::kds,
    own_fields::{self, Fallback},
    release::Release,
};
use ikada_world::{Capability, MemberCapabilities, World};
use ikada_zone_state::sync::{
    adapt::Difference, export::Exporter, preview::previews, reader::Reader, rules::Direction,
};
use serde_json::Value;
use std::collections::BTreeMap;

/// The zones that a message names before it only counts them.
const NAMED: usize = 5;

/// The names of those zones that lack a capability.
fn lacking<'a>(
    insights: impl Iterator<Item = &'a Resource>,
    capability: Capability,
) -> Option<String> {
    let names: Vec<&str> = insights
        .filter(|insight| {
            Reader::of_insight(insight).is_some_and(|it| !it.capabilities.has(capability))
        })
        .map(Resource::name)
        .collect();
    (!names.is_empty()).then(|| listed(names))
}

fn listed(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    let more = names.len().saturating_sub(NAMED);
    names.truncate(NAMED);
    match more {
        0 => names.join(", "),
        _ => format!("{} and {more} more", names.join(", ")),
    }
}

/// The insights of the zones that are sent a resource.
fn insights<'a>(world: &'a World, key: &Key) -> impl Iterator<Item = &'a Resource> {
    let is_sent = key.kind.descriptor().has(kds::CONSUMED_BY_ZONE);
    world
        .list(Kind::ZoneInsight)
        .filter(move |_| is_sent)
        .map(|insight| &**insight)
}

fn used(kind: Kind, spec: &Value) -> impl Iterator<Item = &'static own_fields::OwnField> {
    own_fields::ALL
        .iter()
        .filter(move |field| field.kind == kind && field.is_set(spec))
}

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
    for ((release, difference), zones) in found {
        let program = if release == Release::default() {
            "Kuma or an older Ikada".to_owned()
        } else {
            format!("Kuma {release}")
        };
        let subject = match exporter.direction {
            Direction::ToZone => format!("zones that run {program} ({}) do", listed(zones)),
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

/// Why a spec cannot be written yet. The first reason is the one that the leader gives when the
/// write is proposed.
pub(crate) fn refusal(
    world: &World,
    key: &Key,
    spec: &Json,
    members: &MemberCapabilities,
) -> Option<String> {
    if let Err(unreadable) = members.check_spec(world, key, spec) {
        return Some(unreadable.to_string());
    }
    // Such a member adapts permissions for Kuma's protocol only.
    let member = members.lacking(Capability::Projection)?;
    let over_own_protocol = || {
        insights(world, key).filter(|insight| insight.spec.value()["sync"]["protocol"] != "kuma")
    };
    used(key.kind, spec.value())
        .filter(|field| field.fallback == Fallback::AllowNobody)
        .find_map(|field| {
            let zones = lacking(over_own_protocol(), Capability::Field(field))?;
            Some(format!(
                "an older Ikada would ignore {} and allow every request of the client; upgrade \
                 {member} or these zones first: {zones}",
                field.name
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Labels, Timestamp};
    use ikada_world::{Capabilities, Command, EntryMeta, Op, Put};
    use serde_json::json;

    fn global() -> World {
        let announcing = |capabilities: Capabilities| {
            json!({
                "protocol": "ikada",
                "capabilities": capabilities.names(),
            })
        };
        let zones = [
            ("k8s", json!({"mode": "zone"}), json!({"protocol": "kuma"})),
            ("old", json!({"raft": {}}), json!({"protocol": "ikada"})),
            (
                "silent",
                json!({"raft": {"newCluster": false}}),
                json!({"protocol": "ikada"}),
            ),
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
                .contains("(k8s, old) do not know path or method in allow")
        );
        assert_eq!(warnings(&world, &key, &json!({})), [""; 0]);
        let of_kind = warnings(&world, &Key::new(Kind::MeshTLS, "m", "p"), &json!({})).concat();
        assert!(
            of_kind.contains("(partial) do not know the kind MeshTLS")
                && of_kind.contains("deny all"),
            "{of_kind}"
        );
    }

    #[test]
    fn a_write_waits_for_a_member_that_cannot_read_or_adapt_it() {
        let world = global();
        let (key, spec) = permission();
        let with = |member: Capabilities| {
            refusal(
                &world,
                &key,
                &spec,
                &[("node 7".to_owned(), member)].into_iter().collect(),
            )
        };
        assert_eq!(with(Capabilities::default()), None);
        assert!(
            with(Capabilities::of_format(3))
                .unwrap()
                .ends_with("upgrade node 7 or these zones first: old")
        );
        assert!(
            with(Capabilities::of_format(2))
                .unwrap()
                .starts_with("node 7 runs a release that does not know path or method in allow")
        );
    }
}
