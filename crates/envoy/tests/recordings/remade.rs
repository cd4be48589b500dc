//! What is made anew after a change, whether or not it comes out equal.

use crate::common::Filler;
use ikada_envoy::{Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate_shared, type_urls};
use ikada_model::Kind;
use serde_json::{Value, json};

fn mesh() -> Filler {
    let mut w = Filler::default();
    w.put(&json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}));
    let mut outbounds = Vec::new();
    for (n, name) in [(1, "a"), (2, "b")] {
        w.put(&json!({"type": "MeshService", "mesh": "default", "name": name, "spec": {"ports": [{"port": 80, "appProtocol": "http"}]},
            "status": {"vips": [{"ip": format!("127.1.0.{n}")}]}}));
        outbounds.push(json!({"port": n, "backendRef": {"kind": "MeshService", "name": name, "port": 80}}));
    }
    w.put(&json!({"type": "Dataplane", "mesh": "default", "name": "cli", "networking": {"address": "10.0.0.1", "inbound": [{"port": 9}], "outbound": outbounds}}));
    w
}

fn generate(w: &Filler, memo: &Memo, features: &[&str]) -> Vec<Generated> {
    let (world, metadata) = (&w.world, &ProxyMetadata::from_json(&json!({"features": features})));
    let (dataplane, settings, secrets) = (world.find(Kind::Dataplane, "default", "cli").unwrap(), &Settings::default(), &ProxySecrets::dummy());
    generate_shared(&ProxyContext { world, dataplane, metadata, settings, secrets, include_shadow: false }, memo).unwrap()
}

#[test]
fn a_policy_makes_anew_only_what_it_speaks_about() {
    let (mut w, memo) = (mesh(), Memo::default());
    let mut remade = |kind: &str, service: &str, mut item: Value| {
        let before = generate(&w, &memo, &[]);
        item["targetRef"] = json!({"kind": "MeshService", "name": service});
        w.put(&json!({"type": kind, "mesh": "default", "name": service, "spec": {"to": [item]}}));
        let new = generate(&w, &memo, &[]).into_iter().filter(|r| before.iter().all(|old| old.bytes.as_ptr() != r.bytes.as_ptr()));
        new.map(|r| r.name.to_string()).collect::<Vec<_>>()
    };
    let (cluster, listener) = ("default_a___msvc_80", "outbound:127.0.0.1:1");
    let backend = json!({"backendRefs": [{"kind": "MeshService", "name": "a", "port": 80}]});
    let rules = json!({"rules": [{"matches": [{"method": "PUT"}], "default": backend}]});
    assert_eq!(remade("MeshHTTPRoute", "b", rules.clone()), ["outbound:127.0.0.1:2"]);
    assert_eq!(remade("MeshRetry", "a", json!({"default": {"http": {"numRetries": 1}}})), [listener]);
    assert_eq!(remade("MeshHealthCheck", "a", json!({"default": {"tcp": {}}})), [cluster]);
    remade("MeshTimeout", "a", json!({"default": {"connectionTimeout": "1s"}}));
    assert_eq!(remade("MeshTimeout", "a", json!({"default": {"connectionTimeout": "2s"}})), [cluster]);
    assert_eq!(remade("MeshTimeout", "a", json!({"default": {"idleTimeout": "2s"}})), [cluster, listener]);
    assert_eq!(remade("MeshHTTPRoute", "a", rules), [listener]);
}

#[test]
fn bound_outbounds_are_those_of_the_virtual_addresses() {
    let view = config_view(&generate(&mesh(), &Memo::default(), &["feature-bind-outbounds"])).unwrap();
    let listeners = view["xds"][type_urls::LISTENER].as_object().unwrap();
    assert_eq!(listeners.keys().collect::<Vec<_>>(), ["inbound:10.0.0.1:9", "outbound:127.1.0.1:80", "outbound:127.1.0.2:80"]);
    assert!(listeners.values().all(|l| l["bindToPort"].is_null()));
}
