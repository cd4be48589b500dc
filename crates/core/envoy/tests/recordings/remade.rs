//! What is made anew after a change, whether or not it comes out equal.

use crate::common::Filler;
use ikada_envoy::{
    Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view,
    generate_shared, type_urls,
};
use ikada_model::Kind;
use serde_json::{Value, json};

fn mesh() -> Filler {
    let mut w = Filler::default();
    w.put(&json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}));
    let mut outbounds = Vec::new();
    for (n, name) in [(1, "a"), (2, "b")] {
        w.put(&json!({
            "type": "MeshService",
            "mesh": "default",
            "name": name,
            "spec": {"ports": [{"port": 80, "appProtocol": "http"}]},
            "status": {"vips": [{"ip": format!("127.1.0.{n}")}]},
        }));
        outbounds.push(
            json!({"port": n, "backendRef": {"kind": "MeshService", "name": name, "port": 80}}),
        );
    }
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "cli",
        "networking": {"address": "10.0.0.1", "inbound": [{"port": 9}], "outbound": outbounds},
    }));
    w
}

fn generate(w: &Filler, memo: &Memo, features: &[&str]) -> Vec<Generated> {
    generate_for("cli", w, memo, features)
}

fn generate_for(name: &str, w: &Filler, memo: &Memo, features: &[&str]) -> Vec<Generated> {
    let world = &w.world;
    let metadata = &ProxyMetadata::from_json(&json!({"features": features}));
    let dataplane = world.find(Kind::Dataplane, "default", name).unwrap();
    let settings = &Settings::default();
    let secrets = &ProxySecrets::dummy();
    generate_shared(
        &ProxyContext {
            world,
            dataplane,
            metadata,
            settings,
            secrets,
            include_shadow: false,
        },
        memo,
    )
    .unwrap()
}

#[test]
fn a_policy_makes_anew_only_what_it_speaks_about() {
    let mut w = mesh();
    let memo = Memo::default();
    let mut remade = |kind: &str, service: &str, mut item: Value| {
        let before = generate(&w, &memo, &[]);
        item["targetRef"] = json!({"kind": "MeshService", "name": service});
        w.put(&json!({"type": kind, "mesh": "default", "name": service, "spec": {"to": [item]}}));
        let new = generate(&w, &memo, &[]).into_iter().filter(|r| {
            before
                .iter()
                .all(|old| old.bytes.as_ptr() != r.bytes.as_ptr())
        });
        new.map(|r| r.name.to_string()).collect::<Vec<_>>()
    };
    let cluster = "default_a___msvc_80";
    let listener = "outbound:127.0.0.1:1";
    let backend = json!({"backendRefs": [{"kind": "MeshService", "name": "a", "port": 80}]});
    let rules = json!({"rules": [{"matches": [{"method": "PUT"}], "default": backend}]});
    assert_eq!(
        remade("MeshHTTPRoute", "b", rules.clone()),
        ["outbound:127.0.0.1:2"]
    );
    assert_eq!(
        remade(
            "MeshRetry",
            "a",
            json!({"default": {"http": {"numRetries": 1}}})
        ),
        [listener]
    );
    assert_eq!(
        remade("MeshHealthCheck", "a", json!({"default": {"tcp": {}}})),
        [cluster]
    );
    remade(
        "MeshTimeout",
        "a",
        json!({"default": {"connectionTimeout": "1s"}}),
    );
    assert_eq!(
        remade(
            "MeshTimeout",
            "a",
            json!({"default": {"connectionTimeout": "2s"}})
        ),
        [cluster]
    );
    assert_eq!(
        remade(
            "MeshTimeout",
            "a",
            json!({"default": {"idleTimeout": "2s"}})
        ),
        [cluster, listener]
    );
    let conf = json!({"idleTimeout": "2s", "http": {"requestTimeout": "1s"}});
    remade("MeshTimeout", "a", json!({"default": conf}));
    let conf = json!({"idleTimeout": "2s", "http": {"requestTimeout": "2s"}});
    assert_eq!(
        remade("MeshTimeout", "a", json!({"default": conf})),
        [listener]
    );
    assert_eq!(remade("MeshHTTPRoute", "a", rules), [listener]);
}

#[test]
fn a_mesh_wide_connection_timeout_leaves_a_listener_with_routes_as_it_is() {
    let mut w = mesh();
    let memo = Memo::default();
    let mut apply = |kind: &str, item: Value| {
        w.put(&json!({"type": kind, "mesh": "default", "name": "p", "spec": {"to": [item]}}));
        let mut all = generate(&w, &memo, &[]);
        all.retain(|it| &*it.name == "outbound:127.0.0.1:1");
        all.remove(0)
    };
    let timeout = |connection: &str, request: &str| {
        let conf = json!({"connectionTimeout": connection, "http": {"requestTimeout": request}});
        json!({"targetRef": {"kind": "Mesh"}, "default": conf})
    };
    let route = json!({
        "targetRef": {"kind": "MeshService", "name": "a"},
        "rules": [{"matches": [{"method": "PUT"}], "default": {}}],
    });
    apply("MeshHTTPRoute", route);

    let first = apply("MeshTimeout", timeout("1s", "1s"));
    let second = apply("MeshTimeout", timeout("2s", "1s"));
    let third = apply("MeshTimeout", timeout("2s", "2s"));

    assert_eq!(first.bytes.as_ptr(), second.bytes.as_ptr());
    assert_ne!(second.bytes, third.bytes);
}

#[test]
fn clients_with_timeouts_of_their_own_share_the_rules_of_a_route() {
    let mut w = mesh();
    let target = json!({"kind": "MeshService", "name": "a"});
    let rules = json!([{"matches": [{"method": "PUT"}], "default": {}}]);
    let spec = json!({"to": [{"targetRef": target, "rules": rules}]});
    w.put(&json!({"type": "MeshHTTPRoute", "mesh": "default", "name": "a", "spec": spec}));
    let clients = [("one", "1s"), ("two", "2s")];
    for (name, timeout) in clients {
        let backend = json!({"kind": "MeshService", "name": "a", "port": 80});
        let networking = json!({
            "address": "10.0.0.2",
            "inbound": [{"port": 9}],
            "outbound": [{"port": 1, "backendRef": backend}],
        });
        let conf = json!({"http": {"requestTimeout": timeout}});
        let spec = json!({
            "targetRef": {"kind": "Dataplane", "name": name},
            "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}],
        });
        w.put(&json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "networking": networking,
        }));
        w.put(&json!({"type": "MeshTimeout", "mesh": "default", "name": name, "spec": spec}));
    }

    let memo = Memo::default();
    for (name, timeout) in clients {
        let view = config_view(&generate_for(name, &w, &memo, &[])).unwrap();
        let listener = &view["xds"][type_urls::LISTENER]["outbound:127.0.0.1:1"];
        let manager = &listener["filterChains"][0]["filters"][0]["typedConfig"];
        let route = &manager["routeConfig"]["virtualHosts"][0]["routes"][0];
        assert_eq!(route["route"]["timeout"], timeout);
    }

    let cache = memo.sizes().into_iter().find(|it| it.name == "route_rules");
    assert_eq!(cache.unwrap().entries, 1);
}

#[test]
fn bound_outbounds_are_those_of_the_virtual_addresses() {
    let view = config_view(&generate(
        &mesh(),
        &Memo::default(),
        &["feature-bind-outbounds"],
    ))
    .unwrap();
    let listeners = view["xds"][type_urls::LISTENER].as_object().unwrap();
    assert_eq!(
        listeners.keys().collect::<Vec<_>>(),
        [
            "inbound:10.0.0.1:9",
            "outbound:127.1.0.1:80",
            "outbound:127.1.0.2:80"
        ]
    );
    assert!(listeners.values().all(|l| l["bindToPort"].is_null()));
}

/// Proxies `one` and `two` with one outbound to this service, and an inbound each.
fn twins(service: &str, inbounds: [Value; 2]) -> Filler {
    let mut w = Filler::default();
    w.put(&json!({"type": "Mesh", "name": "default"}));
    for (name, inbound) in ["one", "two"].into_iter().zip(inbounds) {
        let networking = json!({
            "address": "10.0.0.1",
            "inbound": [inbound],
            "outbound": [{"port": 1, "tags": {"kuma.io/service": service}}],
        });
        w.put(&json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "networking": networking,
        }));
    }
    w
}

#[test]
fn a_service_that_is_called_like_a_cluster_of_one_proxy_stays_a_service_for_the_other() {
    let w = twins("localhost:80", [json!({"port": 80}), json!({"port": 81})]);
    let memo = Memo::default();
    for (name, discovery) in [("one", "STATIC"), ("two", "EDS"), ("one", "STATIC")] {
        let all = generate_for(name, &w, &memo, &[]);
        let xds = &config_view(&all).unwrap()["xds"];
        assert_eq!(
            xds[type_urls::CLUSTER]["localhost:80"]["type"],
            discovery,
            "{name}"
        );
        // Its cluster, and endpoints only where that takes them.
        assert_eq!(
            all.iter().filter(|r| &*r.name == "localhost:80").count(),
            if discovery == "EDS" { 2 } else { 1 },
            "{name}"
        );
    }
}

#[test]
fn proxies_with_the_same_outbounds_prefer_each_its_own_rack() {
    let inbound = |port: u32, rack: &str| {
        json!({
            "port": port,
            "tags": {"kuma.io/service": "web", "rack": rack},
        })
    };
    let mut w = twins("web", [inbound(80, "left"), inbound(81, "right")]);
    let memo = Memo::default();
    let near = json!({"localityAwareness": {"localZone": {"affinityTags": [{"key": "rack"}]}}});
    w.put(&json!({
        "type": "MeshLoadBalancingStrategy",
        "mesh": "default",
        "name": "near",
        "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": near}]},
    }));
    for (name, port) in [("one", 80), ("two", 81)] {
        let view = config_view(&generate_for(name, &w, &memo, &[])).unwrap();
        let groups = view["xds"][type_urls::ENDPOINT]["web"]["endpoints"]
            .as_array()
            .unwrap();
        let preferred = groups
            .iter()
            .max_by_key(|group| group["loadBalancingWeight"].as_u64())
            .unwrap();
        assert_eq!(
            preferred["lbEndpoints"][0]["endpoint"]["address"]["socketAddress"]["portValue"], port,
            "{name}: {groups:?}"
        );
    }
}
