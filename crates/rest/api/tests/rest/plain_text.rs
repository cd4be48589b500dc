//! The callers in plain text in `_top`, `_service-map` and `_why`.

use crate::{
    common::{App, REMOTE},
    service_map::{sidecar, start},
};
use ikada_api::{ApiOptions, auth::StaticAccess};
use ikada_api_types::{adoption::PlainTextCall, service_map::ServiceMap, top::Top};
use ikada_model::{Json, Key, Kind, Labels, Timestamp, now};
use ikada_world::{Op, Put};
use serde_json::{Value, json};
use std::sync::Arc;

const MAP: &str = "/meshes/default/_service-map";

fn caller(address: &str, seconds_ago: i64, accepted: u64) -> Value {
    let last_call = Timestamp(now().0 - seconds_ago * 1_000_000_000);
    json!({"address": address, "port": 8080, "lastCall": last_call, "accepted": accepted})
}

/// Both instances of `api` have seen these callers. All proxies are at 10.0.0.1.
fn with_callers(options: ApiOptions, callers: &[Value]) -> App {
    let names = [("web-1", "web"), ("api-1", "api"), ("api-2", "api")];
    let sidecars = names.map(|(name, service)| sidecar(name, service, "default"));
    let (app, _) = start(options, sidecars);

    let insight = json!({
        "subscriptions": [{"id": "1", "connectTime": "2024-01-01T00:00:00Z"}],
        "plainText": {"ports": [{"port": 8080, "since": now()}], "callers": callers},
    });
    let put = |name| {
        let key = Key::new(Kind::DataplaneInsight, "default", name);
        Op::Put(Put::new(key, Labels::new(), Json::from_value(&insight)))
    };
    app.store.apply(vec![put("api-1"), put("api-2")]);
    app
}

async fn top(app: &App, query: &str) -> Top {
    let answer = app.get(&format!("/meshes/default/_top?{query}")).await;
    serde_json::from_value(answer.json()).unwrap()
}

fn addresses(calls: &[PlainTextCall]) -> Vec<&str> {
    calls.iter().map(|call| call.address.as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn top_lists_the_current_callers_of_its_focus() {
    let callers = [
        caller("10.0.0.1", 60, 1),
        caller("10.0.0.8", 7200, 1),
        caller("10.0.0.9", 5, 1),
    ];
    let app = with_callers(ApiOptions::default(), &callers);

    let all = top(&app, "service=api").await.plain_text;
    assert_eq!(
        addresses(&all),
        ["10.0.0.9", "10.0.0.9", "10.0.0.1", "10.0.0.1"]
    );

    let of_web = top(&app, "client=web").await.plain_text;
    assert_eq!(addresses(&of_web), ["10.0.0.1", "10.0.0.1"]);

    assert!(top(&app, "service=web").await.plain_text.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_port_scan_hides_no_known_caller_in_top() {
    let mut callers = Vec::from_iter((0..100).map(|host| caller(&format!("10.6.6.{host}"), 1, 0)));
    callers.push(caller("10.9.9.9", 60, 1));
    let app = with_callers(ApiOptions::default(), &callers);

    let top = top(&app, "limit=3").await;

    assert_eq!(addresses(&top.plain_text)[..2], ["10.9.9.9", "10.9.9.9"]);
    assert_eq!(top.plain_text.len(), 3);
    assert_eq!(top.omitted_plain_text, 199);
}

#[tokio::test(start_paused = true)]
async fn a_node_of_the_map_has_each_known_caller_once_and_no_scan() {
    let mut callers =
        Vec::from_iter((0..12).map(|host| caller(&format!("10.0.1.{host}"), 7200, 1)));
    callers.push(caller("10.6.6.6", 1, 0));
    let app = with_callers(ApiOptions::default(), &callers);

    let map: ServiceMap = serde_json::from_value(app.get(MAP).await.json()).unwrap();

    let node = |name: &str| map.nodes.iter().find(|node| node.name == name).unwrap();
    assert_eq!(node("api").plain_text.len(), 10);
    assert_eq!(node("api").omitted_plain_text, 2);
    assert!(node("web").plain_text.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_map_without_statistics_has_no_caller() {
    let access = StaticAccess {
        view_stats: StaticAccess::default().admin_resources,
        ..StaticAccess::default()
    };
    let options = ApiOptions {
        access: Arc::new(access),
        ..ApiOptions::default()
    };
    let app = with_callers(options, &[caller("10.0.0.9", 5, 1)]);

    let of_stranger = app.request("GET", MAP, &[], Vec::new(), REMOTE).await;

    assert_eq!(of_stranger.status, 200);
    assert!(!of_stranger.text.contains("10.0.0.9"));
    assert!(app.get(MAP).await.text.contains("10.0.0.9"));
}

#[tokio::test(start_paused = true)]
async fn why_takes_an_address_as_its_client() {
    let app = with_callers(ApiOptions::default(), &[caller("10.0.0.9", 5, 1)]);

    let why = app
        .get("/meshes/default/_why?client=10.0.0.9&service=api")
        .await
        .json();

    assert_eq!(why["plainText"], true);
    assert_eq!(why["calls"][0]["destination"], "api:8080");
    assert_eq!(why["notes"].as_array().unwrap().len(), 2);
}
