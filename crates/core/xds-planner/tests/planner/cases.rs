//! Whom single changes wake, exactly: each of these has something new afterwards, and nobody else
//! is touched.

use crate::node::{Node, delete, id, identity, labelled, put, trust};
use ikada_envoy::ProxyMetadata;
use ikada_model::{Json, Key, Kind};
use ikada_world::{Op, Put};
use serde_json::{Value, json};

const MESH: &str = "default";

fn inbound(service: &str, port: u32) -> Value {
    json!({
        "port": port,
        "servicePort": 80,
        "tags": {"kuma.io/service": service, "kuma.io/protocol": "http"},
    })
}
fn outbound(service: &str) -> Value {
    json!({"port": 20_000, "tags": {"kuma.io/service": service}})
}
fn dataplane(name: &str, address: &str, service: &str, outbounds: Value) -> Op {
    let spec = json!({
        "networking": {
            "address": address,
            "inbound": [inbound(service, 8080)],
            "outbound": outbounds,
        },
    });
    labelled(Kind::Dataplane, MESH, name, &[("app", name)], spec)
}
fn mesh(passthrough: bool, mode: &str) -> Value {
    let backend = |name: &str| json!({"name": name, "type": "builtin", "mode": mode});
    json!({
        "mtls": {"enabledBackend": "ca-1", "backends": [backend("ca-1"), backend("ca-2")]},
        "meshServices": {"mode": "Everywhere"},
        "networking": {"outbound": {"passthrough": passthrough}},
    })
}
fn secret(mesh: &str, ca: &str, data: &str) -> Op {
    put(
        Kind::Secret,
        mesh,
        &format!("{mesh}.ca-builtin-cert-{ca}"),
        json!({ "data": data }),
    )
}
fn vips(a: &str, b: &str) -> Op {
    let entry = |service, address| {
        json!({
            "address": address,
            "outbounds": [{"Port": 80, "TagSet": {"kuma.io/service": service}}],
        })
    };
    let config = json!({"0:a": entry("a", a), "0:b": entry("b", b)}).to_string();
    put(
        Kind::Config,
        "",
        "kuma-default-dns-vips",
        json!({ "config": config }),
    )
}
fn service(name: &str, spec: Value, status: Value) -> Op {
    let Op::Put(put) = put(Kind::MeshService, MESH, name, spec) else {
        unreachable!()
    };
    Op::Put(Put {
        status: Some(Json::from_value(&status)),
        ..put
    })
}
fn of_c(port: u32, state: &str) -> Value {
    json!({"selector": {"dataplaneTags": {"kuma.io/service": "c"}}, "state": state,
        "ports": [{"port": port, "targetPort": 8080, "appProtocol": "http"}]})
}
fn timeout(top_level: Value, rest: (&str, Value)) -> Op {
    policy(Kind::MeshTimeout, "t", top_level, rest)
}
fn policy(kind: Kind, name: &str, top_level: Value, (list, item): (&str, Value)) -> Op {
    put(
        kind,
        MESH,
        name,
        json!({"targetRef": top_level, list: [item]}),
    )
}
fn to(target: Value) -> (&'static str, Value) {
    (
        "to",
        json!({"targetRef": target, "default": {"connectionTimeout": "7s"}}),
    )
}
fn incoming() -> (&'static str, Value) {
    ("rules", json!({"default": {"connectionTimeout": "8s"}}))
}
fn route(backend: &str) -> Op {
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": backend}]},
    });
    policy(
        Kind::MeshHTTPRoute,
        "r",
        json!({"kind": "MeshService", "name": "client-a"}),
        (
            "to",
            json!({"targetRef": {"kind": "MeshService", "name": "a"}, "rules": [rule]}),
        ),
    )
}

/// Two services by tags, one MeshService; a client of each, a transparent proxy that may reach one
/// of them, one with an admin, one elsewhere.
fn node() -> Node {
    let mut node = Node::new();
    let transparent = json!({
        "networking": {
            "address": "10.0.0.5",
            "inbound": [inbound("tp", 8080)],
            "transparentProxying": {
                "redirectPortInbound": 15006,
                "redirectPortOutbound": 15001,
                "reachableServices": ["a"],
            },
        },
    });
    node.apply(vec![
        put(Kind::Mesh, "", MESH, mesh(true, "STRICT")),
        secret(MESH, "ca-1", "1"),
        secret(MESH, "ca-2", "1"),
        put(Kind::Mesh, "", "other", json!({})),
        put(
            Kind::GlobalSecret,
            "",
            "envoy-admin-ca",
            json!({"data": "1"}),
        ),
        vips("240.0.0.1", "240.0.0.2"),
        dataplane("client-a", "10.0.0.1", "client-a", json!([outbound("a")])),
        dataplane("client-b", "10.0.0.2", "client-b", json!([outbound("b")])),
        dataplane(
            "client-ms",
            "10.0.0.3",
            "client-ms",
            json!([{
                "port": 20_000,
                "backendRef": {"kind": "MeshService", "name": "ms", "port": 80},
            }]),
        ),
        dataplane("admin", "10.0.0.4", "admin", json!([])),
        put(Kind::Dataplane, MESH, "tp", transparent),
        put(
            Kind::Dataplane,
            "other",
            "elsewhere",
            json!({
                "networking": {
                    "address": "10.0.0.9",
                    "inbound": [inbound("a", 8080)],
                    "outbound": [outbound("a")],
                },
            }),
        ),
        dataplane("server-a", "10.0.1.1", "a", json!([])),
        dataplane("server-b", "10.0.1.2", "b", json!([])),
        dataplane("server-c", "10.0.1.3", "c", json!([])),
        service(
            "ms",
            of_c(80, "Available"),
            json!({"vips": [{"ip": "241.0.0.1"}]}),
        ),
        put(
            Kind::MeshTrafficPermission,
            MESH,
            "all",
            json!({
                "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}],
            }),
        ),
    ]);
    for name in ["client-a", "client-b", "client-ms", "tp"] {
        node.connect(id(MESH, name), ProxyMetadata::from_json(&json!({})));
    }
    node.connect(
        id(MESH, "admin"),
        ProxyMetadata::from_json(&json!({"dataplane.admin.port": "9901"})),
    );
    node.connect(
        id("other", "elsewhere"),
        ProxyMetadata::from_json(&json!({})),
    );
    for (id, (_, snapshot)) in &node.proxies {
        assert!(matches!(snapshot, Some(Ok(_))), "{id}: {snapshot:?}");
    }
    node
}

const ALL: &[&str] = &["admin", "client-a", "client-b", "client-ms", "tp"];
const NOBODY: &[&str] = &[];

#[test]
fn single_changes() {
    let mesh_ref = || json!({"kind": "Mesh"});
    let named = |name: &str| json!({"kind": "MeshService", "name": name});
    let shadow = |kind, spec| labelled(kind, MESH, "shadow", &[("kuma.io/effect", "shadow")], spec);
    let unhealthy = |spec: &str, state: &str| {
        let mut i = inbound(spec, 8080);
        i["state"] = state.into();
        json!({"networking": {"address": "10.0.1.1", "inbound": [i]}})
    };
    let cases: Vec<(&str, Op, &[&str])> = vec![
        (
            "an instance of a service is added",
            dataplane("server-a2", "10.0.1.7", "a", json!([])),
            &["client-a", "tp"],
        ),
        (
            "an instance is removed",
            delete(Kind::Dataplane, MESH, "server-b"),
            &["client-b"],
        ),
        (
            "an instance behind a MeshService is added",
            dataplane("server-c2", "10.0.1.7", "c", json!([])),
            &["client-ms"],
        ),
        (
            "an instance that nobody reaches is added",
            dataplane("server-d", "10.0.1.7", "d", json!([])),
            NOBODY,
        ),
        (
            "an instance of the same service in another mesh",
            put(
                Kind::Dataplane,
                "other",
                "x",
                json!({"networking": {"address": "10.0.1.7", "inbound": [inbound("a", 80)]}}),
            ),
            &["elsewhere"],
        ),
        (
            "an instance is not ready",
            labelled(
                Kind::Dataplane,
                MESH,
                "server-a",
                &[("app", "server-a")],
                unhealthy("a", "NotReady"),
            ),
            &["client-a", "tp"],
        ),
        (
            "an instance is written as it is",
            dataplane("server-a", "10.0.1.1", "a", json!([])),
            NOBODY,
        ),
        (
            "an instance reaches something else",
            dataplane("server-a", "10.0.1.1", "a", json!([outbound("b")])),
            NOBODY,
        ),
        (
            "an instance moves",
            dataplane("server-a", "10.0.1.8", "a", json!([])),
            &["client-a", "tp"],
        ),
        (
            "an instance changes its service",
            dataplane("server-a", "10.0.1.1", "b", json!([])),
            &["client-a", "client-b", "tp"],
        ),
        (
            "own outbounds",
            dataplane("client-b", "10.0.0.2", "client-b", json!([outbound("a")])),
            &["client-b"],
        ),
        (
            "a policy on one service",
            timeout(named("client-a"), incoming()),
            &["client-a"],
        ),
        (
            "a policy on labels",
            timeout(
                json!({"kind": "Dataplane", "labels": {"app": "client-b"}}),
                incoming(),
            ),
            &["client-b"],
        ),
        (
            "a policy on a name",
            timeout(json!({"kind": "Dataplane", "name": "client-b"}), incoming()),
            &["client-b"],
        ),
        (
            "a policy on tags",
            timeout(
                json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "tp"}}),
                incoming(),
            ),
            &["tp"],
        ),
        (
            "a policy on nobody",
            timeout(named("nobody"), incoming()),
            NOBODY,
        ),
        ("a policy on all", timeout(mesh_ref(), incoming()), ALL),
        (
            "a policy about a service",
            timeout(mesh_ref(), to(named("a"))),
            &["client-a", "tp"],
        ),
        (
            "a policy about a MeshService",
            timeout(mesh_ref(), to(named("ms"))),
            &["client-ms"],
        ),
        (
            "a policy about a service that nobody reaches",
            timeout(mesh_ref(), to(named("d"))),
            NOBODY,
        ),
        (
            "a policy about a service on somebody who does not reach it",
            timeout(named("client-b"), to(named("a"))),
            NOBODY,
        ),
        (
            "a policy in another mesh",
            put(
                Kind::MeshTimeout,
                "other",
                "t",
                json!({"rules": [{"default": {"connectionTimeout": "8s"}}]}),
            ),
            &["elsewhere"],
        ),
        (
            "a shadow policy",
            shadow(
                Kind::MeshTimeout,
                json!({"rules": [{"default": {"connectionTimeout": "8s"}}]}),
            ),
            NOBODY,
        ),
        (
            "a legacy policy of nobody",
            put(
                Kind::HealthCheck,
                MESH,
                "h",
                json!({"sources": [{"match": {"kuma.io/service": "none"}}]}),
            ),
            NOBODY,
        ),
        (
            "a permission on one service",
            policy(
                Kind::MeshTrafficPermission,
                "p",
                named("client-b"),
                (
                    "from",
                    json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}),
                ),
            ),
            &["client-b"],
        ),
        (
            "a permission where there is no mTLS",
            put(
                Kind::MeshTrafficPermission,
                "other",
                "p",
                json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}),
            ),
            NOBODY,
        ),
        (
            "a policy is written as it is",
            put(
                Kind::MeshTrafficPermission,
                MESH,
                "all",
                json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]}),
            ),
            NOBODY,
        ),
        (
            "the first faults, of all",
            policy(
                Kind::MeshFaultInjection,
                "f",
                mesh_ref(),
                (
                    "rules",
                    json!({"default": {"http": [{"abort": {"httpStatus": 500, "percentage": 1}}]}}),
                ),
            ),
            ALL,
        ),
        (
            "a permission that cannot be read",
            put(Kind::MeshTrafficPermission, MESH, "bad", json!({"from": 1})),
            ALL,
        ),
        ("a route", route("b"), &["client-a"]),
        (
            "conditions of a policy",
            Op::Status {
                key: Key::new(Kind::MeshFaultInjection, MESH, "f"),
                status: Json::from_value(&json!({"conditions": []})),
            },
            NOBODY,
        ),
        (
            "counts of a MeshService",
            Op::Status {
                key: Key::new(Kind::MeshService, MESH, "ms"),
                status: Json::from_value(&json!({"dataplaneProxies": {"total": 3}})),
            },
            NOBODY,
        ),
        (
            "TLS of a MeshService where it is STRICT",
            Op::Status {
                key: Key::new(Kind::MeshService, MESH, "ms"),
                status: Json::from_value(&json!({"tls": {"status": "Ready"}})),
            },
            NOBODY,
        ),
        (
            "a virtual address that nobody reads",
            service(
                "ms",
                of_c(80, "Available"),
                json!({"vips": [{"ip": "241.0.0.7"}]}),
            ),
            NOBODY,
        ),
        (
            "the state of a MeshService",
            service(
                "ms",
                of_c(80, "Unavailable"),
                json!({"vips": [{"ip": "241.0.0.1"}]}),
            ),
            NOBODY,
        ),
        (
            "ports of a MeshService",
            service(
                "ms",
                of_c(81, "Available"),
                json!({"vips": [{"ip": "241.0.0.1"}]}),
            ),
            &["client-ms"],
        ),
        (
            "a MeshService goes",
            delete(Kind::MeshService, MESH, "ms"),
            &["client-ms"],
        ),
        (
            "another MeshService",
            service(
                "unknown",
                of_c(80, "Available"),
                json!({"vips": [{"ip": "241.0.0.2"}]}),
            ),
            NOBODY,
        ),
        ("the CA in use", secret(MESH, "ca-1", "2"), ALL),
        (
            "the CA in use, written as it is",
            secret(MESH, "ca-1", "1"),
            NOBODY,
        ),
        ("another CA", secret(MESH, "ca-2", "2"), NOBODY),
        (
            "another secret",
            put(Kind::Secret, MESH, "s", json!({"data": "1"})),
            NOBODY,
        ),
        (
            "the CA of admins",
            put(
                Kind::GlobalSecret,
                "",
                "envoy-admin-ca",
                json!({"data": "2"}),
            ),
            &["admin"],
        ),
        (
            "another global secret",
            put(Kind::GlobalSecret, "", "s", json!({"data": "2"})),
            NOBODY,
        ),
        ("the mesh", put(Kind::Mesh, "", MESH, json!({})), ALL),
        (
            "another mesh",
            put(Kind::Mesh, "", "third", json!({})),
            NOBODY,
        ),
        (
            "an address that one reads",
            vips("240.0.0.7", "240.0.0.2"),
            &["tp"],
        ),
        (
            "an address that nobody reads",
            vips("240.0.0.1", "240.0.0.7"),
            NOBODY,
        ),
        (
            "counts of services where it is STRICT",
            put(
                Kind::ServiceInsight,
                MESH,
                "all",
                json!({
                    "services": {"a": {"issuedBackends": {"ca-1": 1}, "dataplanes": {"online": 1}}},
                }),
            ),
            NOBODY,
        ),
        (
            "an insight",
            put(
                Kind::DataplaneInsight,
                MESH,
                "client-a",
                json!({"subscriptions": []}),
            ),
            NOBODY,
        ),
        (
            "a generator of host names",
            put(Kind::HostnameGenerator, "", "g", json!({})),
            NOBODY,
        ),
        (
            "an identity in a mesh that ignores them",
            identity(MESH, "i", &json!({"app": "client-a"}), "td", true),
            NOBODY,
        ),
        (
            "an identity of nobody",
            identity(MESH, "i", &json!({"app": "nobody"}), "td", true),
            NOBODY,
        ),
        (
            "a trust in a mesh that ignores it",
            trust(MESH, "td", 0),
            NOBODY,
        ),
        (
            "a gateway of nobody",
            put(
                Kind::MeshGateway,
                MESH,
                "g",
                json!({"selectors": [{"match": {"kuma.io/service": "edge"}}]}),
            ),
            NOBODY,
        ),
    ];
    for (what, op, want) in cases {
        let mut node = node();
        node.apply(vec![op]);
        let woken = node.settle();
        let names: Vec<&str> = woken.iter().map(|(id, _)| &*id.name).collect();
        let mut sorted = names.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, want, "{what}");
        assert_eq!(woken.iter().find(|(_, changed)| !changed), None, "{what}");
        assert_eq!(node.difference(), None, "{what}");
    }
}

#[test]
fn what_a_route_leads_to_is_reached() {
    let mut node = node();
    let woken = |node: &mut Node, op: Op| {
        node.apply(vec![op]);
        let mut names: Vec<String> = node
            .settle()
            .into_iter()
            .map(|(id, _)| id.name.to_string())
            .collect();
        names.sort_unstable();
        assert_eq!(node.difference(), None);
        names
    };
    assert_eq!(woken(&mut node, route("b")), ["client-a"]);
    assert_eq!(
        woken(
            &mut node,
            dataplane("server-b2", "10.0.1.7", "b", json!([]))
        ),
        ["client-a", "client-b"]
    );
    // Where a policy on a route applies is the route's to say.
    let on_route = || {
        timeout(
            json!({"kind": "MeshHTTPRoute", "name": "r"}),
            to(json!({"kind": "Mesh"})),
        )
    };
    assert_eq!(woken(&mut node, on_route()), ["client-a"]);
    let elsewhere = put(
        Kind::MeshHTTPRoute,
        MESH,
        "r",
        json!({"targetRef": {"kind": "MeshService", "name": "client-b"}, "to": []}),
    );
    assert_eq!(woken(&mut node, elsewhere), ["client-a", "client-b"]);
    assert_eq!(
        woken(
            &mut node,
            dataplane("server-b2", "10.0.1.8", "b", json!([]))
        ),
        ["client-b"]
    );
}

#[test]
fn a_route_replaces_the_traffic_routes_of_clients_of_other_services() {
    let mut node = node();
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {}});
    let to = json!({"targetRef": {"kind": "MeshService", "name": "a"}, "rules": [rule]});
    let for_all = policy(
        Kind::MeshHTTPRoute,
        "r",
        json!({"kind": "Mesh"}),
        ("to", to),
    );
    for op in [
        crate::legacy::route_all(),
        for_all,
        delete(Kind::MeshHTTPRoute, MESH, "r"),
    ] {
        node.apply(vec![op]);
        node.settle();
        assert_eq!(node.difference(), None);
    }
}

#[test]
fn identities_matter_in_exclusive_meshes() {
    let mut node = node();
    let mut exclusive = mesh(true, "STRICT");
    exclusive["meshServices"]["mode"] = "Exclusive".into();
    node.apply(vec![put(Kind::Mesh, "", MESH, exclusive)]);
    node.settle();
    let mut woken = |op: Op| {
        node.apply(vec![op]);
        let woken = node.settle();
        assert_eq!(node.difference(), None);
        assert!(woken.iter().all(|(_, changed)| *changed), "{woken:?}");
        woken
            .into_iter()
            .map(|(id, _)| id.name.to_string())
            .collect::<Vec<_>>()
    };
    let of_client = |ready| identity(MESH, "i", &json!({"app": "client-a"}), "td", ready);
    woken(put(Kind::Secret, MESH, "i-root-ca", json!({"data": "1"})));
    // Everybody accepts its certificates before one is issued.
    assert!(woken(of_client(false)).is_empty());
    assert_eq!(woken(trust(MESH, "td", 0)).len(), ALL.len());
    assert_eq!(woken(of_client(true)), ["client-a"]);
    assert_eq!(woken(delete(Kind::MeshIdentity, MESH, "i")), ["client-a"]);
}

#[test]
fn counts_matter_where_tls_is_optional() {
    let mut node = node();
    node.apply(vec![put(Kind::Mesh, "", MESH, mesh(true, "PERMISSIVE"))]);
    node.settle();
    let woken = |node: &mut Node, op: Op| {
        node.apply(vec![op]);
        let mut names: Vec<String> = node
            .settle()
            .into_iter()
            .map(|(id, changed)| format!("{} {changed}", id.name))
            .collect();
        names.sort_unstable();
        names
    };
    let insight =
        json!({"services": {"b": {"issuedBackends": {"ca-1": 1}, "dataplanes": {"online": 1}}}});
    assert_eq!(
        woken(&mut node, put(Kind::ServiceInsight, MESH, "all", insight)),
        ["client-b true"]
    );
    let status = Json::from_value(&json!({"tls": {"status": "Ready"}}));
    assert_eq!(
        woken(
            &mut node,
            Op::Status {
                key: Key::new(Kind::MeshService, MESH, "ms"),
                status
            }
        ),
        ["client-ms true"]
    );
}

#[test]
fn names_that_resolve_anew() {
    let mut node = node();
    node.apply(vec![dataplane(
        "server-a",
        "server.example",
        "a",
        json!([]),
    )]);
    node.settle();
    let mut names: Vec<_> = node
        .resolve("server.example", Some("10.0.3.3"))
        .into_iter()
        .map(|(id, changed)| format!("{} {changed}", id.name))
        .collect();
    names.sort_unstable();
    assert_eq!(names, ["client-a true", "tp true"]);
    assert_eq!(node.resolve("unknown.example", Some("10.0.3.3")), []);
}

#[test]
fn who_left_is_not_woken() {
    let mut node = node();
    node.disconnect(&id(MESH, "client-a"));
    node.apply(vec![dataplane("server-a", "10.0.1.9", "a", json!([]))]);
    let woken: Vec<_> = node
        .settle()
        .into_iter()
        .map(|(id, _)| id.name.to_string())
        .collect();
    assert_eq!(woken, ["tp"]);
    for id in node.proxies.keys().cloned().collect::<Vec<_>>() {
        node.disconnect(&id);
    }
    assert!(node.planner.is_empty());
    assert_eq!(node.planner.facts(), 0);
}

#[test]
fn selectors_labels_and_age() {
    let mut node = node();
    let woken = |node: &mut Node, ops: Vec<Op>| {
        node.apply(ops);
        let mut names: Vec<String> = node
            .settle()
            .into_iter()
            .map(|(id, changed)| format!("{} {changed}", id.name))
            .collect();
        names.sort_unstable();
        assert_eq!(node.difference(), None);
        names
    };
    // Instances by a tag that is not the service's.
    let by_version = json!({
        "selector": {"dataplaneTags": {"version": "v1"}},
        "ports": [{"port": 80, "targetPort": 8080, "appProtocol": "http"}],
    });
    assert_eq!(
        woken(&mut node, vec![service("ms", by_version, json!({}))]),
        ["client-ms true"]
    );
    let mut v1 = inbound("d", 8080);
    v1["tags"]["version"] = "v1".into();
    let instance = put(
        Kind::Dataplane,
        MESH,
        "server-d",
        json!({"networking": {"address": "10.0.1.7", "inbound": [v1]}}),
    );
    assert_eq!(woken(&mut node, vec![instance]), ["client-ms true"]);
    // The first display name is the strongest.
    let timeout = |name: &str, seconds: &str, shown: &str| {
        let spec = json!({
            "targetRef": {"kind": "Mesh"},
            "to": [{
                "targetRef": {"kind": "MeshService", "name": "a"},
                "default": {"connectionTimeout": seconds},
            }],
        });
        labelled(
            Kind::MeshTimeout,
            MESH,
            name,
            &[("kuma.io/display-name", shown)],
            spec,
        )
    };
    assert_eq!(
        woken(
            &mut node,
            vec![timeout("one", "7s", "b"), timeout("two", "9s", "c")]
        ),
        ["client-a true", "tp true"]
    );
    assert_eq!(
        woken(&mut node, vec![timeout("two", "9s", "a")]),
        ["client-a true", "tp true"]
    );
    // Of those with the same labels the oldest counts.
    let same = |name: &str, port: u32| {
        let spec = json!({
            "selector": {"dataplaneTags": {"kuma.io/service": "c"}},
            "ports": [{"port": 80, "targetPort": port, "appProtocol": "http"}],
        });
        labelled(Kind::MeshService, MESH, name, &[("group", "g")], spec)
    };
    woken(&mut node, vec![same("x", 8080)]);
    woken(&mut node, vec![same("y", 8081)]);
    let by_labels = json!([{
        "port": 20_000,
        "backendRef": {"kind": "MeshService", "labels": {"group": "g"}, "port": 80},
    }]);
    assert_eq!(
        woken(
            &mut node,
            vec![dataplane("client-ms", "10.0.0.3", "client-ms", by_labels)]
        ),
        ["client-ms true"]
    );
    // The same again, in one entry: now it is the younger one.
    let again = vec![delete(Kind::MeshService, MESH, "x"), same("x", 8080)];
    node.apply(vec![put(Kind::Zone, "", "z", json!({}))]);
    node.apply(vec![put(Kind::Zone, "", "z", json!({}))]);
    assert_eq!(woken(&mut node, again), ["client-ms true"]);
}
