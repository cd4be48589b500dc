//! Closed ingresses: where clients dial them, and what ingresses get for their tunnels.

use crate::{
    common::Filler,
    live_zones::configuration,
    real_envoy::validate,
    zones::{EVERYWHERE, east, of},
};
use ikada_envoy::{
    ProxyMetadata, REPORT_FEATURE,
    type_urls::{CLUSTER, ENDPOINT, LISTENER},
};
use ikada_model::{
    JsonExt, Kind, labels,
    tunnel::{self, TunnelPlan},
};
use serde_json::{Value, json};

const WEST: &str = "default_web__west_msvc_80";
const OWN_LISTENER: &str = "inbound:10.0.0.8:8";

fn key(number: u32) -> String {
    format!("{number:064x}")
}

fn mesh(labels: &Value, routing: &Value) -> Value {
    json!({
        "type": "Mesh",
        "name": "default",
        "labels": labels,
        "routing": routing,
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    })
}

fn closed_in_west(name: &str, key_number: u32) -> Value {
    let tags = json!({"kuma.io/service": "web", "kuma.io/zone": "west"});
    json!({
        "type": "ZoneIngress",
        "name": name,
        "zone": "west",
        "availableServices": [{"mesh": "default", "instances": 5, "tags": tags}],
        "networking": {"address": "10.0.0.8", "port": 8, "closed": true},
        "tunnel": {"key": key(key_number)},
    })
}

fn open_in_east(name: &str, address: &str, tunnel: &Value) -> Value {
    let networking = json!({
        "address": address,
        "port": 8,
        "advertisedAddress": "10.9.0.2",
        "advertisedPort": 443,
    });
    json!({"type": "ZoneIngress", "name": name, "networking": networking, "tunnel": tunnel})
}

/// The zone `east` with two entrances to `west`, in place of that zone's two open addresses.
fn with_closed_west() -> Filler {
    let mut zone = east();
    for (name, number) in [("w1", 11), ("w1-twin", 12), ("w2", 13)] {
        zone.put(&closed_in_west(name, number));
    }
    for (name, address, number) in [("own", "10.0.0.8", 1), ("second", "10.0.0.7", 2)] {
        let tunnel = json!({"key": key(number), "ports": {"west": 23000 + number}});
        zone.put(&open_in_east(name, address, &tunnel));
    }
    zone
}

fn ingress(zone: &Filler, name: &str) -> Value {
    let features = [tunnel::FEATURE, REPORT_FEATURE];
    let metadata = ProxyMetadata::from_json(&json!({"features": features, "workdir": "/run/dp"}));
    configuration(&zone.world, "east", name, &metadata)
}

fn plan(xds: &Value) -> Option<TunnelPlan> {
    let manager = &xds[LISTENER]["_kuma:dynamicconfig"]["filterChains"][0]["filters"][0];
    let route = &manager["typedConfig"]["routeConfig"]["virtualHosts"][0]["routes"][1];
    let body = route["directResponse"]["body"]["inlineString"].as_str()?;
    Some(serde_json::from_str(body).unwrap())
}

/// The listener with only the chains that take tunnels.
fn tunnel_listener(xds: &Value, name: &str) -> Value {
    let mut listener = xds[LISTENER][name].clone();
    let chains = listener["filterChains"].as_array_mut().unwrap();
    chains.retain(|chain| chain["filterChainMatch"]["applicationProtocols"].is_array());
    listener
}

/// The port and weight of each endpoint, with the tunnel ports 23001 and 23002 as 1 and 2.
fn weights(xds: &Value, cluster: &str) -> Vec<(u64, u64)> {
    let mut found = Vec::new();
    for group in xds[ENDPOINT][cluster]["endpoints"].items() {
        for endpoint in group["lbEndpoints"].items() {
            let port = &endpoint["endpoint"]["address"]["socketAddress"]["portValue"];
            let weight = endpoint["loadBalancingWeight"].as_u64().unwrap();
            found.push((port.as_u64().unwrap() % 23000, weight));
        }
    }
    found.sort_unstable();
    found
}

#[test]
fn two_entrances_have_the_weights_and_the_protection_of_two_open_ingresses() {
    for labels in [json!({}), json!({labels::DEFAULTS: "0.5.0"})] {
        let by_egress = json!({"zoneEgress": true});
        for (routing, proxy, cluster) in [
            (json!({}), "web", "web"),
            (json!({}), "web", WEST),
            (json!({}), "web", EVERYWHERE),
            (by_egress.clone(), "web", "web"),
            (by_egress, "out", "default:web"),
        ] {
            let [open, closed] = [east(), with_closed_west()].map(|mut zone| {
                zone.put(&mesh(&labels, &routing));
                of(&zone, proxy)
            });

            let case = format!("{cluster} of {proxy} with {labels} and {routing}");
            assert!(!weights(&open, cluster).is_empty(), "{case}");
            assert_eq!(weights(&closed, cluster), weights(&open, cluster), "{case}");
            assert_eq!(closed[CLUSTER], open[CLUSTER], "{case}");
        }
    }
}

#[test]
fn a_client_dials_the_own_address_of_an_ingress_in_the_locality_of_the_closed_zone() {
    let xds = of(&with_closed_west(), "web");

    let [group] = xds[ENDPOINT][WEST]["endpoints"].items() else {
        panic!("the service does not have one locality");
    };
    let first = &group["lbEndpoints"][0]["endpoint"]["address"]["socketAddress"];
    assert_eq!(group["locality"]["zone"], "west");
    assert_eq!(*first, json!({"address": "10.0.0.7", "portValue": 23002}));
}

#[test]
fn an_ingress_gets_nothing_for_tunnels_unless_it_has_a_part_in_one() {
    let without_feature = |zone: &Filler| {
        let metadata = json!({"features": [REPORT_FEATURE], "workdir": "/run/dp"});
        let metadata = ProxyMetadata::from_json(&metadata);
        configuration(&zone.world, "east", "own", &metadata)
    };

    let mut all_open = east();
    all_open.put(&open_in_east("own", "10.0.0.8", &json!({"key": key(1)})));
    assert_eq!(ingress(&all_open, "own"), without_feature(&all_open));

    let mut zone = with_closed_west();
    assert_eq!(plan(&without_feature(&zone)), None);

    let networking = json!({"address": "10.0.0.8", "port": 8});
    zone.put(&json!({"type": "ZoneIngress", "name": "own", "networking": networking}));
    assert_eq!(ingress(&zone, "own"), without_feature(&zone));
}

#[test]
fn an_ingress_gets_a_plan_before_any_key_is_published() {
    let mut zone = east();
    let networking = json!({"port": 8, "closed": true});
    zone.put(
        &json!({"type": "ZoneIngress", "name": "w1", "zone": "west", "networking": networking}),
    );

    let of_open = plan(&ingress(&zone, "own")).unwrap();
    assert_eq!(Vec::from_iter(of_open.closed_zones.keys()), ["west"]);

    let mut alone = east();
    alone.put(&json!({"type": "ZoneIngress", "name": "own", "networking": networking}));
    let of_closed = plan(&ingress(&alone, "own")).unwrap();
    assert!(of_closed.is_closed);
    assert_eq!(of_closed.listener.to_string(), "0.0.0.0:8");
}

#[test]
fn no_change_but_that_of_a_key_drains_the_tunnels() {
    let mut zone = with_closed_west();
    let before = tunnel_listener(&ingress(&zone, "own"), OWN_LISTENER);
    assert_eq!(before["filterChains"].items().len(), 2);

    zone.put(&closed_in_west("w3", 14));
    zone.put(&open_in_east("second", "10.0.0.6", &json!({"key": key(2)})));
    zone.delete(Kind::MeshService, "web");
    zone.delete(Kind::MeshMultiZoneService, "web");

    let after = ingress(&zone, "own");
    let idle = &after[LISTENER][OWN_LISTENER]["filterChains"][0];
    assert_eq!(idle["filterChainMatch"], Value::Null);
    assert_eq!(tunnel_listener(&after, OWN_LISTENER), before);
}

#[test]
fn a_tunnel_is_never_passed_to_an_address_that_may_be_the_own() {
    for (own, other) in [
        ("10.0.0.8", "10.0.0.8"),
        ("10.0.0.8", "::ffff:10.0.0.8"),
        ("10.0.0.8", "0.0.0.0"),
        ("10.0.0.8", ""),
        ("0.0.0.0", "10.0.0.7"),
    ] {
        let mut zone = with_closed_west();
        zone.put(&open_in_east("own", own, &json!({"key": key(1)})));
        zone.put(&open_in_east("second", other, &json!({"key": key(2)})));

        let listener = tunnel_listener(&ingress(&zone, "own"), &format!("inbound:{own}:8"));

        let chains = listener["filterChains"].items();
        assert_eq!(chains.len(), 1, "{own} and {other}");
    }
}

#[test]
fn a_key_that_two_ingresses_publish_has_one_chain_that_leads_to_the_own_process() {
    let mut zone = with_closed_west();
    zone.put(&open_in_east("second", "10.0.0.7", &json!({"key": key(1)})));

    let listener = tunnel_listener(&ingress(&zone, "second"), "inbound:10.0.0.7:8");

    let [chain] = listener["filterChains"].items() else {
        panic!("the key does not have one chain");
    };
    let forwarder = &chain["filters"][0]["typedConfig"];
    assert_eq!(forwarder["cluster"], "system_tunnels");
}

#[test]
fn envoy_accepts_the_configuration_of_an_ingress_with_tunnels() {
    let dir = tempfile::tempdir().unwrap();
    let xds = ingress(&with_closed_west(), "own");

    let file = dir.path().join("envoy.json");
    validate(&ikada_testkit::envoy(), &file, &xds);
}

#[test]
fn ingresses_that_lose_their_advertised_address_keep_their_tunnels() {
    let mut zone = with_closed_west();
    let before = ingress(&zone, "own");

    for (name, address, number) in [("own", "10.0.0.8", 1), ("second", "10.0.0.7", 2)] {
        let mut without_address = open_in_east(name, address, &json!({"key": key(number)}));
        without_address["networking"] = json!({"address": address, "port": 8});
        zone.put(&without_address);
    }

    let after = ingress(&zone, "own");
    let [old_keys, new_keys] =
        [&before, &after].map(|xds| plan(xds).unwrap().closed_zones["west"].keys.clone());
    assert_eq!(new_keys, old_keys);
    assert_eq!(
        tunnel_listener(&after, OWN_LISTENER),
        tunnel_listener(&before, OWN_LISTENER)
    );
}

#[test]
fn a_closed_ingress_does_not_dial_one_without_an_address_and_keeps_its_calls() {
    let mut zone = east();
    let networking = json!({"port": 8, "closed": true});
    zone.put(&json!({"type": "ZoneIngress", "name": "own", "networking": networking}));
    let mut without_address = closed_in_west("w1", 11);
    without_address["networking"] = json!({"address": "10.0.0.8", "port": 8});
    zone.put(&without_address);

    let plan = plan(&ingress(&zone, "own")).unwrap();

    assert_eq!(plan.open_ingresses, []);
    assert!(plan.is_withdrawn("west", &key(11)));
}
