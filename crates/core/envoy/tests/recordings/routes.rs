//! Which plugin makes an outbound.

use crate::common::Filler;
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, type_urls,
};
use ikada_model::Kind;
use serde_json::{Value, json};

/// One proxy with an outbound to port 80 (http) on 1080 and to port 83 (tcp) on 1083, and these
/// policies.
fn listeners(policies: &[Value]) -> Value {
    let mut w = Filler::default();
    w.put(&json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}));
    let port = |n: u32, p: &str| json!({"port": n, "targetPort": n, "name": p, "appProtocol": p});
    for name in ["web", "other"] {
        w.put(&json!({
            "type": "MeshService",
            "mesh": "default",
            "name": name,
            "spec": {
                "selector": {"dataplaneTags": {"kuma.io/service": name}},
                "ports": [port(80, "http"), port(83, "tcp")],
            },
        }));
    }
    let to = |port: u32, section: u32| {
        json!({
            "port": port,
            "backendRef": {"kind": "MeshService", "name": "web", "port": section},
        })
    };
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "cli",
        "networking": {
            "address": "10.0.0.1",
            "inbound": [{"port": 8080, "tags": {"kuma.io/service": "cli"}}],
            "outbound": [to(1080, 80), to(1083, 83)],
        },
    }));
    policies.iter().for_each(|p| w.put(p));
    let world = w.world();
    let dp = world.find(Kind::Dataplane, "default", "cli").unwrap();
    let metadata = ProxyMetadata::default();
    let settings = Settings::default();
    let secrets = ProxySecrets::default();
    let context = ProxyContext {
        world: &world,
        dataplane: dp,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    config_view(&generate(&context).unwrap()).unwrap()["xds"][type_urls::LISTENER].clone()
}

fn filter(listeners: &Value, port: u32) -> &Value {
    &listeners[format!("outbound:127.0.0.1:{port}")]["filterChains"][0]["filters"][0]["typedConfig"]
}

/// The configuration of Dataplane `cli` in a mesh with these resources.
pub fn configured(mesh: &Value, resources: &[Value], metadata: &Value) -> Value {
    let mut w = Filler::default();
    w.put(mesh);
    resources.iter().for_each(|r| w.put(r));
    let world = w.world();
    let dp = world.find(Kind::Dataplane, "default", "cli").unwrap();
    let metadata = ProxyMetadata::from_json(metadata);
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let context = ProxyContext {
        world: &world,
        dataplane: dp,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    config_view(&generate(&context).unwrap()).unwrap()["xds"].take()
}

fn plain_mesh() -> Value {
    json!({"type": "Mesh", "name": "default"})
}

pub fn dataplane(name: &str, networking: &Value) -> Value {
    json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking})
}

/// Proxies `web`, which speaks this protocol, and `cli` with an outbound to it on port 1080.
fn web_and_client(protocol: &str, tags: &Value) -> [Value; 2] {
    let inbound = json!([{
        "port": 80,
        "tags": {"kuma.io/service": "web", "version": "v1", "kuma.io/protocol": protocol},
    }]);
    [
        dataplane("web", &json!({"address": "10.0.0.2", "inbound": inbound})),
        dataplane(
            "cli",
            &json!({
                "address": "10.0.0.1",
                "inbound": inbound,
                "outbound": [{"port": 1080, "tags": tags}],
            }),
        ),
    ]
}

fn tcp_route(backends: Value) -> Value {
    json!({
        "type": "MeshTCPRoute",
        "mesh": "default",
        "name": "t",
        "spec": {
            "to": [{
                "targetRef": {"kind": "MeshService", "name": "web"},
                "rules": [{"default": {"backendRefs": backends}}],
            }],
        },
    })
}

#[test]
fn protocol_decides_without_policies() {
    let l = listeners(&[]);
    assert_eq!(
        filter(&l, 1080)["routeConfig"]["name"],
        "kri_msvc_default___web_80"
    );
    assert_eq!(filter(&l, 1083)["cluster"], "default_web___msvc_83");
}

#[test]
fn tcp_route_takes_http_outbounds_unless_an_http_route_speaks() {
    let to = |port: u32, weight: u32| {
        json!({
            "kind": "MeshService",
            "name": "other",
            "port": port,
            "weight": weight,
        })
    };
    let route = tcp_route(json!([to(83, 3), to(80, 1), to(84, 5), to(80, 0)]));
    let l = listeners(std::slice::from_ref(&route));
    let split = json!({
        "clusters": [
            {"name": "default_other___msvc_83", "weight": 3},
            {"name": "default_other___msvc_80", "weight": 1},
            {"name": "kuma.io/unresolved-backend", "weight": 5},
        ],
    });
    assert_eq!(filter(&l, 1083)["weightedClusters"], split);
    assert_eq!(filter(&l, 1080)["weightedClusters"], split);
    let http = json!({
        "type": "MeshHTTPRoute",
        "mesh": "default",
        "name": "h",
        "spec": {
            "to": [{
                "targetRef": {"kind": "MeshService", "name": "web"},
                "rules": [{"matches": [{"path": {"type": "Exact", "value": "/"}}], "default": {}}],
            }],
        },
    });
    let l = listeners(&[route, http]);
    assert_eq!(
        filter(&l, 1080)["routeConfig"]["virtualHosts"][0]["routes"][0]["name"],
        "kri_mhttpr_default___h_"
    );
    assert_eq!(
        filter(&l, 1083)["weightedClusters"],
        split,
        "an HTTP route has no destination that is not HTTP"
    );
}

#[test]
fn what_is_not_built_is_refused_and_named() {
    let in_mesh = |mesh: Value, dataplane: Value, extra: Option<Value>| {
        let mut w = Filler::default();
        w.put(&mesh);
        w.put(&json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": "x",
            "labels": {"app": "a"},
            "networking": dataplane,
        }));
        extra.iter().for_each(|e| w.put(e));
        let world = w.world();
        let dp = world.find(Kind::Dataplane, "default", "x").unwrap();
        let metadata = ProxyMetadata::default();
        let settings = Settings::default();
        let secrets = ProxySecrets::default();
        let context = ProxyContext {
            world: &world,
            dataplane: dp,
            metadata: &metadata,
            settings: &settings,
            secrets: &secrets,
            include_shadow: false,
        };
        generate(&context).map_or_else(|e| e.to_string(), |_| "accepted".to_owned())
    };
    let error = |dataplane: Value, extra: Option<Value>| {
        in_mesh(json!({"type": "Mesh", "name": "default"}), dataplane, extra)
    };
    let plain =
        json!({"address": "10.0.0.1", "inbound": [{"port": 80, "tags": {"kuma.io/service": "x"}}]});
    assert_eq!(error(plain.clone(), None), "accepted");
    assert_eq!(
        error(
            json!({
                "address": "10.0.0.1",
                "gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "x"}},
            }),
            None
        ),
        "accepted"
    );
    let zone_proxy =
        json!({"address": "10.0.0.1", "listeners": [{"type": "ZoneIngress", "port": 1}]});
    assert!(error(zone_proxy, None).contains("need meshServices.mode Exclusive"));
    let identity = |label: &str| {
        let provider = json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}});
        json!({
            "type": "MeshIdentity",
            "mesh": "default",
            "name": "i",
            "spec": {
                "selector": {"dataplane": {"matchLabels": {"app": label}}},
                "provider": provider,
            },
        })
    };
    // Where a stock control plane would change nothing, nothing is held.
    assert_eq!(error(plain.clone(), Some(identity("a"))), "accepted");
    let exclusive =
        || json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}});
    assert_eq!(
        in_mesh(exclusive(), plain.clone(), Some(identity("b"))),
        "accepted"
    );
    // Without a certificate of the mesh it would be open until the identity is ready.
    let waits = in_mesh(exclusive(), plain, Some(identity("a")));
    assert!(
        waits.contains("MeshIdentity") && waits.contains("not ready"),
        "{waits}"
    );
}

#[test]
fn one_strict_inbound_keeps_undeclared_ports_closed() {
    let cli = json!({
        "address": "10.0.0.1",
        "inbound": [
            {"port": 80, "tags": {"kuma.io/service": "cli"}},
            {"port": 81, "tags": {"kuma.io/service": "cli"}},
        ],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "mtls": {"enabledBackend": "b", "backends": [{"name": "b", "type": "builtin"}]},
    });
    let chains = |port: Option<&str>, mode: &str| {
        let target = port.map_or(
            json!({"kind": "Mesh"}),
            |p| json!({"kind": "Dataplane", "sectionName": p}),
        );
        let tls = json!({
            "type": "MeshTLS",
            "mesh": "default",
            "name": "t",
            "spec": {"targetRef": target, "rules": [{"default": {"mode": mode}}]},
        });
        let xds = configured(
            &mesh,
            &[tls, dataplane("cli", &cli)],
            &json!({"features": ["feature-strict-inbound-ports"]}),
        );
        [
            "inbound:10.0.0.1:80",
            "inbound:10.0.0.1:81",
            "inbound:passthrough:ipv4",
        ]
        .map(|name| {
            xds[type_urls::LISTENER][name]["filterChains"]
                .as_array()
                .unwrap()
                .len()
        })
    };
    assert_eq!(chains(None, "Strict"), [1, 1, 2]);
    assert_eq!(chains(Some("80"), "Permissive"), [3, 1, 2]);
    assert_eq!(chains(None, "Permissive"), [3, 3, 1]);

    let spec = json!({
        "targetRef": {"kind": "Dataplane", "sectionName": "80"},
        "rules": [{"default": {"mode": "Permissive"}}],
    });
    let resources = [
        json!({"type": "MeshTLS", "mesh": "default", "name": "t", "spec": spec}),
        dataplane("cli", &cli),
    ];
    let xds = configured(
        &mesh,
        &resources,
        &json!({"features": ["feature-strict-inbound-ports", "feature-strict-inbound-addresses"]}),
    );
    let passing = &xds[type_urls::LISTENER]["inbound:passthrough:ipv6"]["filterChains"];
    let clusters = [0, 1].map(|port| {
        passing[port]["filters"][0]["typedConfig"]["cluster"]
            .as_str()
            .unwrap()
    });
    assert_eq!(
        clusters,
        [
            "inbound:passthrough:ipv6",
            "self_transparentproxy_no_destination_inbound"
        ],
        "a strict port is closed on other addresses"
    );
}

#[test]
fn a_tls_policy_says_what_a_proxy_without_inbounds_speaks_too() {
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "mtls": {"enabledBackend": "b", "backends": [{"name": "b", "type": "builtin"}]},
    });
    let edge = json!({
        "address": "10.0.0.1",
        "gateway": {"type": "DELEGATED", "tags": {"kuma.io/service": "edge"}},
        "outbound": [{"port": 1080, "tags": {"kuma.io/service": "web"}}],
    });
    let conf = json!({
        "tlsVersion": {"min": "TLS12", "max": "TLSAuto"},
        "tlsCiphers": ["ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES128-GCM-SHA256"],
    });
    let tls = json!({
        "type": "MeshTLS",
        "mesh": "default",
        "name": "t",
        "spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": conf}]},
    });
    let xds = configured(&mesh, &[tls, dataplane("cli", &edge)], &json!({}));
    let params = &xds[type_urls::CLUSTER]["web"]["transportSocket"]["typedConfig"]["commonTlsContext"]
        ["tlsParams"];
    let ciphers = [
        "ECDHE-RSA-AES128-GCM-SHA256",
        "ECDHE-ECDSA-AES128-GCM-SHA256",
    ];
    assert_eq!(
        *params,
        json!({"tlsMinimumProtocolVersion": "TLSv1_2", "cipherSuites": ciphers})
    );
}

#[test]
fn the_case_of_a_protocol_does_not_matter() {
    for (protocol, filter_name) in [
        ("HTTP", "http_connection_manager"),
        ("gRPC", "http_connection_manager"),
        ("TCP", "tcp_proxy"),
    ] {
        let xds = configured(
            &plain_mesh(),
            &web_and_client(protocol, &json!({"kuma.io/service": "web"})),
            &json!({}),
        );
        let l = &xds[type_urls::LISTENER];
        for name in ["inbound:10.0.0.1:80", "outbound:127.0.0.1:1080"] {
            let filters = l[name]["filterChains"][0]["filters"].as_array().unwrap();
            assert!(
                filters.last().unwrap()["name"]
                    .as_str()
                    .unwrap()
                    .ends_with(filter_name),
                "{protocol} {name}: {filters:?}"
            );
        }
    }
}

#[test]
fn statistics_are_named_after_the_service_whatever_narrows_it_down() {
    let tags = json!({"kuma.io/service": "web", "version": "v1"});
    for protocol in ["tcp", "http"] {
        let xds = configured(&plain_mesh(), &web_and_client(protocol, &tags), &json!({}));
        let filter = filter(&xds[type_urls::LISTENER], 1080);
        assert_eq!(filter["statPrefix"], "web", "{protocol}");
        if protocol == "http" {
            assert_eq!(filter["routeConfig"]["virtualHosts"][0]["name"], "web");
        }
    }
}

fn http_route(rules: Value) -> Value {
    json!({
        "type": "MeshHTTPRoute",
        "mesh": "default",
        "name": "h",
        "spec": {"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": rules}]},
    })
}

#[test]
fn an_http_rule_fails_the_share_of_backends_that_lead_nowhere() {
    let nothing = json!({"kind": "MeshService", "labels": {"app": "gone"}, "port": 80});
    let other = |port: u32, weight: u32| {
        json!({
            "kind": "MeshService",
            "name": "other",
            "port": port,
            "weight": weight,
        })
    };
    let missing = json!({"kind": "MeshService", "name": "missing", "port": 80});
    let route = |refs: Value| {
        let l = listeners(&[http_route(json!([{
            "matches": [{"path": {"type": "Exact", "value": "/a"}}],
            "default": {"backendRefs": refs},
        }]))]);
        filter(&l, 1080)["routeConfig"]["virtualHosts"][0]["routes"][0].clone()
    };
    let without_port = json!({"kind": "MeshService", "labels": {"app": "other"}});
    let by_tags = json!({"kind": "MeshServiceSubset", "name": "nobody", "tags": {"v": "1"}});
    for backend in [
        nothing.clone(),
        missing.clone(),
        other(81, 1),
        other(83, 1),
        other(80, 0),
        without_port,
        by_tags,
    ] {
        let found = route(json!([backend]));
        assert_eq!(
            (&found["match"]["path"], &found["directResponse"]["status"]),
            (&json!("/a"), &json!(500)),
            "{backend}"
        );
    }
    let split = route(json!([nothing, other(80, 8), missing]))["route"].take();
    let clusters = json!([
        {"name": "default_other___msvc_80", "weight": 8},
        {"name": "kuma.io/unresolved-backend", "weight": 2},
    ]);
    assert_eq!(
        (
            &split["weightedClusters"]["clusters"],
            &split["clusterNotFoundResponseCode"]
        ),
        (&clusters, &json!("INTERNAL_SERVER_ERROR"))
    );
    assert_eq!(
        route(json!([other(81, 0), other(80, 1)]))["route"]["cluster"],
        "default_other___msvc_80",
        "a backend without weight has no share"
    );
    assert_eq!(
        route(json!([]))["route"]["cluster"],
        "default_web___msvc_80"
    );
}

#[test]
fn a_tcp_route_that_leads_nowhere_closes_connections() {
    for backend in [
        json!({"kind": "MeshService", "name": "web", "port": 80, "weight": 0}),
        json!({"kind": "MeshExternalService", "name": "gone"}),
    ] {
        let l = listeners(&[tcp_route(json!([backend]))]);
        for port in [1080, 1083] {
            assert_eq!(
                l[format!("outbound:127.0.0.1:{port}")]["filterChains"],
                json!([{}]),
                "{backend} {port}"
            );
        }
    }
    // An item without rules keeps the destination, also where its target is no valid backendRef.
    let to = json!([{"targetRef": {"kind": "MeshService", "labels": {"app": "web"}}, "rules": []}]);
    let web = json!({
        "type": "MeshService",
        "mesh": "default",
        "name": "web",
        "labels": {"app": "web"},
        "spec": {"ports": [{"port": 83}]},
    });
    let l = listeners(&[
        web,
        json!({"type": "MeshTCPRoute", "mesh": "default", "name": "t", "spec": {"to": to}}),
    ]);
    assert_eq!(filter(&l, 1083)["cluster"], "default_web___msvc_83");
}

#[test]
fn policies_on_a_route_hold_for_outbounds_by_tags() {
    let route = http_route(json!([
        {"matches": [{"path": {"type": "PathPrefix", "value": "/slow"}}], "default": {}},
        {"matches": [{"path": {"type": "PathPrefix", "value": "/fast"}}], "default": {}},
    ]));
    let policy = |kind: &str, name: &str, target: Value, conf: Value| {
        json!({
            "type": kind,
            "mesh": "default",
            "name": name,
            "spec": {"targetRef": target, "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]},
        })
    };
    let on_route = json!({"kind": "MeshHTTPRoute", "name": "h"});
    let on_mesh = json!({"kind": "Mesh"});
    let times = |route: &Value| {
        let action = &route["route"];
        (
            action["timeout"].as_str().unwrap_or_default().to_owned(),
            action["retryPolicy"]["numRetries"]
                .as_u64()
                .unwrap_or_default(),
        )
    };
    let of = |policies: Vec<Value>| {
        let resources: Vec<Value> = web_and_client("http", &json!({"kuma.io/service": "web"}))
            .into_iter()
            .chain([route.clone()])
            .chain(policies)
            .collect();
        let xds = configured(&plain_mesh(), &resources, &json!({}));
        let routes =
            filter(&xds[type_urls::LISTENER], 1080)["routeConfig"]["virtualHosts"][0]["routes"]
                .as_array()
                .unwrap()
                .clone();
        let at = |path: &str| {
            times(
                routes
                    .iter()
                    .find(|r| r["match"]["prefix"] == path)
                    .unwrap(),
            )
        };
        (at("/slow/"), at("/"))
    };
    let attached = vec![
        policy(
            "MeshTimeout",
            "t",
            on_route.clone(),
            json!({"http": {"requestTimeout": "77s"}}),
        ),
        policy(
            "MeshRetry",
            "r",
            on_route,
            json!({"http": {"numRetries": 7}}),
        ),
    ];
    let timeout = |n: &str, retries| (n.to_owned(), retries);
    assert_eq!(of(attached.clone()), (timeout("77s", 7), timeout("0s", 0)));
    let general = [
        policy(
            "MeshTimeout",
            "all-t",
            on_mesh.clone(),
            json!({"http": {"requestTimeout": "3s"}}),
        ),
        policy(
            "MeshRetry",
            "all-r",
            on_mesh,
            json!({"http": {"numRetries": 3}}),
        ),
    ];
    assert_eq!(
        of(attached.into_iter().chain(general).collect()),
        (timeout("77s", 7), timeout("3s", 3))
    );
}

#[test]
fn direct_access_is_by_the_address_that_clients_dial() {
    let web = json!({
        "address": "10.0.0.2",
        "advertisedAddress": "192.0.2.2",
        "inbound": [
            {"port": 80, "tags": {"kuma.io/service": "web"}},
            {"port": 81, "address": "10.0.0.3", "tags": {"kuma.io/service": "web"}},
        ],
    });
    let cli = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cli"}}],
        "transparentProxying": {
            "redirectPortInbound": 15006,
            "redirectPortOutbound": 15001,
            "directAccessServices": ["web"],
        },
    });
    let xds = configured(
        &plain_mesh(),
        &[dataplane("web", &web), dataplane("cli", &cli)],
        &json!({}),
    );
    let names: Vec<&String> = xds[type_urls::LISTENER]
        .as_object()
        .unwrap()
        .keys()
        .filter(|k| k.starts_with("direct_access"))
        .collect();
    assert_eq!(
        names,
        ["direct_access_10.0.0.2:80", "direct_access_10.0.0.3:81"]
    );
}

#[test]
fn names_of_the_mesh_are_handed_over_whatever_the_work_folder_is_called() {
    let cli = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cli"}}],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    for (workdir, expected) in [
        (
            "/w".to_owned(),
            "/w/kuma-mesh-metric-config.sock".to_owned(),
        ),
        (
            format!("/{}", "w".repeat(120)),
            format!("/{}.sock", "w".repeat(97)),
        ),
    ] {
        let metadata = json!({
            "workdir": workdir,
            "features": ["feature-embedded-dns"],
            "dataplane.dns.port": "15053",
        });
        let xds = configured(&plain_mesh(), &[dataplane("cli", &cli)], &metadata);
        let listener = &xds[type_urls::LISTENER]["_kuma:dynamicconfig"];
        assert_eq!(listener["address"]["pipe"]["path"], expected);
        assert_eq!(
            filter_of(listener)["routeConfig"]["virtualHosts"][0]["routes"][1]["match"]["path"],
            "/dns"
        );
    }
}

fn filter_of(listener: &Value) -> &Value {
    &listener["filterChains"][0]["filters"][0]["typedConfig"]
}

#[test]
fn unified_names_tell_rules_apart() {
    let service = json!({
        "type": "MeshService",
        "mesh": "default",
        "name": "web",
        "spec": {
            "selector": {"dataplaneTags": {"kuma.io/service": "web"}},
            "ports": [{"port": 80, "targetPort": 80, "name": "http", "appProtocol": "http"}],
        },
    });
    let all = |path: &str| {
        json!([{
            "matches": [{"path": {"type": "Exact", "value": path}}],
            "default": {},
        }])
    };
    let to = |path: &str| {
        json!({
            "targetRef": {"kind": "MeshService", "name": "web"},
            "rules": all(path),
        })
    };
    let route = json!({
        "type": "MeshHTTPRoute",
        "mesh": "default",
        "name": "h",
        "spec": {"to": [to("/a"), to("/b")]},
    });
    let cli = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cli"}}],
        "outbound": [{
            "port": 1080,
            "backendRef": {"kind": "MeshService", "name": "web", "port": 80},
        }],
    });
    let mesh = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}});
    let xds = configured(
        &mesh,
        &[service, route, dataplane("cli", &cli)],
        &json!({"features": ["feature-unified-resource-naming"]}),
    );
    let (name, listener) = xds[type_urls::LISTENER]
        .as_object()
        .unwrap()
        .iter()
        .find(|(n, _)| n.starts_with("kri_msvc"))
        .unwrap();
    assert_eq!(listener["statPrefix"], name.as_str());
    let routes = filter_of(listener)["routeConfig"]["virtualHosts"][0]["routes"]
        .as_array()
        .unwrap();
    let names: Vec<&str> = routes.iter().map(|r| r["name"].as_str().unwrap()).collect();
    assert!(
        [
            "kri_mhttpr_default___h_rule_0",
            "kri_mhttpr_default___h_rule_1"
        ]
        .iter()
        .all(|n| names.contains(n)),
        "{names:?}"
    );
}

/// Health checks of the cluster that `cli` reaches `web` by.
fn checks(protocol: &str, conf: &Value) -> Value {
    let policy = json!({
        "type": "MeshHealthCheck",
        "mesh": "default",
        "name": "h",
        "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]},
    });
    let mut resources = web_and_client(protocol, &json!({"kuma.io/service": "web"})).to_vec();
    resources.push(policy);
    configured(&plain_mesh(), &resources, &json!({}))[type_urls::CLUSTER]["web"]["healthChecks"]
        .take()
}

#[test]
fn a_destination_is_checked_by_its_protocol_and_told_who_asks() {
    let conf = json!({"interval": "10s", "http": {"path": "/health", "expectedStatuses": [200],
        "requestHeadersToAdd": {"set": [{"name": "x-a", "value": "1,2"}]}}});
    let tags = "&kuma.io/protocol=http&&kuma.io/service=web&&version=v1&";
    let header = |key: &str, value: &str| json!({"key": key, "value": value});
    let found = checks("http", &conf);
    assert_eq!(
        (
            &found[0]["interval"],
            &found[0]["timeout"],
            &found[0]["unhealthyThreshold"]
        ),
        (&json!("10s"), &json!("15s"), &json!(5))
    );
    let http = &found[0]["httpHealthCheck"];
    assert_eq!(
        (&http["path"], &http["expectedStatuses"]),
        (&json!("/health"), &json!([{"start": "200", "end": "201"}]))
    );
    let headers: Vec<&Value> = http["requestHeadersToAdd"]
        .as_array()
        .unwrap()
        .iter()
        .map(|h| &h["header"])
        .collect();
    assert_eq!(
        headers,
        [
            &header("x-kuma-tags", tags),
            &header("x-a", "1"),
            &header("x-a", "2")
        ]
    );
    // Which of the three checks a protocol gets.
    let off = json!({"disabled": true});
    for (protocol, conf, expected) in [
        (
            "http2",
            json!({"http": {}, "tcp": {}}),
            Some("httpHealthCheck"),
        ),
        ("http", json!({"tcp": {}}), None),
        (
            "http",
            json!({"http": off, "tcp": {}}),
            Some("tcpHealthCheck"),
        ),
        ("http", json!({"http": off, "tcp": off}), None),
        (
            "grpc",
            json!({"http": {}, "grpc": {"serviceName": "s"}}),
            Some("grpcHealthCheck"),
        ),
        (
            "grpc",
            json!({"grpc": off, "tcp": {}}),
            Some("tcpHealthCheck"),
        ),
        (
            "tcp",
            json!({"http": {}, "tcp": {"send": "az", "receive": ["\u{e9}"]}}),
            Some("tcpHealthCheck"),
        ),
        ("kafka", json!({"tcp": {}}), None),
    ] {
        let found = checks(protocol, &conf);
        match expected {
            None => assert_eq!(found, Value::Null, "{protocol} {conf}"),
            Some(checker) => assert!(found[0][checker].is_object(), "{protocol} {conf}: {found}"),
        }
        if protocol == "tcp" {
            assert_eq!(
                found[0]["tcpHealthCheck"],
                json!({"send": {"text": "617a"}, "receive": [{"text": "c3a9"}]})
            );
        }
    }
}

#[test]
fn only_its_own_instances_are_taken_for_a_service() {
    let mesh = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}});
    let cli = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cli"}}],
        "outbound": [{
            "port": 1080,
            "backendRef": {"kind": "MeshService", "name": "pay", "port": 80},
        }],
    });
    // Instances without a service are known by their workload.
    let mut instance = dataplane(
        "pay-1",
        &json!({"address": "10.0.0.2", "inbound": [{"port": 80, "name": "http"}]}),
    );
    instance["labels"] = json!({"app": "pay", "kuma.io/workload": "payments"});
    let accepted = |app: &str| {
        let service = json!({"type": "MeshService", "mesh": "default", "name": "pay", "spec": {
            "selector": {"dataplaneLabels": {"matchLabels": {"app": app}}},
            "ports": [{"port": 80, "targetPort": 80, "name": "http", "appProtocol": "http"}]}});
        let xds = configured(
            &mesh,
            &[instance.clone(), service, dataplane("cli", &cli)],
            &json!({}),
        );
        let context = &xds[type_urls::CLUSTER]["default_pay___msvc_80"]["transportSocket"]["typedConfig"]
            ["commonTlsContext"];
        let names = context["combinedValidationContext"]["defaultValidationContext"]
            ["matchTypedSubjectAltNames"]
            .as_array()
            .unwrap();
        names
            .iter()
            .map(|n| n["matcher"]["exact"].as_str().unwrap_or("any").to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(accepted("pay"), ["spiffe://default/payments"]);
    assert_eq!(
        accepted("other"),
        ["spiffe://default/"],
        "no name that anybody has"
    );
}
