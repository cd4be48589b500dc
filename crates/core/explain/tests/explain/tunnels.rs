//! `web` in the open zone east calls `backend` in the closed zone west.

use crate::{
    synced, with,
    zones::{applied, denial, diff, expect, reported, zones},
};
use ikada_api_types::explain::Verdict;
use ikada_model::{Key, Kind, now, tunnel::LinkState};
use ikada_world::{Expect, Op, World};
use serde_json::json;

const OPEN: &str = "open-of-east";
const CLOSED: &str = "in-of-west";

fn key_of(name: &str) -> String {
    if name == OPEN { "a" } else { "c" }.repeat(64)
}

/// Neither ingress has connected.
fn closed_west() -> World {
    let open = json!({
        "type": "ZoneIngress",
        "name": "open",
        "zone": "east",
        "networking": {
            "address": "10.0.0.9",
            "port": 10001,
            "advertisedAddress": "192.0.2.1",
            "advertisedPort": 443,
        },
        "tunnel": {"key": key_of(OPEN), "ports": {"west": 23000}},
    });
    let closed = json!({
        "type": "ZoneIngress",
        "name": "in",
        "zone": "west",
        "networking": {"address": "10.0.1.1", "port": 10001, "closed": true},
        "tunnel": {"key": key_of(CLOSED)},
    });
    with(&zones(), [synced(open, "east"), synced(closed, "west")])
}

/// The closed ingress reports this state.
fn with_link(state: LinkState) -> World {
    let link = json!({"zone": "east", "key": key_of(OPEN), "state": state, "since": now()});
    let report = json!({"tunnels": {"key": key_of(CLOSED), "links": [link]}});
    reported(&closed_west(), Kind::ZoneIngressInsight, CLOSED, report)
}

#[test]
fn a_call_passes_the_tunnel_and_meets_the_servers_permissions() {
    let world = with_link(LinkState::Up);

    let call = expect(
        &world,
        "backend",
        Verdict::Allowed,
        "closed zone west is up",
    );

    let endpoint = &call.backends[0].endpoints[0];
    assert_eq!(endpoint.address, "10.0.0.9:23000");
    assert_eq!(endpoint.zone, "west");
    assert_eq!(call.permissions[0].proxies, ["backend-1"]);
    expect(&with(&world, [denial()]), "backend", Verdict::Denied, "");
}

#[test]
fn a_broken_tunnel_makes_the_call_unreachable_with_its_cause_and_fix() {
    let world = with_link(LinkState::Silent);

    for service in ["backend", "anywhere"] {
        let cause = "at 192.0.2.1:443: that address does not answer. Let the closed ingress";
        expect(&world, service, Verdict::Unreachable, cause);
    }
}

#[test]
fn a_tunnel_without_a_report_is_unknown() {
    let reason = "It is unknown whether a tunnel to the closed zone west is up";

    expect(&closed_west(), "backend", Verdict::Unknown, reason);
}

#[test]
fn a_zone_without_an_ingress_cannot_reach_a_closed_zone() {
    let delete = Op::Delete {
        key: Key::new(Kind::ZoneIngress, "", OPEN),
        expect: Expect::Any,
    };
    let world = applied(&with_link(LinkState::Up), delete);

    let reason = "zone \"east\" has no ZoneIngress";
    let call = expect(&world, "backend", Verdict::Unreachable, reason);

    assert!(call.reason.contains("`ikadactl enroll --ingress`"));
}

#[test]
fn a_kuma_zone_cannot_reach_a_closed_zone() {
    let stream = json!({"connectTime": now(), "version": {"kumaCp": {"version": "2.14.3"}}});
    let insight = json!({"subscriptions": [stream]});
    let world = reported(
        &with_link(LinkState::Up),
        Kind::ZoneInsight,
        "east",
        insight,
    );

    let reason = "zone \"east\" runs Kuma or Ikada 0.6.0, which cannot use tunnels";
    expect(&world, "backend", Verdict::Unreachable, reason);
}

#[test]
fn a_diff_compares_the_permissions_behind_a_tunnel_whatever_its_state() {
    let impact = diff(&with_link(LinkState::Silent), denial());

    let verdicts = impact.permissions.iter().map(|it| (it.before, it.after));
    let verdicts = Vec::from_iter(verdicts);
    assert!(verdicts.contains(&(Verdict::Allowed, Verdict::Denied)));
}
