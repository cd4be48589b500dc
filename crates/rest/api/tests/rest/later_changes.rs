//! What the history says has become of a write.

use crate::common::App;
use ikada_api::ApiOptions;
use ikada_api_types::history::HistoryPage;
use serde_json::{Value, json};

async fn write(app: &App, path: &str, body: Value) -> u64 {
    let body = body.to_string();
    let answer = app.send("POST", path, Some(body.as_bytes())).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    answer.json()["revision"].as_u64().unwrap()
}

async fn set_timeout(app: &App, idle: &str) -> u64 {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]});
    let timeout = json!({"type": "MeshTimeout", "mesh": "default", "name": "a", "spec": spec});
    write(app, "/_batch", json!({"resources": [timeout]})).await
}

async fn page_of(app: &App, revision: u64) -> HistoryPage {
    let path = format!("/_history?size=1&before={}", revision + 1);
    serde_json::from_str(&app.get(&path).await.text).unwrap()
}

/// The next revision of the one resource of a write, and whether that undid it.
async fn fate(app: &App, revision: u64) -> (Option<u64>, bool) {
    let page = page_of(app, revision).await;
    (page.items[0].next_revision, page.items[0].undone)
}

#[tokio::test]
async fn a_change_names_the_next_one_and_says_whether_that_undid_it() {
    let app = App::started(ApiOptions::default()).await;
    let id = json!({"type": "MeshTimeout", "mesh": "default", "name": "a"});

    let created = set_timeout(&app, "1s").await;
    let harmful = set_timeout(&app, "2s").await;
    let request = json!({"resource": id, "revision": created});
    let rollback = write(&app, "/_rollback", request).await;
    assert_eq!(fate(&app, harmful).await, (Some(rollback), true));

    let latest = set_timeout(&app, "3s").await;
    assert_eq!(fate(&app, created).await, (Some(harmful), false));
    assert_eq!(fate(&app, harmful).await, (Some(rollback), true));
    assert_eq!(fate(&app, rollback).await, (Some(latest), false));
    assert_eq!(fate(&app, latest).await, (None, false));
}

#[tokio::test]
async fn a_deletion_undoes_a_creation() {
    let app = App::started(ApiOptions::default()).await;
    let id = json!({"type": "MeshTimeout", "mesh": "default", "name": "a"});

    let created = set_timeout(&app, "1s").await;
    let deleted = write(&app, "/_batch", json!({"delete": [id]})).await;

    assert_eq!(fate(&app, created).await, (Some(deleted), true));
}

#[tokio::test]
async fn a_page_says_which_revisions_exist() {
    let app = App::started(ApiOptions::default()).await;

    let newest = set_timeout(&app, "1s").await;

    assert_eq!(page_of(&app, 999_999).await.newest_revision, Some(newest));
}
