//! `diff` where one client and one service stand for each class.

use crate::{mesh, policy, synced, with};
use ikada_api_types::explain::Impact;
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Scope};
use ikada_traffic::Directory;
use ikada_world::World;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const SERVICES: usize = 12;
const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| true,
};

fn by_class() -> Explainer {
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
        settle,
        max_listed_pairs: 0,
        time_limit: Duration::from_secs(600),
        ..Explainer::default()
    }
}

/// The last service speaks TCP.
fn instance(n: usize) -> Value {
    let protocol = if n + 1 < SERVICES { "http" } else { "tcp" };
    let tags = json!({"kuma.io/service": format!("s{n}"), "kuma.io/protocol": protocol});
    json!({
        "type": "Dataplane",
        "name": format!("s{n}-0"),
        "networking": {
            "address": format!("10.0.0.{}", n + 1),
            "inbound": [{"port": 8080, "tags": tags}],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        },
    })
}

fn allow(clients: &[&str]) -> Value {
    let id = |name| json!({"type": "Exact", "value": format!("spiffe://default/{name}")});
    let allow: Vec<Value> = clients
        .iter()
        .map(|name| json!({"spiffeID": id(name)}))
        .collect();
    policy(
        "MeshTrafficPermission",
        "allow",
        json!({"rules": [{"default": {"allow": allow}}]}),
    )
}

fn service_7() -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "s7"}})
}

fn timeout(target: Value) -> Value {
    let to = json!([{"targetRef": target, "default": {"http": {"requestTimeout": "3s"}}}]);
    policy("MeshTimeout", "fast", json!({"to": to}))
}

fn mesh_of(instances: impl Iterator<Item = Value>) -> World {
    let mut exclusive = mesh(true);
    exclusive["meshServices"] = json!({"mode": "Exclusive"});
    with(
        &World::empty(),
        instances.chain([exclusive, allow(&["s4", "s9"])]),
    )
}

fn zone() -> World {
    settle(
        mesh_of((0..SERVICES).map(instance)),
        &ServiceOptions::default(),
    )
}

/// The impact of a policy, and the number of destinations that a watch reads for each client.
fn preview(policy: Value) -> (Impact, Vec<Option<usize>>) {
    let before = zone();
    let after = with(&before, [policy]);
    let impact = by_class().impact(&before, &after, &ALL);

    let directory = Directory::of(&after, "default", Some("default"));
    let affected = by_class().affected([&before, &after], &impact, "default", &directory);
    let watched = affected
        .clients
        .values()
        .map(|all| all.as_ref().map(|all| all.len()));
    (impact, watched.collect())
}

#[test]
fn one_client_stands_for_all_that_call_a_changed_service() {
    let (impact, watched) = preview(timeout(service_7()));

    assert!(impact.is_complete());
    assert_eq!(impact.evaluated, 1);
    assert_eq!(impact.proxies.len(), SERVICES);
    assert_eq!(watched, [Some(1); SERVICES]);
}

#[test]
fn the_services_that_another_stands_for_are_counted_and_watched() {
    let (impact, watched) = preview(timeout(json!({"kind": "Mesh"})));

    let with_timeout = impact.changes.iter().filter(|change| {
        let mut fields = change.fields.iter().flatten();
        fields.any(|field| field.after == Some(json!("3s")))
    });
    let similar: Vec<usize> = with_timeout.map(|change| change.similar_services).collect();
    assert_eq!(similar, [SERVICES - 2]);
    assert_eq!(watched, [None; SERVICES]);
}

#[test]
fn allowed_clients_lose_a_call_although_the_first_of_their_class_is_denied() {
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "typo", "port": 8080}]},
    });
    let to = json!([{"targetRef": service_7(), "rules": [rule]}]);

    let (impact, _) = preview(policy("MeshHTTPRoute", "broken", json!({"to": to})));

    let calls = impact.unreachable.unwrap().calls;
    let mut clients: Vec<&str> = calls.iter().map(|call| call.client.as_str()).collect();
    clients.dedup();
    assert_eq!(clients, ["s4", "s9"]);
}

#[test]
fn a_global_answers_alike_from_a_cached_view_and_from_a_new_one() {
    let zones = ["east", "west"];
    let before = mesh_of((0..4).map(|n| synced(instance(n), zones[n % 2])));
    let everywhere = timeout(json!({"kind": "Mesh"}));
    let cached = Explainer {
        is_global: true,
        ..by_class()
    };

    // Each answer also takes the previous change out of the cached view.
    for change in [
        everywhere.clone(),
        allow(&["s1"]),
        synced(everywhere, "west"),
        mesh(false),
        allow(&["s2"]),
    ] {
        let after = with(&before, [change]);
        let uncached = Explainer {
            generates_whole: true,
            cache: Arc::default(),
            ..cached.clone()
        };
        let listing = Explainer {
            max_listed_pairs: 1000,
            ..cached.clone()
        };

        let actual = listing.impact(&before, &after, &ALL);

        assert!(!actual.proxies.is_empty());
        let expected = Impact {
            evaluated: actual.evaluated,
            ..uncached.impact(&before, &after, &ALL)
        };
        assert_eq!(actual, expected);
    }
}

#[test]
fn the_cache_is_dropped_only_after_a_whole_period_without_an_answer() {
    let explainer = by_class();
    let before = zone();
    explainer.impact(
        &before,
        &with(&before, [timeout(json!({"kind": "Mesh"}))]),
        &ALL,
    );

    explainer.cache.clear_if_idle();
    assert!(!explainer.cache.is_empty());

    explainer.cache.clear_if_idle();
    assert!(explainer.cache.is_empty());
}
