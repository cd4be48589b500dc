use super::{
    TunnelCause::{self, *},
    TunnelHealth, TunnelState,
};
use crate::{Visibility, tests::apply};
use ikada_model::{
    Json, Key, Kind,
    labels::{NOT_READY, OFFLINE},
    now,
    tunnel::{FEATURE, LinkState, MAX_CLOSED_INGRESSES, MAX_CLOSED_ZONES, MAX_OPEN_INGRESSES},
};
use ikada_world::{Capabilities, Op, Put, World};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// An ingress is named after its zone, and has the key `key_of(name)`.
#[derive(Default)]
struct Zones {
    ingresses: BTreeMap<String, Value>,
    insights: BTreeMap<String, Value>,
    zone_insights: BTreeMap<String, Value>,
    disabled: Option<&'static str>,
}

#[derive(Debug, PartialEq)]
enum Found {
    Up,
    PartlyUp(TunnelCause),
    Broken(TunnelCause),
    Unknown(TunnelCause),
}

fn zone_of(name: &str) -> &str {
    name.split('-').next().unwrap()
}

fn key_of(name: &str) -> String {
    let digits = String::from_iter(name.bytes().map(|it| format!("{it:02x}")));
    format!("{digits:0>64}")
}

fn online() -> Value {
    json!({"subscriptions": [{"connectTime": now()}]})
}

fn link(peer: &str, state: LinkState) -> Value {
    json!({"zone": zone_of(peer), "key": key_of(peer), "state": state, "since": now()})
}

fn visibility(zone: Option<&str>) -> Visibility {
    Visibility {
        zone: zone.map(str::to_owned),
        is_current: true,
        has_insights: true,
        instances: None,
    }
}

impl Zones {
    /// The ingresses of `cloud` are open, and all others have tunnels to them.
    fn of(names: &[&str]) -> Zones {
        let is_closed = |name: &str| zone_of(name) != "cloud";
        let mut zones = Zones::default();
        for name in names {
            let networking = if is_closed(name) {
                json!({"address": "10.0.0.1", "port": 10001, "closed": true})
            } else {
                json!({"address": "10.0.0.1", "advertisedAddress": "a.test", "advertisedPort": 443})
            };
            let closed = names.iter().filter(|it| is_closed(it));
            let ports = BTreeMap::from_iter(closed.map(|it| (zone_of(it), 23000)));
            let tunnel = json!({"key": key_of(name), "ports": ports});
            let spec = json!({"zone": zone_of(name), "networking": networking, "tunnel": tunnel});

            let peers = names.iter().filter(|it| is_closed(it) != is_closed(name));
            let links = Vec::from_iter(peers.map(|it| link(it, LinkState::Up)));
            let mut insight = online();
            insight["metadata"] = json!({"features": [FEATURE]});
            insight["tunnels"] = json!({"key": key_of(name), "links": links});

            zones.ingresses.insert(name.to_string(), spec);
            zones.insights.insert(name.to_string(), insight);
            zones.zone_insights.insert(zone_of(name).into(), online());
        }
        zones
    }

    fn pair() -> Zones {
        Zones::of(&["cloud-1", "site-1"])
    }

    fn ingress(&mut self, name: &str) -> &mut Value {
        self.ingresses.get_mut(name).unwrap()
    }

    fn insight(&mut self, name: &str) -> &mut Value {
        self.insights.get_mut(name).unwrap()
    }

    /// The closed end has this state, and the open one sees nothing.
    fn cut(&mut self, closed: &str, open: &str, state: LinkState) {
        for (own, peer, state) in [(closed, open, state), (open, closed, LinkState::Absent)] {
            let links = self.insight(own)["tunnels"]["links"].as_array_mut();
            let mut links = links.unwrap().iter_mut();
            *links.find(|it| it["key"] == key_of(peer)).unwrap() = link(peer, state);
        }
    }

    fn disconnect(&mut self, name: &str) {
        self.insight(name)["subscriptions"][0]["disconnectTime"] = json!(now());
    }

    fn world(&self) -> World {
        let put = |kind, name: &str, spec: &Value| {
            let key = Key::new(kind, "", name);
            Op::Put(Put::new(key, Default::default(), Json::from_value(spec)))
        };
        let mut ops = Vec::new();
        for (kind, all) in [
            (Kind::ZoneIngress, &self.ingresses),
            (Kind::ZoneIngressInsight, &self.insights),
            (Kind::ZoneInsight, &self.zone_insights),
        ] {
            ops.extend(all.iter().map(|(name, spec)| put(kind, name, spec)));
        }
        for zone in self.zone_insights.keys() {
            let spec = json!({"enabled": self.disabled != Some(zone.as_str())});
            ops.push(put(Kind::Zone, zone, &spec));
        }
        apply(&World::empty(), ops)
    }

    /// The state with its message and fix, on the control plane of `own_zone`.
    fn explained(&self, own_zone: Option<&str>, from: &str, to: &str) -> (Found, String) {
        let world = self.world();
        let visibility = visibility(own_zone);
        let health = TunnelHealth::of(&world, &visibility).unwrap();
        let state = health.between(from, to).unwrap();

        let found = match state {
            TunnelState::Up => Found::Up,
            TunnelState::PartlyUp(it) => Found::PartlyUp(it.cause),
            TunnelState::Broken(it) => Found::Broken(it.cause),
            TunnelState::Unknown(it) => Found::Unknown(it.cause),
        };
        let fault = state.fault();
        let text = fault.map(|it| format!("{}. {}", it.message(), it.fix()));
        (found, text.unwrap_or_default())
    }

    fn on_global(&self) -> Found {
        self.explained(None, "cloud", "site").0
    }

    fn in_zone(&self, zone: &str) -> Found {
        self.explained(Some(zone), "cloud", "site").0
    }
}

#[test]
fn nothing_is_evaluated_without_a_closed_ingress() {
    let world = Zones::of(&["cloud-1"]).world();

    assert!(TunnelHealth::of(&world, &visibility(None)).is_none());
}

#[test]
fn the_report_of_either_end_proves_a_tunnel() {
    let zones = Zones::pair();

    assert_eq!(zones.on_global(), Found::Up);
    assert_eq!(zones.in_zone("cloud"), Found::Up);
    assert_eq!(zones.in_zone("site"), Found::Up);
}

#[test]
fn the_closed_side_has_the_cause_and_the_open_side_points_to_it() {
    for state in [
        LinkState::Absent,
        LinkState::Unresolved,
        LinkState::Refused,
        LinkState::Silent,
        LinkState::ProxyFailed,
        LinkState::WrongPeer,
        LinkState::Rejected,
        LinkState::Full,
        LinkState::NotServing,
        LinkState::Unknown,
    ] {
        let mut zones = Zones::pair();
        zones.cut("site-1", "cloud-1", state);

        assert_eq!(zones.on_global(), Found::Broken(Link(state)));
        assert_eq!(zones.in_zone("site"), Found::Broken(Link(state)));
        let (found, text) = zones.explained(Some("cloud"), "cloud", "site");
        assert_eq!(found, Found::Broken(NotArrived));
        assert!(text.contains("`ikadactl check` in zone \"site\""), "{text}");
    }
}

#[test]
fn a_message_has_both_ends_and_the_ingresss_own_words() {
    let mut zones = Zones::pair();
    zones.cut("site-1", "cloud-1", LinkState::ProxyFailed);
    zones.insight("site-1")["tunnels"]["links"][0]["detail"] = json!("403\n");

    let (_, text) = zones.explained(None, "cloud", "site");

    let expected = "the ingress site-1 of zone \"site\" has no usable tunnel to the ingress \
                    cloud-1 of zone \"cloud\" at a.test:443: the HTTP proxy fails or denies the \
                    connection (\"403\\n\"). Correct HTTPS_PROXY";
    assert!(text.starts_with(expected), "{text}");
}

#[test]
fn an_old_report_proves_nothing() {
    let mut zones = Zones::pair();
    zones.disconnect("cloud-1");
    assert_eq!(zones.in_zone("cloud"), Found::Unknown(NoReport));
    assert_eq!(zones.on_global(), Found::Up);

    zones.zone_insights.insert("site".into(), json!({}));
    assert_eq!(zones.on_global(), Found::Unknown(NoReport));
}

#[test]
fn ends_that_disagree_prove_nothing() {
    let mut zones = Zones::pair();
    zones.cut("site-1", "cloud-1", LinkState::Up);

    assert_eq!(zones.on_global(), Found::Unknown(ReportsDiffer));
}

#[test]
fn a_stopped_closed_ingress_leaves_the_tunnels_partly_up() {
    let mut zones = Zones::of(&["cloud-1", "site-1", "site-2"]);
    zones.cut("site-1", "cloud-1", LinkState::Up);
    zones.disconnect("site-1");
    assert_eq!(zones.on_global(), Found::PartlyUp(IngressOffline));

    let world = zones.world();
    let visibility = visibility(None);
    let health = TunnelHealth::of(&world, &visibility).unwrap();
    assert_eq!(health.exit("site").unwrap().name(), "site-2");
}

#[test]
fn a_missing_part_is_named() {
    let mut zones = Zones::of(&["site-1"]);
    assert_eq!(zones.on_global(), Found::Broken(NoIngress));

    zones = Zones::of(&["shop-1", "site-1"]);
    let (found, _) = zones.explained(None, "shop", "site");
    assert_eq!(found, Found::Broken(NoOpenIngress));

    zones = Zones::pair();
    zones.ingress("cloud-1")["networking"] = json!({"address": "10.0.0.1"});
    zones.ingresses.extend(Zones::of(&["cloud-2"]).ingresses);
    zones.ingress("cloud-2")["zone"] = json!("third");
    assert_eq!(zones.on_global(), Found::Broken(NoAddress));

    zones = Zones::pair();
    zones.disabled = Some("site");
    assert_eq!(zones.on_global(), Found::Broken(ZoneDisabled));
}

#[test]
fn a_global_knows_that_the_token_of_an_ingress_is_revoked() {
    let mut zones = Zones::pair();
    zones.ingress("site-1")["tunnel"]["tokenId"] = json!("abc");
    let key = Key::new(Kind::GlobalSecret, "", "zone-token-revocations");
    let list = Json::from_value(&json!({"data": "YWJj"}));
    let revocation = Op::Put(Put::new(key, Default::default(), list));
    let world = apply(&zones.world(), [revocation]);
    let visibility = visibility(None);

    let health = TunnelHealth::of(&world, &visibility).unwrap();

    let state = health.between("cloud", "site").unwrap();
    assert!(matches!(state, TunnelState::Broken(it) if it.cause == Revoked));
}

#[test]
fn an_ingress_without_a_key_is_old_or_new_or_has_a_problem() {
    for name in ["cloud-1", "site-1"] {
        let mut zones = Zones::pair();
        zones.ingress(name)["tunnel"] = Value::Null;
        zones.insight(name)["tunnels"] = json!({"problem": "no space left"});
        assert_eq!(zones.on_global(), Found::Broken(Problem));

        zones.insight(name)["tunnels"] = Value::Null;
        assert_eq!(zones.on_global(), Found::Broken(NoKey));

        zones.insight(name)["metadata"] = json!({"features": ["feature-tcp-accesslog"]});
        assert_eq!(zones.on_global(), Found::Broken(UnsupportedIngress));
    }
}

#[test]
fn a_tunnel_needs_an_address_that_clients_can_dial() {
    let mut zones = Zones::pair();
    zones.ingress("cloud-1")["networking"]["address"] = json!("0.0.0.0");
    assert_eq!(zones.on_global(), Found::Broken(WildcardAddress));

    zones.ingress("cloud-1")["tunnel"]["ports"] = json!({});
    assert_eq!(zones.on_global(), Found::Broken(NoPort));
    assert_eq!(zones.in_zone("site"), Found::Up);
}

#[test]
fn kuma_and_the_last_release_cannot_take_part() {
    let mut kuma = online();
    kuma["subscriptions"][0]["version"] = json!({"kumaCp": {"version": "2.14.0"}});
    let mut names = Capabilities::default().names();
    names.retain(|name| !name.starts_with("ZoneIngress."));
    let mut last_release = online();
    last_release["sync"] = json!({"protocol": "ikada", "capabilities": names});

    for peer in [kuma, last_release] {
        let mut zones = Zones::pair();
        zones.zone_insights.insert("cloud".into(), peer);

        assert_eq!(zones.on_global(), Found::Broken(UnsupportedZone));
        assert_eq!(zones.in_zone("cloud"), Found::Broken(UnsupportedGlobal));
    }
}

#[test]
fn a_link_that_a_report_lacks_is_beyond_a_limit_or_not_yet_synced() {
    for (name, peers, count, cause) in [
        ("site-1", "cloud-x", 0, KeyNotSynced),
        ("cloud-1", "site-x", 0, KeyNotSynced),
        (
            "site-1",
            "cloud-x",
            MAX_OPEN_INGRESSES,
            TooManyOpenIngresses,
        ),
        (
            "cloud-1",
            "site-x",
            MAX_CLOSED_INGRESSES,
            TooManyClosedIngresses,
        ),
        ("cloud-1", "shop", MAX_CLOSED_ZONES, TooManyClosedZones),
    ] {
        let mut zones = Zones::pair();
        let links = (0..count).map(|number| link(&format!("{peers}{number}"), LinkState::Up));
        zones.insight(name)["tunnels"]["links"] = links.collect();

        assert_eq!(zones.on_global(), Found::Broken(cause));
    }
}

#[test]
fn two_closed_zones_need_one_relay_that_has_both_halves() {
    let mut zones = Zones::of(&["cloud-1", "cloud-2", "shop-1", "site-1"]);
    let state = |zones: &Zones, own_zone| zones.explained(own_zone, "shop", "site").0;
    assert_eq!(state(&zones, None), Found::Up);
    assert_eq!(state(&zones, Some("shop")), Found::Unknown(FarHalf));

    zones.cut("shop-1", "cloud-1", LinkState::Silent);
    assert_eq!(state(&zones, None), Found::Up);

    zones.cut("site-1", "cloud-2", LinkState::Silent);
    assert_eq!(state(&zones, None), Found::Broken(Link(LinkState::Silent)));

    zones.cut("shop-1", "cloud-2", LinkState::Silent);
    let in_zone = state(&zones, Some("shop"));
    assert_eq!(in_zone, Found::Broken(Link(LinkState::Silent)));
}

#[test]
fn an_ingress_that_is_out_of_service_is_named_as_offline() {
    let mut zones = Zones::of(&["cloud-1", "site-1", "site-2"]);
    zones.disconnect("site-2");
    zones.insight("cloud-1")["tunnels"]["links"] = json!([link("site-1", LinkState::Up)]);
    let key = Key::new(Kind::ZoneIngress, "", "site-2");
    let labels = [(NOT_READY.to_owned(), OFFLINE.to_owned())].into();
    let put = Put::new(key, labels, Json::from_value(zones.ingress("site-2")));
    let world = apply(&zones.world(), vec![Op::Put(put)]);

    let visibility = visibility(None);
    let health = TunnelHealth::of(&world, &visibility).unwrap();
    let state = health.between("cloud", "site").unwrap();

    assert!(state.is_usable());
    assert_eq!(state.fault().unwrap().cause, IngressOffline);
}
