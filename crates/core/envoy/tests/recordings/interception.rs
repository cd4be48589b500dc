//! What the listeners of a sidecar with the scope `mesh` ask of its firewall.

use crate::{common::Filler, routes::dataplane};
use ikada_envoy::{
    Generated, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate,
    interception::{ListenerInterception, takes_outside},
    type_urls,
};
use ikada_model::{Kind, forwarding::MESH_SCOPE_FEATURE};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The resources of a sidecar whose port 81 leads to 127.0.0.1:8081.
fn sidecar(features: &[&str], resources: &[Value]) -> Vec<Generated> {
    let tags = json!({"kuma.io/service": "cli"});
    let networking = json!({
        "address": "10.0.0.1",
        "inbound": [
            {"port": 80, "tags": tags},
            {"port": 81, "servicePort": 8081, "serviceAddress": "127.0.0.1", "tags": tags},
        ],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let mut filler = Filler::default();
    filler.put(&json!({"type": "Mesh", "name": "default"}));
    filler.put(&dataplane("cli", &networking));
    resources.iter().for_each(|resource| filler.put(resource));

    let world = filler.world();
    let context = ProxyContext {
        world: &world,
        dataplane: world.find(Kind::Dataplane, "default", "cli").unwrap(),
        metadata: &ProxyMetadata::from_json(&json!({"features": features})),
        settings: &Settings::default(),
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    generate(&context).unwrap()
}

fn policy(kind: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": "policy", "spec": spec})
}

fn passthrough(conf: Value) -> Value {
    policy("MeshPassthrough", json!({"default": conf}))
}

fn patch(modification: Value) -> Value {
    let conf = json!({"appendModifications": [modification]});
    policy("MeshProxyPatch", json!({"default": conf}))
}

fn closed_mesh() -> Value {
    json!({"type": "Mesh", "name": "default", "networking": {"outbound": {"passthrough": false}}})
}

fn added_listener(address: &str) -> Value {
    let listener = json!({
        "name": "added",
        "address": {"socketAddress": {"address": address, "portValue": 443}},
        "bindToPort": false,
    });
    patch(json!({"listener": {"operation": "Add", "value": listener.to_string()}}))
}

#[track_caller]
fn assert_takes_outside(resources: &[Value], expected: bool) {
    for features in [
        &[MESH_SCOPE_FEATURE][..],
        &[MESH_SCOPE_FEATURE, ikada_first_use::FEATURE],
    ] {
        let is_taken = takes_outside(&sidecar(features, resources));
        assert_eq!(is_taken, expected, "{features:?} {resources:?}");
    }
}

#[test]
fn the_outside_is_taken_if_a_policy_restricts_or_changes_it() {
    let allowed = json!([{"type": "IP", "value": "192.0.2.1", "protocol": "tcp"}]);
    let cluster = json!({"name": "outbound:passthrough:ipv4"});
    let listener = json!({"name": "outbound:passthrough:ipv6"});

    for resource in [
        closed_mesh(),
        passthrough(json!({"passthroughMode": "None"})),
        passthrough(json!({"appendMatch": allowed})),
        patch(json!({"cluster": {"operation": "Remove", "match": cluster}})),
        patch(json!({"cluster": {"operation": "Patch", "value": "connectTimeout: 1s"}})),
        patch(json!({"listener": {"operation": "Remove", "match": listener}})),
        added_listener("0.0.0.0"),
    ] {
        assert_takes_outside(&[resource], true);
    }
}

#[test]
fn the_outside_is_left_alone_by_logs_timeouts_and_patches_of_other_things() {
    let to_mesh = |conf| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    let log = json!({"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]});
    let inbounds = json!({
        "operation": "Patch",
        "match": {"origin": "inbound"},
        "value": "connectTimeout: 1s",
    });
    let filter = json!({"operation": "Remove", "match": {"name": "envoy.filters.http.fault"}});
    let allow_all = passthrough(json!({"passthroughMode": "All"}));

    assert_takes_outside(&[], false);
    assert_takes_outside(&[closed_mesh(), allow_all], false);
    for resource in [
        policy("MeshAccessLog", to_mesh(log)),
        policy("MeshTimeout", to_mesh(json!({"idleTimeout": "5s"}))),
        patch(json!({"cluster": inbounds})),
        patch(json!({"httpFilter": filter})),
        added_listener("192.0.2.1"),
    ] {
        assert_takes_outside(&[resource], false);
    }
}

#[test]
fn the_outside_of_a_sidecar_with_the_scope_all_is_always_taken() {
    assert!(takes_outside(&sidecar(&[], &[])));
}

#[test]
fn listeners_that_do_not_bind_name_their_ports_and_destinations() {
    let resources = sidecar(&[MESH_SCOPE_FEATURE], &[added_listener("192.0.2.1")]);

    let mut all = ListenerInterception::default();
    for resource in resources {
        if resource.type_url == type_urls::LISTENER {
            let one = ListenerInterception::of(&resource.bytes);
            all.inbound_ports.extend(one.inbound_ports);
            all.loopback_ports.extend(one.loopback_ports);
            all.destinations.extend(one.destinations);
        }
    }

    assert_eq!(BTreeSet::from_iter(all.inbound_ports), [80, 81].into());
    assert_eq!(all.loopback_ports, [8081]);
    assert!(all.destinations.contains(&"192.0.2.1:443".parse().unwrap()));
    assert!(all.destinations.iter().all(|it| !it.ip().is_unspecified()));
}
