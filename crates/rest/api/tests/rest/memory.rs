//! Requests that exceed the memory budget, and large ones that fit it.

use crate::common::{Answer, App};
use ikada_api::ApiOptions;
use serde_json::{Value, json};

const PATH: &str = "/meshes/default/meshservices/web";

/// With 6,000 ports it exceeds the least budget.
fn service(ports: usize) -> Value {
    let ports: Vec<Value> = (1..=ports).map(|port| json!({"port": port})).collect();
    json!({"type": "MeshService", "mesh": "default", "name": "web", "spec": {"ports": ports}})
}

async fn post(app: &App, path: &str, body: &Value) -> Answer {
    app.send("POST", path, Some(body.to_string().as_bytes()))
        .await
}

#[tokio::test]
async fn a_rollback_counts_what_it_reads_from_the_history() {
    let app = App::started(ApiOptions::default()).await;
    app.store(PATH, &service(6000)).await;
    app.store(PATH, &service(1)).await;
    let resource = json!({"type": "MeshService", "mesh": "default", "name": "web"});
    let rollback = json!({"resource": resource});

    let rejected = post(&app.with_memory(128), "/_rollback", &rollback).await;
    let accepted = post(&app.with_memory(1024), "/_rollback", &rollback).await;

    assert_eq!(rejected.status, 413, "{}", rejected.text);
    assert!(rejected.text.contains("this node has 32 MiB"));
    assert_eq!(accepted.status, 200, "{}", accepted.text);
}

#[tokio::test]
async fn a_batch_may_be_longer_than_the_body_of_a_put() {
    let app = App::started(ApiOptions::default()).await;
    let body = json!({"resources": [service(1)]}).to_string() + &" ".repeat(9 << 20);

    let answer = app.send("POST", "/_batch", Some(body.as_bytes())).await;

    assert_eq!(answer.status, 200, "{}", answer.text);
}
