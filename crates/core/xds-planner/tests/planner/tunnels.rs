//! Whom the changes of closed ingresses and their tunnels wake, exactly.

use crate::{
    node::{Node, delete, id, labelled, put},
    zones::zone_proxies,
};
use ikada_envoy::ProxyMetadata;
use ikada_model::{Kind, labels, tunnel};
use ikada_world::Op;
use serde_json::{Value, json};

const MESH: &str = "default";
const OWN_NAME: &str = "ingress.example";

fn remote(zone: &str, networking: Value, tunnel: Value, service: &str) -> Op {
    let offer = json!({"mesh": MESH, "instances": 1, "tags": {"kuma.io/service": service}});
    let spec = json!({
        "zone": zone,
        "networking": networking,
        "tunnel": tunnel,
        "availableServices": [offer],
    });
    let labels = [(labels::ORIGIN, "global")];
    labelled(Kind::ZoneIngress, "", zone, &labels, spec)
}

fn closed(key_digit: &str, service: &str) -> Op {
    let tunnel = json!({"key": key_digit.repeat(64)});
    remote("plant", json!({"closed": true}), tunnel, service)
}

fn own(name: &str, address: &str, key_digit: &str, ports: Value) -> Op {
    let networking = json!({
        "address": address,
        "port": 10001,
        "advertisedAddress": "203.0.113.1",
        "advertisedPort": 443,
    });
    let tunnel = json!({"key": key_digit.repeat(64), "ports": ports});
    let spec = json!({"networking": networking, "tunnel": tunnel});
    put(Kind::ZoneIngress, "", name, spec)
}

/// The sidecar `client` calls a service of the closed zone `plant`, and `loner` calls nothing.
fn node() -> Node {
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let sidecar = |name: &str, outbounds: Value| {
        let networking = json!({
            "address": "10.0.1.1",
            "inbound": [{"port": 80, "tags": {"kuma.io/service": name}}],
            "outbound": outbounds,
        });
        let spec = json!({"networking": networking});
        put(Kind::Dataplane, MESH, name, spec)
    };
    let outbound = json!({"port": 20_000, "tags": {"kuma.io/service": "db"}});
    let ca = json!({"data": "0"});

    let mut node = Node::new();
    node.apply(vec![
        put(Kind::Mesh, "", MESH, json!({"mtls": mtls})),
        put(Kind::Secret, MESH, "default.ca-builtin-cert-ca", ca),
        sidecar("client", json!([outbound])),
        sidecar("loner", json!([])),
        closed("a", "db"),
        own("own", "10.0.0.1", "b", json!({"plant": 23000})),
        own("second", "10.0.0.2", "c", json!({"plant": 23000})),
    ]);

    let [ingress, _] = zone_proxies();
    let metadata = ProxyMetadata::from_json(&json!({"features": [tunnel::FEATURE]}));
    node.connect(ingress, metadata);
    for name in ["client", "loner"] {
        node.connect(id(MESH, name), ProxyMetadata::default());
    }
    node
}

#[test]
fn a_change_of_tunnels_wakes_only_those_that_it_may_concern() {
    let port = |number: u32| json!({"plant": number});
    let open = json!({"advertisedAddress": "203.0.113.2", "advertisedPort": 443});
    let elsewhere = json!({"closed": true, "address": "10.7.0.1"});
    let with_ports = json!({"key": "a".repeat(64), "ports": {"mill": 23000}});
    let cases: [(&str, Op, &[&str]); 9] = [
        ("the closed key", closed("d", "db"), &["own"]),
        ("the offers", closed("a", "web"), &["client", "own"]),
        (
            "the address and ports of a closed ingress",
            remote("plant", elsewhere, with_ports, "db"),
            &[],
        ),
        (
            "the closed ingress opens",
            remote("plant", open, json!({}), "db"),
            &["client", "own"],
        ),
        (
            "the closed ingress goes",
            delete(Kind::ZoneIngress, "", "plant"),
            &["client", "own"],
        ),
        (
            "an own key",
            own("second", "10.0.0.2", "d", port(23000)),
            &["own"],
        ),
        (
            "an own address",
            own("second", "10.0.0.3", "c", port(23000)),
            &["client", "own"],
        ),
        (
            "an own port",
            own("second", "10.0.0.2", "c", port(23001)),
            &["client", "own"],
        ),
        (
            "an own ingress without ports comes",
            own("third", "10.0.0.3", "d", json!({})),
            &["own"],
        ),
    ];

    for (what, change, expected) in cases {
        let mut node = node();
        node.apply(vec![change]);

        let woken = node.settle();

        let mut names = Vec::from_iter(woken.iter().map(|(id, _)| &*id.name));
        names.sort_unstable();
        assert_eq!(names, expected, "{what}");
        assert_eq!(node.difference(), None, "{what}");
    }
}

#[test]
fn a_closed_ingress_that_goes_out_of_service_changes_the_plans_of_open_ones() {
    let mut node = node();
    let Op::Put(mut offline) = closed("a", "db") else {
        panic!("it is no write");
    };
    let name = labels::NOT_READY.to_owned();
    offline.labels.insert(name, labels::OFFLINE.to_owned());
    node.apply(vec![Op::Put(offline)]);

    let woken = node.settle();

    let changed = woken.iter().filter(|(_, is_changed)| *is_changed);
    assert_eq!(Vec::from_iter(changed.map(|(id, _)| &*id.name)), ["own"]);
    assert_eq!(node.difference(), None);
}

#[test]
fn a_new_address_of_an_entrances_name_reaches_its_clients_and_the_other_ingresses() {
    let mut node = node();
    node.apply(vec![own("second", OWN_NAME, "c", json!({"plant": 23000}))]);

    let woken = node.resolve(OWN_NAME, Some("10.0.0.9"));

    assert_eq!(woken.iter().filter(|(_, changed)| *changed).count(), 2);
    assert_eq!(node.difference(), None);
}
