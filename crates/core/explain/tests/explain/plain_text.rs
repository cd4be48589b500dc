//! What `diff` and `why` say about callers in plain text.

use crate::{mesh, policy, shop, sidecar, synced, with};
use ikada_api_types::explain::{Impact, PlainTextEffect, Verdict, Why};
use ikada_explain::{Explainer, Question, Scope, WhyError};
use ikada_model::{Json, Key, Kind, Timestamp, now};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| false,
};
const HOUR: i64 = 3600;
/// A machine outside the mesh.
const LEGACY: &str = "10.0.0.9";
/// The machine of `web`.
const WEB: &str = "10.0.0.1";

fn caller(address: &str, seconds_ago: i64) -> Value {
    let last_call = Timestamp(now().0 - seconds_ago * 1_000_000_000);
    json!({
        "address": address,
        "port": 8080,
        "lastCall": last_call,
        "lastStart": last_call,
        "accepted": 4,
    })
}

/// Stores an insight as a node does. The REST form of an insight has no report.
fn reported(world: &World, proxy: &str, report: Value) -> World {
    let stream = json!({"id": "1", "connectTime": "2024-01-01T00:00:00Z"});
    let spec = Json::from_value(&json!({"subscriptions": [stream], "plainText": report}));
    let labels = world
        .find(Kind::Dataplane, "default", proxy)
        .unwrap()
        .labels
        .clone();
    let put = Put::new(
        Key::new(Kind::DataplaneInsight, "default", proxy),
        labels,
        spec,
    );

    let entry = EntryMeta {
        index: world.index() + 1,
        time: now(),
    };
    let command = Command {
        id: u128::from(entry.index).to_be_bytes(),
        ops: vec![Op::Put(put)],
    };
    let (next, _, outcome) = world.apply(entry, &command);
    outcome.unwrap();
    next
}

fn report(callers: &[Value]) -> Value {
    json!({"ports": [{"port": 8080, "since": "2024-01-01T00:00:00Z"}], "callers": callers})
}

fn tls(mode: &str) -> Value {
    let target = json!({"kind": "Dataplane", "labels": {"app": "backend"}});
    let spec = json!({"targetRef": target, "rules": [{"default": {"mode": mode}}]});
    policy("MeshTLS", "adopt-backend", spec)
}

/// `list` is `allow` or `deny`, and also the permission's name.
fn by_address(list: &str, network: &str) -> Value {
    let rule = json!({"default": {list: [{"plainTextFrom": network}]}});
    policy("MeshTrafficPermission", list, json!({"rules": [rule]}))
}

/// `backend` is permissive, and its first instance has seen these callers.
fn adopting(callers: &[Value]) -> World {
    let world = with(&shop(true), [tls("Permissive")]);
    let world = reported(&world, "backend-1", report(callers));
    reported(&world, "backend-2", report(&[]))
}

fn diff(before: &World, change: impl IntoIterator<Item = Value>) -> Impact {
    Explainer::default().impact(before, &with(before, change), &ALL)
}

fn effects(impact: &Impact) -> Vec<(&str, PlainTextEffect)> {
    let callers = impact.plain_text.iter();
    callers
        .map(|it| (it.call.address.as_str(), it.effect))
        .collect()
}

fn try_why(world: &World, client: &str, service: &str) -> Result<Why, WhyError> {
    let explainer = Explainer::default();
    let inquiry = explainer.inquiry(world);
    let question = inquiry.resolve(Question {
        mesh: "default".to_owned(),
        client: client.to_owned(),
        service: service.to_owned(),
        ..Question::default()
    })?;
    inquiry.why(&question)
}

#[track_caller]
fn assert_answer(world: &World, verdict: Verdict, reason: &str) -> Why {
    let why = try_why(world, LEGACY, "backend").unwrap();

    assert!(why.plain_text);
    assert_eq!(why.calls.len(), 1, "{why:#?}");
    assert_eq!(why.calls[0].verdict, verdict, "{why:#?}");
    assert!(why.calls[0].reason.contains(reason), "{why:#?}");
    why
}

#[test]
fn strict_mtls_makes_the_calls_of_observed_callers_unreachable() {
    let before = adopting(&[caller(WEB, HOUR), caller(LEGACY, 100 * HOUR)]);

    let impact = diff(&before, [tls("Strict")]);

    let lost = impact.lost_calls();
    let clients = Vec::from_iter(lost.at_least().iter().map(|it| it.client.as_str()));
    assert_eq!(clients, ["10.0.0.1 (the machine of web)", LEGACY]);
    assert!(lost.is_complete());

    let legacy = &lost.at_least()[1];
    assert_eq!(legacy.destination, "backend:8080 at backend-1");
    assert!(legacy.reason.contains("last called 4d ago"));
    assert!(
        legacy
            .reason
            .contains("`ikadactl adopt allow backend 10.0.0.9 --port 8080`")
    );
}

#[test]
fn a_caller_that_has_joined_or_was_only_rejected_is_not_locked_out() {
    let mut scan = caller("10.6.6.6", 5);
    scan["accepted"] = 0.into();
    let mut during_join = report(&[caller(WEB, 30 * HOUR), scan]);
    during_join["ports"][0]["since"] = during_join["callers"][0]["lastCall"].clone();
    let before = reported(&adopting(&[]), "backend-1", during_join);

    let impact = diff(&before, [tls("Strict")]);

    assert_eq!(effects(&impact), [(WEB, PlainTextEffect::ProbablyJoined)]);
    assert!(impact.unreachable.unwrap().is_none());
}

#[test]
fn a_silent_process_that_has_called_after_its_machine_joined_is_locked_out() {
    let before = adopting(&[caller(WEB, 100 * HOUR)]);

    let impact = diff(&before, [tls("Strict")]);

    assert_eq!(effects(&impact), [(WEB, PlainTextEffect::LockedOut)]);
    let reason = &impact.lost_calls().at_least()[0].reason;
    assert!(reason.contains("after the last join"), "{reason}");
}

#[test]
fn a_permission_keeps_a_caller_and_a_denial_locks_it_out() {
    let before = adopting(&[caller(LEGACY, 5)]);
    let change = [tls("Strict"), by_address("allow", "10.0.0.8/29")];

    let kept = diff(&before, change.clone());
    assert_eq!(effects(&kept), [(LEGACY, PlainTextEffect::Allowed)]);
    assert!(kept.unreachable.unwrap().is_none());

    let denied = diff(&with(&before, change), [by_address("deny", LEGACY)]);
    assert_eq!(effects(&denied), [(LEGACY, PlainTextEffect::LockedOut)]);
    let reason = &denied.lost_calls().at_least()[0].reason;
    assert!(reason.contains("MeshTrafficPermission deny would deny"));
}

#[test]
fn a_proxy_that_loses_the_label_of_its_policy_locks_out_its_callers() {
    let before = adopting(&[caller(LEGACY, 5)]);
    let mut relabelled = sidecar("backend-1", "backend", 3);
    relabelled["labels"]["app"] = "other".into();

    let impact = diff(&before, [relabelled]);

    assert_eq!(effects(&impact), [(LEGACY, PlainTextEffect::LockedOut)]);
}

#[test]
fn the_quick_preview_of_apply_has_the_callers_of_the_latest_report() {
    let explainer = Explainer::default();
    let drains = |before: &World| explainer.drains(before, &with(before, [tls("Strict")]), &ALL);
    let before = adopting(&[]);
    assert!(drains(&before).plain_text.is_empty());

    let later = reported(&before, "backend-1", report(&[caller(LEGACY, 5)]));

    assert_eq!(
        effects(&drains(&later)),
        [(LEGACY, PlainTextEffect::LockedOut)]
    );
}

#[test]
fn a_proxy_without_a_report_makes_only_a_stricter_change_unknown() {
    let before = reported(&adopting(&[]), "backend-2", Value::Null);

    let stricter = diff(&before, [tls("Strict")]).unreachable.unwrap();
    assert_eq!(stricter.incomplete.len(), 1);
    assert!(stricter.incomplete[0].contains("backend-2 does not report its callers"));

    let wider = diff(&with(&before, [tls("Strict")]), [tls("Permissive")]);
    assert!(wider.unreachable.unwrap().is_none());
}

#[test]
fn a_preview_names_no_caller_of_a_proxy_outside_its_scope() {
    let before = adopting(&[caller(LEGACY, 5)]);
    let scope = Scope {
        includes: &|proxy| &*proxy.name != "backend-1",
        ..ALL
    };

    let impact = Explainer::default().impact(&before, &with(&before, [tls("Strict")]), &scope);

    assert!(impact.plain_text.is_empty());
}

#[test]
fn a_global_knows_the_callers_of_its_zones() {
    let proxy = synced(sidecar("backend-1", "backend", 3), "west");
    let stored = with(&World::empty(), [mesh(true), tls("Permissive"), proxy]);
    let before = reported(&stored, "backend-1-of-west", report(&[caller(LEGACY, 5)]));
    let global = Explainer {
        is_global: true,
        ..Explainer::default()
    };
    let question = Question {
        mesh: "default".to_owned(),
        client: LEGACY.to_owned(),
        service: "backend".to_owned(),
        ..Question::default()
    };

    let impact = global.impact(&before, &with(&before, [tls("Strict")]), &ALL);
    assert_eq!(impact.lost_calls().at_least()[0].zone, "west");

    let why = global.why(&before, &question).unwrap();
    assert!(
        why.calls[0].reason.contains("MeshTLS adopt-backend"),
        "{why:#?}"
    );
    assert_eq!(why.notes.len(), 1);
}

#[test]
fn an_address_is_accepted_rejected_allowed_or_denied_by_a_named_policy() {
    let permissive = adopting(&[]);
    assert_answer(&permissive, Verdict::Allowed, "MeshTLS adopt-backend");

    let strict = with(&permissive, [tls("Strict")]);
    assert_answer(&strict, Verdict::Denied, "MeshTLS adopt-backend");
    assert_answer(
        &strict,
        Verdict::Denied,
        "`ikadactl adopt allow backend 10.0.0.9 --port 8080`",
    );

    let allowed = with(&strict, [by_address("allow", "10.0.0.8/29")]);
    assert_answer(
        &allowed,
        Verdict::Allowed,
        "MeshTrafficPermission allow allows",
    );
    let other = try_why(&allowed, "10.0.0.99", "backend").unwrap();
    assert_eq!(other.calls[0].verdict, Verdict::Denied);

    for world in [allowed, permissive] {
        let denied = with(&world, [by_address("deny", LEGACY)]);
        assert_answer(
            &denied,
            Verdict::Denied,
            "MeshTrafficPermission deny denies",
        );
    }
}

#[test]
fn without_a_policy_the_mesh_decides_about_an_address() {
    assert_answer(&shop(true), Verdict::Denied, "Mesh default");
    assert_answer(&shop(false), Verdict::Allowed, "has no mTLS");
}

#[test]
fn an_answer_says_whether_the_address_was_seen() {
    let seen = assert_answer(&adopting(&[caller(LEGACY, 2 * HOUR)]), Verdict::Allowed, "");
    assert_eq!(
        seen.notes,
        ["10.0.0.9 has called backend:8080 at backend-1 in plain text, and last called 2h ago."]
    );

    let unseen = assert_answer(&adopting(&[]), Verdict::Allowed, "");
    assert!(unseen.notes[0].starts_with("No call from this address was seen in the last "));

    let unknown = assert_answer(&shop(true), Verdict::Denied, "");
    assert!(unknown.notes[0].contains("does not report its callers"));
}

#[test]
fn an_address_can_call_the_address_of_one_instance() {
    let world = adopting(&[]);

    let why = try_why(&world, LEGACY, "10.0.0.4:8080").unwrap();
    assert_eq!(why.calls[0].permissions[0].proxies, ["backend-2"]);

    let missing = try_why(&world, LEGACY, "nothing");
    assert!(matches!(missing, Err(WhyError::NoService { .. })));
}

#[test]
fn a_client_gets_a_note_if_its_machine_also_bypasses_the_sidecar() {
    let mut bypassing = caller(WEB, 50 * HOUR);
    bypassing["bypasses"] = true.into();
    let world = adopting(&[bypassing]);

    let notes = try_why(&world, "web", "backend").unwrap().notes;
    assert_eq!(notes.len(), 1);
    assert!(notes[0].ends_with("has a connection open that bypasses the sidecar."));

    assert!(try_why(&world, "cron", "backend").unwrap().notes.is_empty());
}
