//! No write of the API changes a policy that Kubernetes owns. The policy is stored as the watch of
//! a cluster would store it, and `tests/system/kubernetes` has the real cluster.

use crate::common::{Answer, App};
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Labels, Resource, labels::KUBERNETES_UID};
use ikada_world::Replicator;
use serde_json::{Value, json};

const PATH: &str = "/meshes/default/meshtimeouts/web.shop";

fn spec(idle: &str) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]})
}

/// Returns the revision.
async fn apply_with_kubectl(app: &App, idle: &str) -> u64 {
    let key = Key::new(Kind::MeshTimeout, "default", "web.shop");
    let labels = [(KUBERNETES_UID, "1"), ("repo", "shop")];
    let labels = Labels::from(labels.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let policy = Resource::new(key, Json::from_value(&spec(idle))).with_labels(labels);
    app.store.preload(vec![policy]).await;
    app.store.world().index()
}

async fn send(app: &App, method: &str, path: &str, body: &Value) -> Answer {
    let body = body.to_string();
    app.send(method, path, Some(body.as_bytes())).await
}

#[tokio::test]
async fn every_write_that_names_it_is_rejected() {
    let app = App::started(ApiOptions::default()).await;
    let first = apply_with_kubectl(&app, "1s").await;
    let second = apply_with_kubectl(&app, "2s").await;
    let id = json!({"type": "MeshTimeout", "mesh": "default", "name": "web.shop"});
    let mut edited = id.clone();
    edited["spec"] = spec("3s");
    let save = json!({"resources": [edited]});
    let undo = json!({"resource": id, "revision": first});

    for (method, path, body) in [
        ("PUT", PATH, edited.clone()),
        ("DELETE", PATH, json!({})),
        ("POST", "/_batch", save.clone()),
        ("POST", "/_batch", json!({"delete": [id]})),
        (
            "POST",
            "/_batch/watch",
            json!({"batch": save, "seconds": 1}),
        ),
        ("POST", "/_preview", json!({"rollback": undo})),
        ("POST", "/_rollback", undo.clone()),
    ] {
        let answer = send(&app, method, path, &body).await;
        assert!(answer.status >= 400, "{method} {path}: {}", answer.text);
        assert!(answer.text.contains("Kubernetes"), "{}", answer.text);
    }

    assert_eq!(app.store.world().index(), second);
}

#[tokio::test]
async fn a_rollback_of_the_mesh_and_a_prune_leave_it() {
    let app = App::started(ApiOptions::default()).await;
    let before = app.store.world().index();
    let written = apply_with_kubectl(&app, "1s").await;

    let request = json!({"mesh": "default", "revision": before});
    let rollback = send(&app, "POST", "/_rollback", &request).await;
    let request = json!({"prune": {"labels": {"repo": "shop"}, "mesh": "default"}});
    let prune = send(&app, "POST", "/_batch", &request).await;

    assert_eq!(rollback.json()["items"][0]["outcome"], "skipped");
    assert_eq!(prune.status, 200, "{}", prune.text);
    assert_eq!(app.store.world().index(), written);
}
