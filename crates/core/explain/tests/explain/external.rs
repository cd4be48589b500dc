//! ExternalServices that a sidecar calls itself.

use crate::{mesh, policy, sidecar, with};
use ikada_api_types::explain::{CallPath, Verdict};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Question, Scope};
use ikada_policy::external::{leaked_calls, newly_verified};
use ikada_world::World;
use serde_json::{Value, json};

fn external(protocol: &str) -> Value {
    json!({
        "type": "ExternalService",
        "name": "backend",
        "tags": {"kuma.io/service": "backend", "kuma.io/protocol": protocol},
        "networking": {"address": "pay.test:443", "tls": {"enabled": true}},
    })
}

/// `web` lists its outbound to the ExternalService `backend`, and `cron` is a transparent proxy.
fn shop(protocol: &str) -> World {
    let mut cron = sidecar("cron-1", "cron", 2);
    cron["networking"]["outbound"] = json!([]);
    cron["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});

    let all = [
        mesh(true),
        sidecar("web-1", "web", 1),
        cron,
        external(protocol),
    ];
    settle(with(&World::empty(), all), &ServiceOptions::default())
}

fn legacy(kind: &str, source: &str, destination: &str) -> Value {
    let service = |name| json!([{"match": {"kuma.io/service": name}}]);
    let mut policy = json!({
        "type": kind,
        "name": "legacy",
        "sources": service(source),
        "destinations": service(destination),
    });
    if kind == "TrafficRoute" {
        policy["conf"] = json!({"destination": {"kuma.io/service": "*"}});
    }
    policy
}

fn route(kind: &str) -> Value {
    let backend = json!({"kind": "MeshService", "name": "backend"});
    let mut rule = json!({"default": {"backendRefs": [backend]}});
    if kind == "MeshHTTPRoute" {
        rule["matches"] = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    }
    policy(
        kind,
        "newer",
        json!({"to": [{"targetRef": backend, "rules": [rule]}]}),
    )
}

fn newer_permission(target: Value, client: &str, action: &str) -> Value {
    let client = json!({"kind": "MeshService", "name": client});
    let from = json!([{"targetRef": client, "default": {"action": action}}]);
    policy(
        "MeshTrafficPermission",
        "newer",
        json!({"targetRef": target, "from": from}),
    )
}

fn only_for(client: &str) -> [Value; 2] {
    let target = json!({"kind": "MeshService", "name": "backend"});
    [
        legacy("TrafficPermission", client, "backend"),
        newer_permission(target, client, "Allow"),
    ]
}

fn call(world: &World, client: &str) -> CallPath {
    let question = Question {
        mesh: "default".into(),
        client: client.into(),
        service: "backend".into(),
        ..Question::default()
    };
    let mut why = Explainer::default().why(world, &question).unwrap();
    why.calls.remove(0)
}

#[test]
fn no_route_of_either_generation_lifts_a_permission_of_either() {
    let older = legacy("TrafficRoute", "*", "*");
    for (protocol, kind) in [("http", "MeshHTTPRoute"), ("tcp", "MeshTCPRoute")] {
        for routes in [
            vec![],
            vec![older.clone()],
            vec![route(kind)],
            vec![older.clone(), route(kind)],
        ] {
            let open = with(&shop(protocol), [legacy("TrafficPermission", "*", "*")]);
            let routed = with(&open, routes.iter().cloned().chain([mesh(true)]));

            for (allowed, other) in [("web", "cron"), ("cron", "web")] {
                for permission in only_for(allowed) {
                    let case = format!("{routes:?} {permission}");
                    let world = with(&routed, [permission]);

                    let denied = call(&world, other);
                    assert_eq!(call(&world, allowed).verdict, Verdict::Allowed, "{case}");
                    assert_eq!(denied.verdict, Verdict::Unreachable, "{case}");
                    assert!(denied.reason.contains("TrafficPermission"), "{denied:?}");
                }
            }
        }
    }
}

#[test]
fn a_denial_for_the_whole_mesh_is_not_about_external_services() {
    let denial = newer_permission(json!({"kind": "Mesh"}), "web", "Deny");
    let world = with(&shop("http"), [denial]);

    assert_eq!(call(&world, "web").verdict, Verdict::Allowed);
}

#[test]
fn diff_lists_the_calls_that_a_permission_ends() {
    let scope = Scope {
        includes: &|_| true,
        shows_content: &|_| false,
    };
    let before = shop("http");

    for (allowed, other) in [("web", "cron"), ("cron", "web")] {
        for permission in only_for(allowed) {
            let after = with(&before, [permission.clone()]);
            let impact = Explainer::default().impact(&before, &after, &scope);

            let calls = impact.unreachable.unwrap().calls;
            let clients = Vec::from_iter(calls.iter().map(|call| &call.client));
            assert_eq!(clients, [other], "{permission}");
        }
    }
}

#[test]
fn a_proxy_without_system_cas_does_not_call_the_server() {
    let version = json!({"kumaDp": {"version": "2.14.3", "gitTag": "ikada-dp-0.7.0"}});
    let insight = json!({
        "type": "DataplaneInsight",
        "name": "web-1",
        "metadata": {"systemCaPath": "", "version": version},
    });
    let call = call(&with(&shop("http"), [insight]), "web");

    assert_eq!(call.verdict, Verdict::Unreachable);
    assert!(call.reason.contains("no CA bundle"), "{call:?}");
}

#[test]
fn an_upgrade_finds_the_servers_that_were_not_verified() {
    let mut marked = external("http");
    marked["labels"] = json!({"ikada.io/tls-verification": "skip"});

    assert_eq!(newly_verified(&shop("http")).len(), 1);
    assert!(newly_verified(&with(&shop("http"), [marked])).is_empty());
}

#[test]
fn an_upgrade_finds_only_the_calls_that_leaked() {
    let leaked = |world: &World| {
        let all = leaked_calls(world).into_iter();
        Vec::from_iter(all.flat_map(|call| call.clients))
    };
    let open = shop("http");
    let unchecked = with(&open, [legacy("TrafficPermission", "web", "backend")]);
    let checked = with(&unchecked, [legacy("TrafficRoute", "*", "*")]);
    let lifted = with(&checked, [route("MeshHTTPRoute")]);

    assert!(leaked(&open).is_empty());
    assert_eq!(leaked(&unchecked), ["cron"]);
    assert!(leaked(&checked).is_empty());
    assert_eq!(leaked(&lifted), ["cron"]);
}
