//! Dataplanes as zone proxies, in what the corpus does not show.

use crate::common::Filler;
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, type_urls,
};
use ikada_model::Kind;
use serde_json::{Value, json};

const ANY: &str = "kri_mzsvc_default___any_api";

fn resource(kind: &str, name: &str, labels: Value, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "labels": labels, "spec": spec})
}

/// Of an ingress that is also a client of a service in two other zones, one of them with a
/// MeshZoneAddress.
fn configuration(policies: &[Value]) -> Value {
    let mut w = Filler::default();
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    w.put(&json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Exclusive"},
        "mtls": mtls,
    }));
    let ports = json!([
        {"name": "api", "port": 80, "appProtocol": "tcp"},
        {"name": "web", "port": 81, "appProtocol": "tcp"},
    ]);
    let of = |zone: &str| json!({"kuma.io/origin": "global", "kuma.io/zone": zone, "app": "a"});
    for (zone, ip) in [("new", "10.1.0.1"), ("old", "10.2.0.1")] {
        w.put(&resource(
            "MeshService",
            zone,
            of(zone),
            json!({"ports": ports, "state": "Available"}),
        ));
        w.put(&json!({
            "type": "ZoneIngress",
            "name": zone,
            "zone": zone,
            "networking": {"advertisedAddress": ip, "advertisedPort": 1},
        }));
    }
    w.put(&resource(
        "MeshZoneAddress",
        "new",
        of("new"),
        json!({"address": "10.1.0.2", "port": 2}),
    ));
    w.put(&resource(
        "MeshMultiZoneService",
        "any",
        json!({}),
        json!({"selector": {"meshService": {"matchLabels": {"app": "a"}}}, "ports": ports}),
    ));
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "gate",
        "networking": {
            "address": "10.0.0.1",
            "listeners": [{"type": "ZoneIngress", "address": "10.0.0.1", "port": 7}],
            "outbound": [{
                "port": 8,
                "backendRef": {"kind": "MeshMultiZoneService", "name": "any", "port": 80},
            }],
        },
    }));
    policies.iter().for_each(|policy| w.put(policy));
    let world = &w.world();
    let settings = &Settings::default();
    let secrets = &ProxySecrets::dummy();
    let metadata =
        &ProxyMetadata::from_json(&json!({"features": ["feature-unified-resource-naming"]}));
    let dataplane = world.find(Kind::Dataplane, "default", "gate").unwrap();
    config_view(
        &generate(&ProxyContext {
            world,
            dataplane,
            metadata,
            settings,
            secrets,
            include_shadow: false,
        })
        .unwrap(),
    )
    .unwrap()["xds"]
        .take()
}

#[test]
fn each_zone_is_dialled_as_its_ingress_expects() {
    let all = configuration(&[]);
    let endpoints = all[type_urls::ENDPOINT][ANY].to_string();
    assert_eq!(
        ["10.1.0.1", "10.1.0.2", "10.2.0.1"].map(|ip| endpoints.contains(ip)),
        [false, true, true],
        "{all}"
    );
    let cluster = &all[type_urls::CLUSTER][ANY];
    assert_eq!(
        cluster["transportSocket"]["typedConfig"]["sni"],
        "sni.mzsvc.default.any.api"
    );
    let [older] = cluster["transportSocketMatches"]
        .as_array()
        .unwrap()
        .as_slice()
    else {
        panic!("{cluster}")
    };
    assert_eq!(older["match"], json!({"kuma.io/zone": "old"}));
    assert!(
        older["transportSocket"]["typedConfig"]["sni"]
            .as_str()
            .unwrap()
            .ends_with(".any.80.default.mzms"),
        "{older}"
    );
    // What comes in does not leave for other zones again.
    let own = format!("self_zone_{ANY}");
    assert_eq!(
        all[type_urls::ENDPOINT][&own],
        json!({ "clusterName": own })
    );
}

#[test]
fn a_rule_with_an_sni_is_for_that_chain_alone() {
    let api = json!([{"sni": {"type": "Exact", "value": "sni.mzsvc.default.any.api"}}]);
    let timeouts = json!({
        "rules": [
            {"matches": api, "default": {"idleTimeout": "7s"}},
            {"default": {"idleTimeout": "9s"}},
        ],
    });
    let logs = json!({
        "rules": [{"default": {"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]}}],
    });
    let all = configuration(&[
        resource("MeshTimeout", "t", json!({}), timeouts),
        resource("MeshAccessLog", "l", json!({}), logs),
    ]);
    let chains = all[type_urls::LISTENER]["self_zoneingress_dp_7"]["filterChains"]
        .as_array()
        .unwrap();
    assert_eq!(chains.len(), 2);
    for chain in chains {
        let proxy = &chain["filters"][0]["typedConfig"];
        let is_api = chain["filterChainMatch"]["serverNames"][0] == api[0]["sni"]["value"];
        assert_eq!(proxy["idleTimeout"], if is_api { "7s" } else { "9s" });
        assert!(
            proxy["accessLog"].is_array()
                && proxy["accessLogOptions"]["flushAccessLogOnConnected"] == true,
            "{proxy}"
        );
    }
}
