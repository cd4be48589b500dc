//! The calls that `diff` lists as unreachable.

use crate::{mesh, permission, policy, shop, sidecar, synced, two_zones, with};
use ikada_api_types::unreachable::UnreachableCalls;
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Scope};
use ikada_model::{Key, Kind, Timestamp};
use ikada_traffic::{Directory, Loss, Unexamined};
use ikada_world::{Command, EntryMeta, Expect, Op, World};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| false,
};

fn without(world: &World, kind: Kind, names: &[&str]) -> World {
    let mesh = if kind.is_mesh_scoped() { "default" } else { "" };
    let delete = |name: &&str| Op::Delete {
        key: Key::new(kind, mesh, name),
        expect: Expect::Any,
    };
    let entry = EntryMeta {
        index: world.index() + 1,
        time: Timestamp::from_millis(1000),
    };
    let command = Command {
        id: u128::from(entry.index).to_be_bytes(),
        ops: names.iter().map(delete).collect(),
    };
    let (next, _, outcome) = world.apply(entry, &command);
    outcome.unwrap();
    next
}

fn found(is_global: bool, before: &World, after: &World) -> UnreachableCalls {
    let explainer = Explainer {
        is_global,
        ..Explainer::default()
    };
    let found = explainer.impact(before, after, &ALL).unreachable.unwrap();
    // The Zones of these worlds have no insights.
    let is_expected = |reason: &String| reason.contains("has never connected");
    assert!(found.incomplete.iter().all(is_expected), "{found:?}");
    found
}

fn pairs(found: &UnreachableCalls) -> Vec<String> {
    let calls = found.calls.iter();
    calls
        .map(|call| format!("{} -> {}", call.client, call.service))
        .collect()
}

/// Only `web` may call `backend`.
fn allowed(world: &World) -> World {
    with(world, [permission("backend", &[("web", "Allow")])])
}

fn route(rule: Value) -> Value {
    let to = json!({"targetRef": {"kind": "MeshService", "name": "backend"}, "rules": [rule]});
    policy("MeshHTTPRoute", "route", json!({"to": [to]}))
}

#[test]
fn a_service_is_unreachable_without_its_last_instance_for_the_clients_that_may_call_it() {
    let before = allowed(&shop(true));
    let one_left = without(&before, Kind::Dataplane, &["backend-1"]);
    assert!(found(false, &before, &one_left).is_none());
    let none_left = without(&one_left, Kind::Dataplane, &["backend-2"]);
    let lost = found(false, &before, &none_left);
    assert_eq!(pairs(&lost), ["web -> backend"]);
    assert!(found(false, &none_left, &before).is_none());
}

#[test]
fn a_client_that_loses_its_listener_is_listed() {
    let before = allowed(&shop(true));
    let mut web = sidecar("web-1", "web", 1);
    web["networking"]["outbound"][0]["port"] = 10002.into();
    let lost = found(false, &before, &with(&before, [web]));
    assert_eq!(pairs(&lost), ["web -> backend"]);
    assert_eq!(lost.calls[0].listener, "127.0.0.1:10001");
    assert_eq!(lost.calls[0].status, None);
}

#[test]
fn a_route_that_leads_nowhere_is_listed_with_a_request() {
    let before = allowed(&shop(true));
    let to = |names: &[&str]| {
        let backend = |name: &&str| json!({"kind": "MeshService", "name": name, "weight": 1});
        let rule = json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/cart"}}],
            "default": {"backendRefs": names.iter().map(backend).collect::<Value>()},
        });
        found(false, &before, &with(&before, [route(rule)]))
    };
    assert!(to(&["backend"]).is_none());
    for (backends, partly) in [(&["bakend"][..], false), (&["backend", "bakend"], true)] {
        let lost = to(backends);
        let call = &lost.calls[0];
        assert_eq!(call.client, "web");
        assert_eq!(call.request.as_deref(), Some("GET /cart"));
        assert_eq!(call.partly, partly);
    }
}

#[test]
fn a_fault_that_aborts_every_request_of_one_client_is_listed() {
    let from = json!([{
        "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": "web"}},
        "default": {"http": [{"abort": {"httpStatus": 500, "percentage": 100}}]},
    }]);
    let target = json!({"kind": "Dataplane", "labels": {"app": "backend"}});
    let spec = json!({"targetRef": target, "from": from});
    let before = with(&shop(true), [permission("all", &[("", "Allow")])]);
    let after = with(&before, [policy("MeshFaultInjection", "abort", spec)]);
    assert_eq!(pairs(&found(false, &before, &after)), ["web -> backend"]);
}

#[test]
fn changes_that_keep_the_way_or_only_deny_list_nothing() {
    let before = allowed(&shop(true));
    for change in [mesh(false), permission("backend", &[("web", "Deny")])] {
        assert!(found(false, &before, &with(&before, [change])).is_none());
    }
}

#[test]
fn calls_between_zones_need_mtls_an_enabled_zone_an_ingress_and_an_instance() {
    let before = allowed(&two_zones());
    let mut through_egress = mesh(true);
    through_egress["routing"] = json!({"zoneEgress": true});
    let disabled = json!({"type": "Zone", "name": "west", "enabled": false});
    // The zone stays, and its ingress goes on offering the service.
    let moved = synced(sidecar("backend-1", "other", 3), "west");
    for (what, after) in [
        ("mTLS is off", with(&before, [mesh(false)])),
        ("the zone is disabled", with(&before, [disabled])),
        ("there is no egress", with(&before, [through_egress])),
        (
            "there is no ingress",
            without(&before, Kind::ZoneIngress, &["in-of-west"]),
        ),
        ("there is no instance", with(&before, [moved])),
    ] {
        let lost = found(true, &before, &after);
        assert_eq!(pairs(&lost), ["web -> backend"], "{what}");
        assert_eq!(lost.calls[0].zone, "east");
    }
}

#[test]
fn a_watch_knows_the_calls_to_a_deleted_service() {
    let mut exclusive = mesh(false);
    exclusive["meshServices"] = json!({"mode": "Exclusive"});
    let proxy = |service: &str, host: u8| {
        let mut proxy = sidecar(&format!("{service}-1"), service, host);
        proxy["networking"]["outbound"] = json!([]);
        proxy
    };
    let mut web = proxy("web", 1);
    web["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let stored = with(
        &World::empty(),
        [exclusive, web, proxy("a", 2), proxy("b", 3)],
    );
    let settled = |world: World| settle(world, &ServiceOptions::default());
    let before = settled(stored.clone());
    // As in a global's view of a zone, the other services get new virtual IPs.
    let after = settled(without(&stored, Kind::Dataplane, &["a-1"]));
    let explainer = Explainer {
        settle: Arc::new(move |world, _| settled(world)),
        ..Explainer::default()
    };
    let impact = explainer.impact(&before, &after, &ALL);
    assert_eq!(pairs(impact.unreachable.as_ref().unwrap()), ["web -> a"]);

    let of = |world: &World| Directory::of(world, "default", Some("default"));
    let directory = of(&after).with_destinations_of(of(&before));
    let affected = explainer.affected([&before, &after], &impact, "default", &directory);
    let losses = affected.losses.iter().flat_map(|(client, lost)| {
        let client = affected.names[*client].as_str();
        lost.iter()
            .map(move |(to, loss)| (client, to.name(), *loss))
    });
    assert_eq!(losses.collect::<Vec<_>>(), [("web", "a", Loss::All)]);
}

#[test]
fn what_a_preview_has_not_examined_counts_as_affected() {
    let before = allowed(&shop(true));
    let directory = Directory::of(&before, "default", Some("default"));
    let unexamined = |time_limit, change: &Value| {
        let after = with(&before, [change.clone()]);
        let explainer = Explainer {
            time_limit,
            ..Explainer::default()
        };
        let impact = explainer.impact(&before, &after, &ALL);
        let affected = explainer.affected([&before, &after], &impact, "default", &directory);
        affected.unexamined
    };
    let to_all = json!({"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "7s"}});
    let timeout = policy("MeshTimeout", "short", json!({"to": [to_all]}));
    let denial = permission("a-denial", &[("web", "Deny")]);

    assert_eq!(unexamined(Duration::from_secs(600), &timeout), None);
    assert_eq!(
        unexamined(Duration::ZERO, &timeout),
        Some(Unexamined::MayFail)
    );
    assert_eq!(
        unexamined(Duration::ZERO, &denial),
        Some(Unexamined::MayBeDenied)
    );
}

#[test]
fn an_answer_that_is_cut_short_says_so() {
    let before = allowed(&two_zones());
    let explainer = Explainer {
        is_global: true,
        time_limit: Duration::ZERO,
        ..Explainer::default()
    };
    let impact = explainer.impact(&before, &with(&before, [mesh(false)]), &ALL);
    assert!(!impact.unreachable.unwrap().incomplete.is_empty());
}
