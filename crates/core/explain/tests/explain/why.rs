use crate::{mesh, permission, policy, shop, sidecar, synced, two_zones, with};
use ikada_api_types::explain::{CallPath, Verdict};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Question, Request, Visibility};
use ikada_model::{Json, Key, Kind};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

fn question(client: &str, service: &str) -> Question {
    Question {
        mesh: "default".into(),
        client: client.into(),
        service: service.into(),
        ..Question::default()
    }
}

fn call(world: &World, question: &Question) -> CallPath {
    Explainer::default()
        .why(world, question)
        .unwrap()
        .calls
        .remove(0)
}

fn decision(world: &World, client: &str) -> (Verdict, Option<String>) {
    let call = call(world, &question(client, "backend"));
    (
        call.verdict,
        call.permissions[0].policy.clone().map(|policy| policy.name),
    )
}

#[test]
fn the_deciding_permission_is_named_in_both_forms() {
    assert_eq!(decision(&shop(false), "web"), (Verdict::Allowed, None));
    assert_eq!(decision(&shop(true), "web"), (Verdict::Denied, None));
    let from = with(
        &shop(true),
        [
            permission("z-all", &[("", "Allow")]),
            permission("a-cron", &[("cron", "Deny")]),
        ],
    );
    assert_eq!(
        decision(&from, "web-1"),
        (Verdict::Allowed, Some("z-all".into()))
    );
    assert_eq!(
        decision(&from, "cron"),
        (Verdict::Denied, Some("a-cron".into()))
    );
    let rules = |name, list: &str, kind, id| {
        policy(
            "MeshTrafficPermission",
            name,
            json!({"rules": [{"default": {list: [{"spiffeID": {"type": kind, "value": id}}]}}]}),
        )
    };
    let rules = with(
        &shop(true),
        [
            rules("all", "allow", "Prefix", "spiffe://default"),
            rules("cron", "deny", "Exact", "spiffe://default/cron"),
        ],
    );
    assert_eq!(
        decision(&rules, "web"),
        (Verdict::Allowed, Some("all".into()))
    );
    assert_eq!(
        decision(&rules, "cron"),
        (Verdict::Denied, Some("cron".into()))
    );
}

#[test]
fn a_denied_method_is_also_denied_in_small_letters() {
    let everyone = json!({"type": "Prefix", "value": "spiffe://default"});
    let conf = json!({
        "allow": [{"spiffeID": everyone}],
        "deny": [{"spiffeID": everyone, "method": "POST"}],
    });
    let spec = json!({"rules": [{"default": conf}]});
    let mut adopted = mesh(true);
    adopted["labels"] = json!({"ikada.io/defaults": "0.5.0"});
    let world = with(
        &shop(true),
        [adopted, policy("MeshTrafficPermission", "reads", spec)],
    );

    for (method, verdict) in [
        ("POST", Verdict::Denied),
        ("post", Verdict::Denied),
        ("POSt", Verdict::Denied),
        ("GET", Verdict::Allowed),
        ("LIST", Verdict::Allowed),
    ] {
        let mut asked = question("web", "backend");
        asked.request.method = method.to_owned();

        assert_eq!(call(&world, &asked).verdict, verdict, "{method}");
    }
}

#[test]
fn a_path_is_judged_in_every_spelling() {
    let item = |kind, value| {
        json!({
            "spiffeID": {"type": "Prefix", "value": "spiffe://default"},
            "path": {"type": kind, "value": value},
        })
    };
    let allow = [
        item("PathPrefix", "/shop/"),
        item("Exact", "/me/{id}/a+b"),
        item("Exact", "/why%3F"),
    ];
    let mut deny = [
        item("PathPrefix", "/shop/{*}/cost:eur"),
        item("Exact", "/shop/%7Ebo%c3%9f%2Fpay"),
        item("Exact", "/shop/report"),
    ];
    deny[2]["methods"] = json!(["PUT", "GET"]);
    // The verdicts where slashes are normalized, and where they are rejected.
    let yes = [true, true];
    let no = [false, false];
    let if_merged = [true, false];
    let requests = [
        ("GET /shop?next=//a%2F", yes),
        ("GET /x/../%73hop/1/cost", yes),
        ("GET /shop/1/2/cost:eur", yes),
        ("PUT /me/1/a%2bb", yes),
        ("POST /shop/report", yes),
        ("GET /why%3f", yes),
        ("GET //shop/a", if_merged),
        ("GET /why?", no),
        ("GET /shopping", no),
        ("GET /shop;x/a", no),
        ("GET /me/;x/a+b", no),
        ("GET /shop/%2e%2e/x", no),
        ("GET /shop/..%3b/x", no),
        ("GET /shop/1;a/cost%3Aeur;b/c", no),
        ("GET /shop/~boß/pay/", no),
        ("HEAD /shop/report?x", no),
        ("PUT /shop/;x/report", no),
    ];
    for (i, slashes) in ["Normalize", "Reject"].into_iter().enumerate() {
        let conf = json!({"allow": allow, "deny": deny, "ambiguousSlashes": slashes});
        let world = with(
            &shop(true),
            [policy(
                "MeshTrafficPermission",
                "paths",
                json!({"rules": [{"default": conf}]}),
            )],
        );
        for (line, is_allowed) in requests {
            let (method, path) = line.split_once(' ').unwrap();
            let request = Request {
                method: method.into(),
                path: path.into(),
                ..Request::default()
            };
            let verdict = call(
                &world,
                &Question {
                    request,
                    ..question("web", "backend")
                },
            )
            .verdict;
            assert_eq!(
                verdict,
                if is_allowed[i] {
                    Verdict::Allowed
                } else {
                    Verdict::Denied
                },
                "{slashes}: {line}"
            );
        }
        let request = Request {
            path: "/shop/~bo%C3%9F%2fpay".into(),
            ..Request::default()
        };
        let escaped = call(
            &world,
            &Question {
                request,
                ..question("web", "backend")
            },
        );
        assert_eq!(
            (escaped.verdict, escaped.permissions[0].end.status),
            [
                (Verdict::Unreachable, Some(307)),
                (Verdict::Denied, Some(403))
            ][i]
        );
    }
}

#[test]
fn instances_that_decide_differently_are_listed() {
    let mut one = permission("one", &[("web", "Allow")]);
    one["spec"]["targetRef"] = json!({"kind": "Dataplane", "name": "backend-2"});
    let call = call(&with(&shop(true), [one]), &question("web", "backend"));
    let decisions: Vec<_> = call
        .permissions
        .iter()
        .map(|d| (d.verdict, d.proxies.concat()))
        .collect();
    assert_eq!(
        (call.verdict, decisions),
        (
            Verdict::Depends,
            vec![
                (Verdict::Denied, "backend-1".into()),
                (Verdict::Allowed, "backend-2".into())
            ]
        )
    );
}

#[test]
fn the_request_selects_the_route_and_its_endpoints() {
    let to = |conf| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    let canary =
        json!({"kind": "MeshServiceSubset", "name": "backend", "tags": {"instance": "backend-2"}});
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/new"}, "method": "POST"}],
        "default": {"backendRefs": [canary]},
    });
    let route =
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "backend"}, "rules": [rule]}]});
    let world = with(
        &shop(false),
        [
            policy("MeshHTTPRoute", "canary", route),
            policy(
                "MeshTimeout",
                "fast",
                to(json!({"http": {"requestTimeout": "3s"}})),
            ),
            policy("MeshRetry", "twice", to(json!({"http": {"numRetries": 2}}))),
        ],
    );
    let ask = |method: &str, path: &str| {
        let request = Request {
            method: method.into(),
            path: path.into(),
            headers: Vec::new(),
        };
        call(
            &world,
            &Question {
                request,
                ..question("web", "backend")
            },
        )
    };
    let proxies = |call: &CallPath| {
        call.backends[0]
            .endpoints
            .iter()
            .map(|e| e.proxy.clone().unwrap().name)
            .collect::<Vec<_>>()
    };
    let routed = ask("POST", "/new/thing?x=1");
    let route = routed.route.clone().unwrap();
    assert_eq!(
        (
            route.policy.unwrap().name.as_str(),
            route.timeout.as_deref(),
            route.retries
        ),
        ("canary", Some("3s"), 2)
    );
    assert_eq!(
        [route.timeout_policy, route.retry_policy].map(|policy| policy.unwrap().name),
        ["fast", "twice"]
    );
    assert_eq!(proxies(&routed), ["backend-2"]);
    assert!(
        ["fast", "twice"]
            .iter()
            .all(|name| routed.policies.iter().any(|policy| policy.name == *name)),
        "{:?}",
        routed.policies
    );
    for other in [ask("GET", "/new"), ask("POST", "/newer")] {
        assert_eq!(
            (proxies(&other).len(), other.route.unwrap().policy),
            (2, None)
        );
    }
}

#[test]
fn a_transparent_proxy_reaches_mesh_services() {
    let mut web = sidecar("web-1", "web", 1);
    web["networking"]["outbound"] = json!([]);
    web["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let mesh = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}});
    let world = settle(with(&shop(false), [web, mesh]), &ServiceOptions::default());
    let found = call(
        &world,
        &Question {
            port: Some(8080),
            ..question("web", "backend")
        },
    );
    assert!(
        found.destination.starts_with("MeshService backend:8080"),
        "{}",
        found.destination
    );
    assert_eq!(
        (found.verdict, found.backends[0].total_endpoints),
        (Verdict::Allowed, 2)
    );
}

#[test]
fn what_is_missing_is_named() {
    let world = shop(true);
    let error = |client, service| {
        Explainer::default()
            .why(&world, &question(client, service))
            .unwrap_err()
            .to_string()
    };
    assert_eq!(
        error("wbe", "backend"),
        r#"mesh "default" has no Dataplane, service or workload named "wbe""#
    );
    assert_eq!(
        error("web", "bakcend"),
        r#"mesh "default" has no service named "bakcend""#
    );
    let unlisted = call(&world, &question("web", "cron"));
    assert_eq!(
        (unlisted.verdict, unlisted.permissions[0].verdict),
        (Verdict::Unreachable, Verdict::Denied)
    );
    assert!(unlisted.reason.contains("networking.outbound"));
}

#[test]
fn a_global_follows_a_call_into_another_zone() {
    let ask = |world: &World| {
        Explainer {
            is_global: true,
            ..Explainer::default()
        }
        .why(world, &question("web", "backend"))
        .unwrap()
    };
    let denied = ask(&two_zones());
    assert_eq!(
        (denied.zone.as_str(), denied.calls[0].verdict),
        ("east", Verdict::Denied)
    );
    assert_eq!(
        denied.calls[0].backends[0].endpoints[0].address,
        "192.0.2.1:10001"
    );
    assert_eq!(
        ask(&with(
            &two_zones(),
            [permission("backend", &[("web", "Allow")])]
        ))
        .calls[0]
            .verdict,
        Verdict::Allowed
    );
}

/// The global of `web` in zone east, and of `backend` and `db` in zone west, in a mesh with
/// MeshServices. `web` may call only `backend`.
fn zones_with_services() -> World {
    let mut mesh = mesh(true);
    mesh["meshServices"] = json!({"mode": "Exclusive"});
    let mut web = sidecar("web-1", "web", 1);
    web["networking"]["outbound"] = json!([]);
    web["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let ports = json!([{"port": 8080, "targetPort": 8080, "appProtocol": "http"}]);
    let service = |name: &str| {
        let identities = json!([
            {"type": "ServiceTag", "value": name},
            {"type": "SpiffeID", "value": "spiffe://shop/all"},
        ]);
        let spec = json!({
            "selector": {"dataplaneTags": {"kuma.io/service": name}},
            "ports": ports,
            "state": "Available",
            "identities": identities,
        });
        policy("MeshService", name, spec)
    };
    let networking = json!({
        "address": "10.0.1.1",
        "port": 10001,
        "advertisedAddress": "192.0.2.1",
        "advertisedPort": 10001,
    });
    let ingress =
        json!({"type": "ZoneIngress", "name": "in", "zone": "west", "networking": networking});
    let west = [
        sidecar("backend-1", "backend", 3),
        sidecar("db-1", "db", 4),
        service("backend"),
        service("db"),
        ingress,
    ];
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}});
    let anywhere = policy(
        "MeshMultiZoneService",
        "anywhere",
        json!({"selector": selector, "ports": [{"port": 8080, "appProtocol": "http"}]}),
    );
    let others = [
        mesh,
        synced(web, "east"),
        anywhere,
        permission("backend", &[("web", "Allow")]),
    ];
    with(
        &World::empty(),
        others
            .into_iter()
            .chain(west.map(|resource| synced(resource, "west"))),
    )
}

fn call_on_global(world: &World, service: &str) -> CallPath {
    let settle = Arc::new(|world: World, zone: &str| {
        settle(
            world,
            &ServiceOptions {
                zone: zone.to_owned(),
                ..ServiceOptions::default()
            },
        )
    });
    Explainer {
        is_global: true,
        settle,
        ..Explainer::default()
    }
    .why(world, &question("web", service))
    .unwrap()
    .calls
    .remove(0)
}

#[test]
fn a_global_asks_the_instances_that_the_other_zones_ingress_leads_to() {
    let world = zones_with_services();
    let decision = |world: &World, service: &str| {
        let call = call_on_global(world, service);
        (
            call.verdict,
            call.permissions
                .iter()
                .flat_map(|decision| decision.proxies.clone())
                .collect::<String>(),
        )
    };
    assert_eq!(
        decision(&world, "backend"),
        (Verdict::Allowed, "backend-1".to_owned())
    );
    assert_eq!(
        decision(&world, "anywhere"),
        (Verdict::Allowed, "backend-1".to_owned())
    );
    let named =
        |name: &str| json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
    let mut db = named("db");
    db["port"] = 8080.into();
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [db]},
    });
    let route = policy(
        "MeshHTTPRoute",
        "to-db",
        json!({"to": [{"targetRef": named("backend"), "rules": [rule]}]}),
    );
    assert_eq!(
        decision(&with(&world, [route]), "backend"),
        (Verdict::Denied, "db-1".to_owned())
    );
}

#[test]
fn a_global_applies_the_policies_that_the_zone_has() {
    let timeout = |name: &str, conf: Value| {
        policy(
            "MeshTimeout",
            name,
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": conf}}]}),
        )
    };
    let mut unsent = timeout("a-unsent", json!({"streamIdleTimeout": "9s"}));
    unsent["labels"] = json!({"kuma.io/kds-sync": "disabled"});
    let of_global = timeout(
        "same",
        json!({"requestTimeout": "1s", "streamIdleTimeout": "2s"}),
    );
    let world = with(
        &zones_with_services(),
        [
            unsent,
            of_global,
            synced(timeout("same", json!({"requestTimeout": "3s"})), "east"),
        ],
    );
    let route = call_on_global(&world, "backend").route.unwrap();
    assert_eq!(
        (route.timeout.as_deref(), route.idle_timeout.as_deref()),
        (Some("3s"), Some("2s"))
    );
}

#[test]
fn a_global_gives_clients_the_names_of_a_mesh_identity() {
    let provider = json!({
        "type": "Bundled",
        "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}},
    });
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "shop", "path": "/all"},
        "provider": provider,
    });
    let world = with(&zones_with_services(), [policy("MeshIdentity", "id", spec)]);
    assert_eq!(call_on_global(&world, "backend").verdict, Verdict::Denied);
    let allow = json!({
        "rules": [{
            "default": {"allow": [{"spiffeID": {"type": "Exact", "value": "spiffe://shop/all"}}]},
        }],
    });
    assert_eq!(
        call_on_global(
            &with(&world, [policy("MeshTrafficPermission", "by-id", allow)]),
            "backend"
        )
        .verdict,
        Verdict::Allowed
    );
}

#[test]
fn a_global_names_a_zones_policy_as_it_stores_it() {
    let world = with(
        &two_zones(),
        [synced(permission("backend", &[("web", "Deny")]), "west")],
    );
    let why = Explainer {
        is_global: true,
        ..Explainer::default()
    }
    .why(&world, &question("web", "backend"))
    .unwrap();
    assert_eq!(
        why.calls[0].permissions[0].policy.as_ref().unwrap().name,
        "backend-of-west"
    );
}

#[test]
fn a_gateway_is_followed_to_the_services_of_its_routes() {
    let tags = json!({"kuma.io/service": "edge"});
    let proxy = json!({
        "type": "Dataplane",
        "name": "edge-1",
        "networking": {"address": "10.0.0.9", "gateway": {"type": "BUILTIN", "tags": tags}},
    });
    let gateway = json!({
        "type": "MeshGateway",
        "name": "edge",
        "selectors": [{"match": tags}],
        "conf": {"listeners": [{"port": 80, "protocol": "HTTP"}]},
    });
    let backends = json!({"backendRefs": [{"kind": "MeshService", "name": "backend"}]});
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/api"}}],
        "default": backends,
    });
    let to = json!([{
        "targetRef": {"kind": "Mesh"},
        "hostnames": ["a.test", "b.test"],
        "rules": [rule],
    }]);
    let route = policy(
        "MeshHTTPRoute",
        "api",
        json!({"targetRef": {"kind": "MeshGateway", "name": "edge"}, "to": to}),
    );
    let world = with(
        &shop(true),
        [
            proxy,
            gateway,
            route,
            permission("edge", &[("edge", "Allow")]),
        ],
    );
    let calls = Explainer::default()
        .why(
            &world,
            &Question {
                any_path: true,
                ..question("edge", "backend")
            },
        )
        .unwrap()
        .calls;
    let found: Vec<_> = calls
        .iter()
        .map(|call| {
            (
                call.request.as_deref().unwrap(),
                call.verdict,
                call.backends.len(),
            )
        })
        .collect();
    assert_eq!(
        found,
        [
            ("GET a.test/api", Verdict::Allowed, 1),
            ("GET b.test/api", Verdict::Allowed, 1)
        ]
    );
    assert_eq!(calls[0].route.clone().unwrap().policy.unwrap().name, "api");
    assert_eq!(
        call(&world, &question("edge", "backend")).permissions[0]
            .end
            .status,
        Some(404)
    );
    assert_eq!(
        call(
            &world,
            &Question {
                any_path: true,
                ..question("edge", "edge")
            }
        )
        .verdict,
        Verdict::Allowed
    );
    assert_eq!(
        call(&world, &question("edge", "cron")).reason,
        "No route of the gateway leads to the service."
    );
}

#[test]
fn many_calls_are_evaluated_across_zones() {
    let verdict = |world: &World| {
        let [client, server] = ["web-1-of-east", "backend-1-of-west"]
            .map(|name| world.find(Kind::Dataplane, "default", name).unwrap());
        Explainer {
            is_global: true,
            ..Explainer::default()
        }
        .permissions(world)
        .of_inbound(client, server, 0)
    };
    assert_eq!(verdict(&two_zones()), Verdict::Denied);
    assert_eq!(
        verdict(&with(
            &two_zones(),
            [permission("backend", &[("web", "Allow")])]
        )),
        Verdict::Allowed
    );
}

#[test]
fn a_client_that_no_permission_allows_gets_the_permissions_of_the_service() {
    let mut other = permission("other", &[("web", "Allow")]);
    other["spec"]["targetRef"]["labels"]["app"] = "cron".into();
    let world = with(
        &shop(true),
        [permission("backend", &[("cron", "Allow")]), other],
    );
    let candidates = |client: &str| -> Vec<String> {
        call(&world, &question(client, "backend"))
            .permissions
            .remove(0)
            .candidates
            .into_iter()
            .map(|policy| policy.name)
            .collect()
    };
    assert_eq!(candidates("web"), ["backend"]);
    assert!(candidates("cron").is_empty());
}

#[test]
fn what_cannot_be_known_is_unknown() {
    let patch = |name: &str, cluster: &str| {
        let change = json!({
            "cluster": {
                "operation": "Patch",
                "match": {"name": cluster},
                "value": "connectTimeout: 7s",
            },
        });
        policy(
            "MeshProxyPatch",
            name,
            json!({"default": {"appendModifications": [change]}}),
        )
    };
    assert_eq!(
        call(
            &with(&shop(false), [patch("elsewhere", "other")]),
            &question("web", "backend")
        )
        .verdict,
        Verdict::Allowed
    );
    let offline = json!({
        "subscriptions": [{
            "id": "1",
            "connectTime": "2026-01-01T00:00:00Z",
            "disconnectTime": "2026-01-02T00:00:00Z",
        }],
    });
    let offline = Op::Put(Put::new(
        Key::new(Kind::DataplaneInsight, "default", "backend-2"),
        Default::default(),
        Json::from_value(&offline),
    ));
    let world = shop(false);
    let (left, ..) = world.apply(
        EntryMeta {
            index: world.index() + 1,
            time: ikada_model::now(),
        },
        &Command {
            id: [9; 16],
            ops: vec![offline],
        },
    );
    let hurried = Explainer {
        time_limit: Duration::ZERO,
        ..Explainer::default()
    };
    for (explainer, world, cause) in [
        (
            Explainer::default(),
            with(&world, [patch("slow", "backend")]),
            "MeshProxyPatch slow changes the Cluster backend",
        ),
        (
            Explainer::default(),
            with(&world, [patch("slow", "localhost:8080")]),
            "MeshProxyPatch slow changes the Cluster localhost:8080",
        ),
        (
            Explainer::default(),
            left,
            "backend-2 may behave differently, because it is not connected",
        ),
        (hurried, world.clone(), "time ran out"),
    ] {
        let call = explainer
            .why(&world, &question("web", "backend"))
            .unwrap()
            .calls
            .remove(0);
        assert!(
            call.verdict == Verdict::Unknown && call.reason.contains(cause),
            "{cause}: {call:?}"
        );
    }
}

#[test]
fn the_answer_follows_what_the_node_knows_about_proxies_and_zones() {
    let with_insight = |world: &World, kind, name, sync: Value| {
        let spec = json!({
            "subscriptions": [{
                "controlPlaneInstanceId": "cp-1",
                "connectTime": "2026-01-01T00:00:00Z",
            }],
            "sync": sync,
        });
        let ops = vec![Op::Put(Put::new(
            Key::new(kind, "default", name),
            Default::default(),
            Json::from_value(&spec),
        ))];
        let index = world.index() + 1;
        world
            .apply(
                EntryMeta {
                    index,
                    time: ikada_model::now(),
                },
                &Command {
                    id: [100 + index as u8; 16],
                    ops,
                },
            )
            .0
    };
    let running = |id: &str| Visibility {
        zone: Some("default".into()),
        is_current: true,
        has_insights: true,
        instances: Some([id.to_owned()].into()),
    };
    let global = Visibility {
        zone: None,
        instances: None,
        ..running("")
    };
    let connected = with_insight(&shop(false), Kind::DataplaneInsight, "web-1", Value::Null);
    let zones = with_insight(
        &with(&two_zones(), [permission("backend", &[("web", "Allow")])]),
        Kind::ZoneInsight,
        "east",
        Value::Null,
    );
    let west = |sync| with_insight(&zones, Kind::ZoneInsight, "west", sync);
    let refused = |mesh| {
        json!({
            "refusedCountByPeer": 1,
            "refusedByPeer": [format!("{}: it is invalid", Key::new(Kind::MeshTLS, mesh, "tls"))],
        })
    };
    for (visibility, world, verdict, cause) in [
        (
            running("cp-1"),
            shop(false),
            Verdict::Allowed,
            "backend-1, backend-2, web-1 have never connected",
        ),
        (
            running("cp-1"),
            connected.clone(),
            Verdict::Unknown,
            "backend-1 may behave differently, because it has never connected",
        ),
        (
            running("cp-2"),
            connected.clone(),
            Verdict::Unknown,
            "its node has stopped",
        ),
        (
            Visibility {
                is_current: false,
                ..running("cp-1")
            },
            connected,
            Verdict::Unknown,
            "no quorum",
        ),
        (
            global.clone(),
            west(Value::Null),
            Verdict::Allowed,
            "have never connected",
        ),
        (
            global.clone(),
            west(json!({"heldByPeer": {"frozen": true}})),
            Verdict::Unknown,
            "its zone is frozen",
        ),
        (
            global.clone(),
            west(json!({"behindSince": "2026-01-01T00:00:00Z"})),
            Verdict::Unknown,
            "has not acknowledged",
        ),
        (
            global.clone(),
            west(refused("default")),
            Verdict::Unknown,
            "not synced",
        ),
        (
            global.clone(),
            west(refused("other")),
            Verdict::Allowed,
            "have never connected",
        ),
        (
            global,
            zones.clone(),
            Verdict::Unknown,
            "not connected to the global",
        ),
    ] {
        let explainer = Explainer {
            is_global: visibility.zone.is_none(),
            visibility: Some(visibility),
            ..Explainer::default()
        };
        let call = explainer
            .why(&world, &question("web", "backend"))
            .unwrap()
            .calls
            .remove(0);
        assert!(
            call.verdict == verdict && call.reason.contains(cause),
            "{cause}: {call:?}"
        );
    }
}

#[test]
fn a_fault_for_one_identity_spares_clients_without_a_certificate() {
    let matches = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://default/web"}}]);
    let rules = json!([{
        "matches": matches,
        "default": {"http": [{"abort": {"httpStatus": 418, "percentage": 100}}]},
    }]);
    let policies = [
        policy("MeshFaultInjection", "teapot", json!({"rules": rules})),
        permission("all", &[("", "Allow")]),
    ];
    let verdict = |mtls, client| decision(&with(&shop(mtls), policies.clone()), client).0;
    assert_eq!(
        [
            verdict(true, "web"),
            verdict(true, "cron"),
            verdict(false, "cron")
        ],
        [Verdict::Unreachable, Verdict::Allowed, Verdict::Allowed]
    );
}

#[test]
fn requests_that_envoy_treats_apart_are_not_taken_for_plain_ones() {
    let mut open = mesh(false);
    open["networking"] = json!({"webSockets": true});
    let upgrade = |protocol| vec![("Connection", "keep-alive, Upgrade"), ("Upgrade", protocol)];
    for (mesh, method, headers, verdict) in [
        (
            mesh(false),
            "GET",
            upgrade("websocket"),
            Verdict::Unreachable,
        ),
        (mesh(false), "GET", upgrade("h2c"), Verdict::Allowed),
        (open.clone(), "GET", upgrade("WebSocket"), Verdict::Allowed),
        (open, "GET", upgrade("spdy/3.1"), Verdict::Unreachable),
        (mesh(false), "CONNECT", vec![], Verdict::Unknown),
        (
            mesh(false),
            "GET",
            vec![("X-Envoy-Max-Retries", "9")],
            Verdict::Unknown,
        ),
    ] {
        let headers = headers
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let question = Question {
            request: Request {
                method: method.to_owned(),
                headers,
                ..Request::default()
            },
            ..question("web", "backend")
        };
        assert_eq!(
            call(&with(&shop(false), [mesh]), &question).verdict,
            verdict,
            "{question:?}"
        );
    }
}

#[test]
fn a_destination_by_tags_gets_mtls_under_a_mesh_identity() {
    let provider = json!({
        "type": "Bundled",
        "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}},
    });
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "shop", "path": "/all"},
        "provider": provider,
    });
    let allow = json!({
        "rules": [{
            "default": {"allow": [{"spiffeID": {"type": "Exact", "value": "spiffe://shop/all"}}]},
        }],
    });
    let mesh = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}});
    let world = with(
        &shop(false),
        [
            mesh,
            policy("MeshIdentity", "id", spec),
            policy("MeshTrafficPermission", "by-id", allow),
        ],
    );
    assert_eq!(
        decision(&settle(world, &ServiceOptions::default()), "web"),
        (Verdict::Allowed, Some("by-id".into()))
    );
}

#[test]
fn the_time_limit_interrupts_the_graph_of_reachable_services() {
    let mut web = sidecar("web-1", "web", 1);
    web["networking"]["outbound"] = json!([]);
    web["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let mut explainer = Explainer {
        time_limit: Duration::ZERO,
        ..Explainer::default()
    };
    Arc::make_mut(&mut explainer.settings).auto_reachable_services = true;
    let why = explainer
        .why(&with(&shop(true), [web]), &question("web", "backend"))
        .unwrap();
    assert_eq!(why.calls[0].verdict, Verdict::Unknown);
    assert!(why.calls[0].reason.contains("too many services"), "{why:?}");
}
