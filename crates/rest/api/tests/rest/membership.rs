//! `/zone…`.

use crate::common::{App, REMOTE};
use ikada_api::ApiOptions;
use ikada_model::Mode;
use serde_json::{Value, json};

async fn post(app: &App, path: &str, body: Value) -> u16 {
    app.send("POST", path, Some(body.to_string().as_bytes()))
        .await
        .status
}

#[tokio::test]
async fn what_may_be_written_follows_the_membership() {
    let app = App::new(ApiOptions::default());
    let mesh = json!({"type": "Mesh", "name": "m"});
    let digest = || async { app.get("/zone/export").await.json()["digest"].clone() };
    let join = |digest: Value, global: Value| {
        post(
            &app,
            "/zone/join",
            json!({"digest": digest, "globalClusterId": "a", "global": global}),
        )
    };
    let global = json!({"addresses": ["grpcs://localhost:1"], "token": "hush"});
    let outdated = digest().await;
    app.store("/meshes/m", &mesh).await;
    assert_eq!(
        join(outdated, global.clone()).await,
        409,
        "a mesh that the operator has not seen would be deleted"
    );
    for bad in [
        json!({}),
        json!({"addresses": ["localhost:1"]}),
        json!({"addresses": ["grpcs://localhost:1"], "caPem": "x"}),
        json!(7),
    ] {
        assert_eq!(join(digest().await, bad).await, 400);
    }
    assert_eq!(app.get("/zone").await.json()["state"], "standalone");

    assert_eq!(join(digest().await, global).await, 200);
    assert_eq!(app.put("/meshes/m", &mesh).await.status, 405);
    assert!(
        !app.get("/zone").await.text.contains("hush")
            && !app.get("/zone/export").await.text.contains("hush")
    );
    assert_eq!(post(&app, "/zone/confirm", json!({})).await, 409);

    assert_eq!(post(&app, "/zone/leave", json!({})).await, 200);
    assert_eq!(app.put("/meshes/m", &mesh).await.status, 200);
    assert_eq!(
        post(
            &app,
            "/tokens/zone",
            json!({"zone": "default", "scope": ["egress"]})
        )
        .await,
        200
    );
}

#[tokio::test]
async fn only_the_administrator_of_a_writable_zone_decides() {
    let app = App::new(ApiOptions::default());
    for (method, path) in [
        ("GET", "/zone/export"),
        ("POST", "/zone/join"),
        ("POST", "/zone/leave"),
        ("POST", "/zone/confirm"),
        ("GET", "/zone/synced"),
        ("POST", "/zone/restore"),
    ] {
        assert_eq!(
            app.request(
                method,
                path,
                &[("content-type", "application/json")],
                Vec::new(),
                REMOTE
            )
            .await
            .status,
            403,
            "{path}"
        );
    }
    assert_eq!(
        post(
            &App::new(ApiOptions {
                read_only: true,
                ..ApiOptions::default()
            }),
            "/zone/leave",
            json!({})
        )
        .await,
        405
    );
    let global = App::new(ApiOptions {
        mode: Mode::Global,
        ..ApiOptions::default()
    });
    assert_eq!(
        (
            post(&global, "/zone/leave", json!({})).await,
            post(&global, "/zone/confirm", json!({})).await
        ),
        (400, 400)
    );
}

#[tokio::test]
async fn a_restore_writes_only_what_zones_have_copies_of_and_only_over_what_was_compared() {
    let global = App::new(ApiOptions {
        mode: Mode::Global,
        ..ApiOptions::default()
    });
    let id = global.get("/zone/synced").await.json()["globalClusterId"].clone();
    let restore = |changes: Value| {
        post(
            &global,
            "/zone/restore",
            json!({"globalClusterId": id, "changes": changes}),
        )
    };
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "9s"}}]});
    let timeout = json!({
        "type": "MeshTimeout",
        "mesh": "m",
        "name": "t",
        "labels": {"kuma.io/display-name": "t"},
        "spec": spec,
    });
    assert_eq!(
        restore(json!([{"type": "Mesh", "name": "m", "spec": {}}, timeout])).await,
        200
    );
    assert_eq!(
        global.get("/meshes/m/secrets").await.json()["total"],
        0,
        "no new keys are made"
    );
    assert_eq!(restore(json!([timeout])).await, 409);
    let file = json!({"type": "MeshTimeout", "mesh": "m", "name": "t", "spec": spec});
    assert_eq!(
        global.put("/meshes/m/meshtimeouts/t", &file).await.status,
        200,
        "its file can be applied again"
    );
    for bad in [
        json!({
            "type": "GlobalSecret",
            "name": "user-token-signing-key-1",
            "spec": {"data": "AAAA"},
        }),
        json!({"type": "GlobalSecret", "name": "zone-token-signing-key-1"}),
        json!({"type": "Config", "name": "kuma-cluster-id", "spec": {"config": "x"}}),
        json!({"type": "Dataplane", "mesh": "m", "name": "d", "spec": {}}),
        json!({"type": "MeshTimeout", "mesh": "m", "name": "u", "spec": {"to": 7}}),
        json!({"type": "Nothing", "name": "n"}),
    ] {
        assert_eq!(restore(json!([bad])).await, 400, "{bad}");
    }
    assert_eq!(
        post(
            &global,
            "/zone/restore",
            json!({"globalClusterId": "other", "changes": []})
        )
        .await,
        409
    );
    assert_eq!(
        post(
            &App::new(ApiOptions::default()),
            "/zone/restore",
            json!({"globalClusterId": "", "changes": []})
        )
        .await,
        400
    );
}
