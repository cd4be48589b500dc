//! Tells the writer of a resource which members cannot read it, and what becomes of it in zones
//! that lack its kind or one of its fields.

use ikada_model::{
    Json, Key, Kind, Resource,
    kind::kds,
    own_fields::{self, Fallback},
};
use ikada_world::{Capabilities, Capability, MemberCapabilities, World};
use ikada_zone_state::sync::adapt::capabilities;
use serde_json::Value;
use std::sync::LazyLock;

/// The zones that a message names before it only counts them.
const NAMED: usize = 5;

/// The names of those zones that lack a capability.
fn lacking<'a>(
    insights: impl Iterator<Item = &'a Resource>,
    capability: Capability,
) -> Option<String> {
    let names: Vec<&str> = insights
        .filter(|insight| capabilities(insight).is_some_and(|all| !all.has(capability)))
        .map(Resource::name)
        .collect();
    let more = if names.len() > NAMED {
        format!(" and {} more", names.len() - NAMED)
    } else {
        String::new()
    };
    (!names.is_empty()).then(|| {
        names
            .iter()
            .take(NAMED)
            .copied()
            .collect::<Vec<_>>()
            .join(", ")
            + &more
    })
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

/// One warning if some zone lacks the kind, and one for each field that some zone lacks.
pub(crate) fn warnings(world: &World, key: &Key, spec: &Value) -> Vec<String> {
    // Most writes are of Kuma's kinds, and need not look at the zones.
    static KUMA: LazyLock<Capabilities> = LazyLock::new(|| Capabilities::of_format(1));
    let kind = Capability::Kind(key.kind);
    let zones = (!KUMA.has(kind) || key.kind.guards_inbounds())
        .then(|| lacking(insights(world, key), kind))
        .flatten();
    let of_kind = zones.map(|zones| {
        format!(
            "some zones ({zones}) do not know {kind}, so {}",
            own_fields::without_kind(key.kind, spec)
        )
    });
    let of_fields = used(key.kind, spec).filter_map(|field| {
        let zones = lacking(insights(world, key), Capability::Field(field))?;
        Some(format!(
            "zones that run Kuma or an older Ikada ({zones}) ignore {}, so {}",
            field.name, field.without
        ))
    });
    of_kind.into_iter().chain(of_fields).collect()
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
    use ikada_world::{Command, EntryMeta, Op, Put};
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
                .contains("(k8s, old) ignore path or method in allow")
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
