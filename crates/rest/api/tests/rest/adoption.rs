//! The status and the steps of an adoption. The sidecars' reports are simulated here, and real in
//! `tests/system/systemd/test_estate.py`.

use crate::{
    common::App,
    observed::{ZONE, from, permission, rules, start, write},
};
use ikada_api_types::adoption::{
    AdoptionAdvice, AdoptionMode, AdoptionPlan, AdoptionStatus, PlainTextOutcome, ServiceAdoption,
};
use ikada_model::{
    Json, Key, Kind, Labels, Mode, Timestamp,
    plain_text::{ObservedPort, PlainTextCaller, PlainTextReport},
};
use ikada_world::{Op, Put};
use serde_json::{Value, json};

const HOUR: i64 = 3600;
const LONG_ENOUGH: i64 = 26 * HOUR;
const OUTSIDE: &str = "192.0.2.9";
/// All Dataplanes of the fixture have this address.
const JOINED: &str = "10.0.0.1";

fn ago(seconds: i64) -> Timestamp {
    Timestamp(ikada_model::now().0 - seconds * 1_000_000_000)
}

/// A caller that has reached port 8080.
pub fn caller(address: &str, seconds_ago: i64) -> PlainTextCaller {
    PlainTextCaller {
        address: address.parse().unwrap(),
        port: 8080,
        last_call: ago(seconds_ago),
        last_start: Some(ago(seconds_ago)),
        accepted: 3,
        rejected: 0,
        is_rejected: false,
        is_active: false,
        bypasses: false,
    }
}

fn store_report(app: &App, proxy: &str, report: &PlainTextReport) {
    let insight = json!({
        "subscriptions": [{"id": "1", "connectTime": "2024-01-01T00:00:00Z"}],
        "plainText": report,
    });
    let key = Key::new(Kind::DataplaneInsight, "default", proxy);
    let put = Put::new(key, Labels::new(), Json::from_value(&insight));
    app.store.apply(vec![Op::Put(put)]);
}

fn observing(seconds: i64, callers: &[PlainTextCaller]) -> PlainTextReport {
    let since = ago(seconds);
    PlainTextReport {
        ports: vec![ObservedPort { port: 8080, since }],
        callers: callers.to_vec(),
        ..PlainTextReport::default()
    }
}

pub fn report(app: &App, proxy: &str, observed_seconds: i64, callers: &[PlainTextCaller]) {
    store_report(app, proxy, &observing(observed_seconds, callers));
}

/// Stores a sidecar of the service with this name, which has joined so many seconds ago.
fn join(app: &App, name: &str, address: &str, seconds_ago: i64) {
    let tags = json!({"kuma.io/service": name, "kuma.io/protocol": "http"});
    let networking = json!({"address": address, "inbound": [{"port": 8080, "tags": tags}]});
    let spec = Json::from_value(&json!({"networking": networking}));
    let key = Key::new(Kind::Dataplane, "default", name);
    app.store.apply(vec![Op::Put(Put {
        times: Some((ago(seconds_ago), ago(0))),
        ..Put::new(key, Labels::new(), spec)
    })]);
}

pub fn mesh_tls(name: &str, mode: &str) -> Value {
    let spec = json!({"rules": [{"default": {"mode": mode}}]});
    json!({"type": "MeshTLS", "mesh": "default", "name": name, "spec": spec})
}

fn allow_all() -> Value {
    permission("all", rules("allow", "Prefix", "spiffe://default"))
}

async fn status(app: &App, query: &str) -> AdoptionStatus {
    let answer = app.get(&format!("/meshes/default/_adoption?{query}")).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    serde_json::from_value(answer.json()).unwrap()
}

async fn service(app: &App, name: &str) -> ServiceAdoption {
    let mut status = status(app, &format!("service={name}")).await;
    status.services.remove(0)
}

async fn plan(app: &App, query: &str) -> AdoptionPlan {
    let path = format!("/meshes/default/_adoption-step?{query}");
    let answer = app.get(&path).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    serde_json::from_value(answer.json()).unwrap()
}

async fn take(app: &App, query: &str) -> AdoptionPlan {
    let plan = plan(app, query).await;
    assert!(plan.batch.is_some(), "{plan:#?}");
    assert_eq!(write(app, &json!(plan.batch)).await, 200, "{plan:#?}");
    plan
}

async fn refusal(app: &App, query: &str) -> String {
    let plan = plan(app, query).await;
    assert_eq!(plan.batch, None);
    plan.refusal.unwrap()
}

/// A strict mesh in which `db` is being adopted.
async fn adopting(mode: Mode) -> App {
    let app = start(mode, vec![allow_all()]).await;
    take(&app, "step=start&service=db").await;
    app
}

#[tokio::test]
async fn a_service_goes_from_plain_text_to_strict_and_back_alone() {
    for mode in [ZONE, Mode::Global] {
        let app = adopting(mode).await;
        report(&app, "db", LONG_ENOUGH, &[caller(OUTSIDE, 5 * HOUR)]);

        let all = status(&app, "").await;
        assert_eq!((all.total, all.done), (4, 3));
        let db = &all.services[0];
        assert_eq!((&*db.service, db.mode), ("db", AdoptionMode::Permissive));
        assert_eq!(db.advice, AdoptionAdvice::MoveCallers);
        assert_eq!(service(&app, "api").await.mtls_clients, ["bad", "web"]);
        assert!(
            refusal(&app, "step=strict&service=db")
                .await
                .contains(OUTSIDE)
        );

        let allowed = take(&app, "step=allow&service=db").await;
        assert_eq!(allowed.callers[0].address, OUTSIDE);
        assert_eq!(service(&app, "db").await.advice, AdoptionAdvice::MakeStrict);

        let strict = take(&app, "step=strict&service=db").await;
        assert!(strict.notes[0].contains("observed for 26h"), "{strict:?}");
        assert_eq!(
            app.get("/meshes/default/meshtlses").await.json()["total"],
            0
        );
        let db = service(&app, "db").await;
        assert_eq!(
            (db.mode, db.advice),
            (AdoptionMode::Strict, AdoptionAdvice::Done)
        );
        assert_eq!(db.plain_text[0].outcome, PlainTextOutcome::Allowed);
        assert_eq!(
            plan(&app, "step=strict&service=db").await,
            AdoptionPlan::default()
        );

        take(&app, "step=start&service=db").await;
        assert_eq!(service(&app, "db").await.mode, AdoptionMode::Permissive);
    }
}

#[tokio::test]
async fn a_caller_outside_the_mesh_remains_until_it_is_ignored() {
    let app = adopting(ZONE).await;
    report(
        &app,
        "db",
        30 * 24 * HOUR,
        &[caller(OUTSIDE, 20 * 24 * HOUR)],
    );

    let forced = "step=strict&service=db&acceptRisks=true&minObserved=0";
    assert!(refusal(&app, forced).await.contains(OUTSIDE));

    take(&app, "step=strict&service=db&ignore=192.0.2.0/24").await;
    assert_eq!(status(&app, "").await.locking_out, 0);
    assert!(service(&app, "db").await.next_step.contains(OUTSIDE));
}

#[tokio::test]
async fn the_calls_of_an_allowed_address_are_no_risk_for_least_privilege() {
    let app = start(ZONE, vec![allow_all()]).await;
    let is_at_risk = async || {
        let plan = app.get("/meshes/default/_permissions").await.json();
        plan["risks"]
            .to_string()
            .contains("client was not observed")
    };
    report(&app, "db", LONG_ENOUGH, &[caller(OUTSIDE, 3 * HOUR)]);
    assert!(is_at_risk().await, "its Envoy is younger than that call");

    report(&app, "db", HOUR, &[caller(OUTSIDE, 10)]);

    assert!(!is_at_risk().await);
}

#[tokio::test]
async fn a_caller_beside_a_workload_remains_until_it_has_been_silent() {
    let app = adopting(ZONE).await;

    report(&app, "db", LONG_ENOUGH, &[caller(JOINED, 2 * HOUR)]);
    assert_eq!(service(&app, "db").await.advice, AdoptionAdvice::Wait);
    let refused = refusal(&app, "step=strict&service=db").await;
    assert!(
        refused.contains("10.0.0.1 (the machine of api"),
        "{refused}"
    );
    assert!(
        refusal(&app, "step=allow&service=db")
            .await
            .contains("Name the address")
    );

    let strict = take(&app, "step=strict&service=db&minObserved=3600").await;
    assert!(strict.notes[1].contains("last called in plain text 2h ago"));
}

#[tokio::test]
async fn a_job_that_has_called_after_the_join_of_its_machine_remains_until_it_joins() {
    let app = adopting(ZONE).await;
    let strict = "step=strict&service=db";
    join(&app, "db", "10.0.0.2", 200 * HOUR);
    join(&app, "shop", "10.0.0.3", 150 * HOUR);
    report(&app, "db", 200 * HOUR, &[caller("10.0.0.3", 100 * HOUR)]);

    let db = service(&app, "db").await;
    assert_eq!(db.advice, AdoptionAdvice::MoveCallers);
    assert!(db.next_step.contains("10.0.0.3 (the machine of shop)"));
    let refused = refusal(&app, &format!("{strict}&acceptRisks=true&minObserved=0")).await;
    assert!(refused.contains("waiting does not help"), "{refused}");
    let ignoring = plan(&app, &format!("{strict}&ignore=10.0.0.3")).await;
    assert!(ignoring.batch.is_some());

    join(&app, "job", "10.0.0.3", HOUR);

    assert_eq!(service(&app, "db").await.advice, AdoptionAdvice::MakeStrict);
}

#[tokio::test]
async fn each_caller_whose_last_call_may_be_of_a_join_is_named_before_the_write() {
    let app = adopting(ZONE).await;
    join(&app, "db", "10.0.0.2", 100 * HOUR);
    join(&app, "early", "10.0.0.3", 200 * HOUR);
    join(&app, "late", "10.0.0.4", 50 * HOUR);
    let while_db_joins = caller("10.0.0.3", 100 * HOUR - 60);
    let old_connection = PlainTextCaller {
        last_call: ago(50 * HOUR - 7000),
        ..caller("10.0.0.4", 60 * HOUR)
    };
    report(&app, "db", 200 * HOUR, &[while_db_joins, old_connection]);

    let step = service(&app, "db").await.next_step;
    let strict = take(&app, "step=strict&service=db").await;

    let named = "10.0.0.3 (the machine of early) 4d ago, 10.0.0.4 (the machine of late) 2d ago";
    assert!(step.contains(named), "{step}");
    assert_eq!(
        strict.notes[1..3],
        [
            "10.0.0.3 (the machine of early) last called in plain text 4d ago.",
            "10.0.0.4 (the machine of late) last called in plain text 2d ago.",
        ]
    );
}

#[tokio::test]
async fn a_large_mesh_shows_the_clients_with_mtls_of_a_named_service() {
    let app = adopting(ZONE).await;
    for number in 0..300 {
        join(&app, &format!("other-{number}"), "10.0.0.5", 0);
    }

    let all = status(&app, "").await;
    assert!(all.services.iter().all(|it| it.mtls_clients.is_empty()));
    assert!(all.notes[0].contains("`ikadactl adopt status SERVICE`"));

    let api = status(&app, "service=api&timeLimit=600").await;
    assert_eq!(api.services[0].mtls_clients, ["bad", "web"]);
    assert!(api.notes[0].contains("read from 4 of 304 proxies"));

    let unread = status(&app, "service=api&timeLimit=0").await;
    assert!(unread.services[0].mtls_clients.is_empty());
}

#[tokio::test]
async fn a_short_or_incomplete_observation_needs_consent() {
    let app = adopting(ZONE).await;
    let strict = "step=strict&service=db";
    assert!(refusal(&app, strict).await.contains("incomplete"));

    report(&app, "db", HOUR, &[]);
    assert!(refusal(&app, strict).await.contains("nightly job"));

    let mut overflowed = observing(LONG_ENOUGH, &[]);
    overflowed.lost_accepted = Some(ago(HOUR));
    store_report(&app, "db", &overflowed);
    assert_eq!(
        service(&app, "db").await.advice,
        AdoptionAdvice::CompleteReports
    );
    assert!(refusal(&app, strict).await.contains("incomplete"));

    take(&app, &format!("{strict}&acceptRisks=true")).await;
}

#[tokio::test]
async fn only_a_caller_that_once_got_through_counts_as_locked_out() {
    let app = start(ZONE, vec![allow_all()]).await;
    let rejected = |accepted| PlainTextCaller {
        accepted,
        rejected: 1,
        is_rejected: true,
        ..caller(OUTSIDE, 10)
    };

    report(&app, "db", HOUR, &[rejected(0)]);
    assert_eq!(status(&app, "").await.locking_out, 0);
    assert!(
        refusal(&app, "step=allow&service=db")
            .await
            .contains("Name the address")
    );

    report(&app, "db", HOUR, &[rejected(1)]);
    let all = status(&app, "size=1").await;
    assert_eq!((all.locking_out, all.services.len()), (1, 1));
    assert!(all.services[0].next_step.contains(OUTSIDE));
}

#[tokio::test]
async fn in_a_permissive_mesh_a_service_gets_a_strict_policy_of_its_own() {
    let app = start(ZONE, vec![allow_all(), mesh_tls("all", "Permissive")]).await;
    report(&app, "db", LONG_ENOUGH, &[]);

    take(&app, "step=strict&service=db").await;

    assert_eq!(service(&app, "db").await.mode, AdoptionMode::Strict);
    assert_eq!(service(&app, "api").await.mode, AdoptionMode::Permissive);
}

#[tokio::test]
async fn a_service_that_has_not_joined_gets_policies_for_its_label() {
    let app = start(ZONE, vec![allow_all()]).await;

    take(&app, "step=start&service=cache").await;
    take(
        &app,
        "step=allow&service=cache&address=10.1.0.0/28&port=6379",
    )
    .await;
    take(&app, "step=allow&service=cache&address=10.2.0.1&port=6379").await;

    let tls = app
        .get("/meshes/default/meshtlses/adopt-cache")
        .await
        .json();
    assert_eq!(
        tls["spec"]["targetRef"]["labels"],
        json!({"kuma.io/workload": "cache"})
    );
    let path = "/meshes/default/meshtrafficpermissions/plain-text-to-cache-6379";
    let spec = &app.get(path).await.json()["spec"];
    assert_eq!(spec["targetRef"]["sectionName"], "6379");
    assert_eq!(
        spec["rules"][0]["default"]["allow"],
        json!([{"plainTextFrom": "10.1.0.0/28"}, {"plainTextFrom": "10.2.0.1"}])
    );
}

#[tokio::test]
async fn a_new_service_allows_the_mesh_only_if_that_denies_by_default() {
    let path = "/meshes/default/meshtrafficpermissions/adopt-cache";
    let open = start(ZONE, vec![allow_all()]).await;
    let narrow = permission("web", rules("allow", "Exact", "spiffe://default/web"));
    let closed = start(ZONE, vec![narrow]).await;

    take(&open, "step=start&service=cache").await;
    take(&closed, "step=start&service=cache").await;

    assert_eq!(open.get(path).await.status, 404);
    let expected = rules("allow", "Prefix", "spiffe://default");
    assert_eq!(
        closed.get(path).await.json()["spec"]["rules"],
        expected["rules"]
    );
}

#[tokio::test]
async fn an_address_is_not_allowed_against_a_denial_or_at_the_cost_of_other_clients() {
    let allow = format!("step=allow&service=db&address={OUTSIDE}");
    let deny = json!({"rules": [{"default": {"deny": [{"plainTextFrom": "192.0.2.0/24"}]}}]});
    let denying = start(ZONE, vec![allow_all(), permission("no", deny)]).await;
    assert!(
        refusal(&denying, &allow)
            .await
            .contains("no denies 192.0.2.9")
    );

    let older = permission("all", json!({"from": [from(None, "Allow")]}));
    let older = start(ZONE, vec![older]).await;
    assert!(refusal(&older, &allow).await.contains("would lock out"));
}

#[tokio::test]
async fn wrong_arguments_are_named() {
    let app = adopting(ZONE).await;

    for (query, status, text) in [
        ("?service=bd", 404, "no sidecar"),
        ("-step?step=strict&service=bd", 404, "no sidecar"),
        (
            "-step?step=allow&service=db&address=10.0.0.1/8",
            400,
            "host bits",
        ),
        (
            "-step?step=allow&service=db&address=::1&port=1",
            200,
            "no port 1",
        ),
        ("-step?step=loosen&service=db", 400, "step must be"),
    ] {
        let answer = app.get(&format!("/meshes/default/_adoption{query}")).await;

        assert_eq!(answer.status, status, "{query}");
        assert!(answer.text.contains(text), "{}", answer.text);
    }
}
