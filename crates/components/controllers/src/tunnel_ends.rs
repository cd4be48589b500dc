//! `tunnel` of this zone's ZoneIngresses: the key and the ports that each has reported.
//!
//! Other zones close the connections of a key that vanishes. So a missing report changes nothing,
//! and a key is withdrawn only for a reason: its token is revoked, its ingress has no tunnels to
//! run, a program without tunnels has taken the ingress over, or it is offline and another closed
//! ingress needs its place.
//!
//! A [withdrawn](ikada_model::tunnel) ingress keeps its key and loses its ports, so that no client
//! dials it.

use ikada_model::{
    Kind, Resource,
    kinds::{
        zone_ingress::{TunnelEnd, ZoneIngress},
        zone_proxy_insight::ZoneProxyInsight,
    },
    tunnel,
};
use ikada_topology::TunnelIngress;
use ikada_world::{Change, World};
use ikada_zone_state::sync::tunnels::is_token_revoked;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

/// What each of a zone's `own` ingresses should have, by its name. Those without any are left out.
pub fn wanted<'w>(
    world: &World,
    zone: &str,
    own: &[(&'w Arc<Resource>, &ZoneIngress)],
) -> BTreeMap<&'w str, TunnelEnd> {
    let is_other_zone_closed = world
        .list(Kind::ZoneIngress)
        .filter_map(|r| r.view::<ZoneIngress>())
        .any(|ingress| ingress.networking.closed && ingress.is_remote(zone));

    let mut ends = BTreeMap::new();
    let mut closed = Vec::new();
    for &(resource, ingress) in own {
        let is_closed = ingress.networking.closed;
        let may_accept = ingress.advertised().is_some() || ingress.tunnel.is_some();
        let has_plan = is_closed || (is_other_zone_closed && may_accept);
        if !has_plan {
            continue;
        }
        let name = resource.name();
        let insight = world.find(Kind::ZoneIngressInsight, "", name);
        let insight = insight.map(Arc::as_ref);
        let Some(mut end) = valid_end(world, ingress, insight) else {
            continue;
        };

        let in_topology = TunnelIngress {
            resource,
            spec: ingress,
            zone,
        };
        if in_topology.is_withdrawn() {
            end.ports.clear();
        }
        ends.insert(name, end);
        if is_closed && !in_topology.is_withdrawn() {
            let is_offline = !insight.is_some_and(is_online);
            let is_new = ingress.tunnel.is_none();
            closed.push((is_offline, is_new, name));
        }
    }

    // Other zones accept only so many, and cannot tell which of them work. A new one therefore
    // displaces only one that is offline.
    closed.sort_unstable();
    for (.., name) in closed.into_iter().skip(tunnel::MAX_CLOSED_INGRESSES) {
        ends.remove(name);
    }
    ends
}

fn valid_end(
    world: &World,
    ingress: &ZoneIngress,
    insight: Option<&Resource>,
) -> Option<TunnelEnd> {
    if insight.is_some_and(lacks_tunnels) {
        return None;
    }

    let end = insight
        .and_then(reported)
        .or_else(|| ingress.tunnel.clone())?;
    (!is_token_revoked(world, &end.token_id)).then_some(end)
}

fn is_online(insight: &Resource) -> bool {
    let insight = insight.view::<ZoneProxyInsight>();
    insight.is_some_and(ZoneProxyInsight::is_online)
}

fn reported(insight: &Resource) -> Option<TunnelEnd> {
    let insight = insight.view::<ZoneProxyInsight>()?;
    let report = insight.tunnels.as_ref()?;
    let ports = report.ports.iter();

    tunnel::is_key(&report.key).then(|| TunnelEnd {
        key: report.key.clone(),
        ports: ports
            .map(|(zone, port)| (zone.clone(), u32::from(*port)))
            .collect(),
        token_id: insight.tunnels_token_id.as_deref().unwrap_or("").to_owned(),
    })
}

/// Whether the program that has last connected as an ingress is known to run no tunnels.
fn lacks_tunnels(insight: &Resource) -> bool {
    #[derive(Deserialize)]
    struct Insight {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        #[serde(default)]
        features: Vec<String>,
    }

    serde_json::from_str::<Insight>(insight.spec.text())
        .is_ok_and(|it| !it.metadata.features.iter().any(|it| it == tunnel::FEATURE))
}

/// Whether a change is one of an ingress's insight, in more than its counters and its links.
pub fn changes_report(change: &Change) -> bool {
    let is_of_ingress = change
        .key()
        .is_some_and(|key| key.kind == Kind::ZoneIngressInsight);
    let essence = |version: Option<&Resource>| {
        version.map(|it| (reported(it), lacks_tunnels(it), is_online(it)))
    };

    is_of_ingress && essence(change.before.as_deref()) != essence(change.after.as_deref())
}

/// The canonical form of `tunnel`.
pub fn to_json(end: &TunnelEnd) -> Value {
    let mut fields = json!({"key": end.key});
    if !end.ports.is_empty() {
        fields["ports"] = json!(end.ports);
    }
    if !end.token_id.is_empty() {
        fields["tokenId"] = json!(end.token_id);
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plan_ingresses,
        testing::{apply, changed, put},
    };
    use ikada_model::{Key, labels};
    use ikada_world::{Expect, Op, Put, secrets};

    fn own_ingress(networking: Value) -> Op {
        let spec = json!({"networking": networking});
        put(Kind::ZoneIngress, "", "own", spec)
    }

    fn open_ingress() -> Op {
        own_ingress(json!({"advertisedAddress": "east.test", "advertisedPort": 443}))
    }

    fn closed_zone() -> Op {
        let spec = json!({"zone": "site", "networking": {"closed": true}});
        put(Kind::ZoneIngress, "", "site", spec)
    }

    fn insight(spec: Value) -> Op {
        put(Kind::ZoneIngressInsight, "", "own", spec)
    }

    fn report(token_id: &str) -> Value {
        json!({
            "metadata": {"features": [tunnel::FEATURE]},
            "tunnels": {"key": "a".repeat(64), "ports": {"site": 23000}},
            "tunnelsTokenId": token_id,
        })
    }

    fn end(token_id: &str) -> Value {
        json!({"key": "a".repeat(64), "ports": {"site": 23000}, "tokenId": token_id})
    }

    fn revoke(token_id: &str) -> Op {
        let list = secrets::spec(token_id.as_bytes()).parsed();
        put(Kind::GlobalSecret, "", "zone-token-revocations", list)
    }

    fn delete(kind: Kind, name: &str) -> Op {
        Op::Delete {
            key: Key::new(kind, "", name),
            expect: Expect::Exists,
        }
    }

    /// The `tunnel` of the own ingress after these writes and the controller's.
    fn published(world: &mut World, ops: Vec<Op>) -> Value {
        *world = apply(world, ops);
        let planned = plan_ingresses(world, "east");
        if !planned.is_empty() {
            *world = apply(world, planned);
        }
        assert!(plan_ingresses(world, "east").is_empty());

        let ingress = world.find(Kind::ZoneIngress, "", "own").unwrap();
        ingress.spec.value()["tunnel"].clone()
    }

    fn world_with_key() -> World {
        let mut world = World::empty();
        let ops = vec![open_ingress(), closed_zone(), insight(report("first"))];
        assert_eq!(published(&mut world, ops), end("first"));
        world
    }

    #[test]
    fn a_closed_ingress_publishes_its_key_without_any_other_zone() {
        let ops = vec![own_ingress(json!({"closed": true})), insight(report("t"))];

        assert_eq!(published(&mut World::empty(), ops), end("t"));
    }

    #[test]
    fn a_key_stays_without_a_report() {
        let world = &mut world_with_key();
        let mut without_key = report("first");
        without_key["tunnels"] = json!({"problem": "the process does not start"});

        for op in [
            insight(json!({"metadata": {"features": [tunnel::FEATURE]}})),
            insight(without_key),
            insight(json!({})),
            delete(Kind::ZoneIngressInsight, "own"),
        ] {
            assert_eq!(published(world, vec![op]), end("first"));
        }
    }

    #[test]
    fn a_key_goes_with_the_last_closed_ingress() {
        let ops = vec![delete(Kind::ZoneIngress, "site")];

        assert_eq!(published(&mut world_with_key(), ops), Value::Null);
    }

    #[test]
    fn an_ingress_without_its_address_keeps_its_key_and_is_not_dialled() {
        let world = &mut world_with_key();
        let stored = world.find(Kind::ZoneIngress, "", "own").unwrap();
        let mut spec = stored.spec.parsed();
        spec["networking"] = json!({});

        let ops = vec![put(Kind::ZoneIngress, "", "own", spec)];
        let only_key = json!({"key": "a".repeat(64), "tokenId": "first"});
        assert_eq!(published(world, ops), only_key);

        assert_eq!(published(world, vec![open_ingress()]), end("first"));
    }

    #[test]
    fn an_ingress_that_is_out_of_service_keeps_its_key_until_its_token_is_revoked() {
        let world = &mut world_with_key();
        let stored = world.find(Kind::ZoneIngress, "", "own").unwrap();
        let mut offline = Put::replacing(stored, stored.spec.clone());
        let name = labels::NOT_READY.to_owned();
        offline.labels.insert(name, labels::OFFLINE.to_owned());

        let only_key = json!({"key": "a".repeat(64), "tokenId": "first"});
        assert_eq!(published(world, vec![Op::Put(offline)]), only_key);

        assert_eq!(published(world, vec![revoke("first")]), Value::Null);
    }

    #[test]
    fn a_program_without_tunnels_keeps_no_ports() {
        for metadata in [json!({}), json!({"features": ["feature-tcp-accesslog"]})] {
            let ops = vec![insight(json!({"metadata": metadata}))];

            assert_eq!(published(&mut world_with_key(), ops), Value::Null);
        }
    }

    #[test]
    fn a_key_goes_with_its_token_and_returns_only_with_another() {
        let world = &mut world_with_key();

        assert_eq!(published(world, vec![revoke("other")]), end("first"));
        assert_eq!(published(world, vec![revoke("first")]), Value::Null);

        let ops = vec![insight(report("second"))];
        assert_eq!(published(world, ops), end("second"));
    }

    #[test]
    fn a_key_outlasts_the_signing_key_of_its_token() {
        let world = &mut world_with_key();
        let name = "zone-token-signing-key-1";
        let ops = vec![put(Kind::GlobalSecret, "", name, json!({}))];
        published(world, ops);

        let ops = vec![delete(Kind::GlobalSecret, name)];
        assert_eq!(published(world, ops), end("first"));
    }

    #[test]
    fn a_closed_ingress_beyond_the_limit_displaces_only_an_offline_one() {
        let mut online = report("t");
        online["subscriptions"] = json!([{"connectTime": "2027-01-01T00:00:00Z"}]);
        let closed = |name: &str| {
            let spec = json!({"networking": {"closed": true}});
            [
                put(Kind::ZoneIngress, "", name, spec),
                put(Kind::ZoneIngressInsight, "", name, online.clone()),
            ]
        };
        let others = (0..tunnel::MAX_CLOSED_INGRESSES).flat_map(|n| closed(&format!("z{n}")));
        let world = &mut apply(&World::empty(), others.collect());
        *world = apply(world, plan_ingresses(world, "east"));

        assert_eq!(published(world, closed("own").into()), Value::Null);

        let offline = put(Kind::ZoneIngressInsight, "", "z0", report("t"));
        assert_eq!(published(world, vec![offline]), end("t"));
    }

    #[test]
    fn a_revocation_needs_no_insight() {
        let ops = vec![delete(Kind::ZoneIngressInsight, "own"), revoke("first")];

        assert_eq!(published(&mut world_with_key(), ops), Value::Null);
    }

    #[test]
    fn only_a_change_of_what_is_published_wakes_the_controller() {
        let world = world_with_key();
        let wakes = |spec: Value| {
            let (_, changes) = changed(&world, vec![insight(spec)]);
            changes.status.iter().any(changes_report)
        };
        let mut with_problem = report("first");
        with_problem["tunnels"]["problem"] = "a port is taken".into();

        assert!(!wakes(with_problem));
        assert!(wakes(report("second")));
        assert!(wakes(json!({"metadata": {}})));
    }
}
