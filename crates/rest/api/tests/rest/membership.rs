//! `/zone…`.

use crate::common::{App, REMOTE};
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Labels, Mode};
use ikada_world::{Op, Put};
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

fn record(kind: Kind, name: &str, spec: &Value) -> Op {
    let key = Key::new(kind, "", name);
    Op::Put(Put::new(key, Labels::new(), Json::from_value(spec)))
}

/// What the link of a frozen zone writes, whose global lacks these meshes.
fn freeze(app: &App, meshes: &[&str]) {
    let deleted = Vec::from_iter(
        meshes
            .iter()
            .map(|name| json!({"type": "Mesh", "name": name})),
    );
    let sync = json!({"held": {"cause": "restored"}, "heldResources": {"deleted": deleted}});
    let subscriptions = json!([{"connectTime": "2026-01-01T00:00:00Z"}]);
    app.store.apply(vec![
        record(
            Kind::Config,
            "ikada-sync-global",
            &json!({"doubt": "restored"}),
        ),
        record(
            Kind::ZoneInsight,
            "default",
            &json!({"subscriptions": subscriptions, "sync": sync}),
        ),
    ]);
}

async fn confirm(app: &App, query: &str, body: Value) -> (u16, Value) {
    let path = format!("/zone/confirm{query}");
    let answer = app
        .send("POST", &path, Some(body.to_string().as_bytes()))
        .await;
    (answer.status, answer.json())
}

async fn zone_with_a_mesh() -> App {
    let app = App::new(ApiOptions::default());
    app.store("/meshes/m", &json!({"type": "Mesh", "name": "m"}))
        .await;
    app
}

#[tokio::test]
async fn a_confirmation_deletes_only_what_its_dry_run_has_listed() {
    let app = zone_with_a_mesh().await;
    freeze(&app, &["a"]);
    let (_, shown) = confirm(&app, "", json!({"dryRun": true})).await;
    assert_eq!(
        shown["items"][1],
        json!({"type": "Mesh", "name": "a", "outcome": "deleted"})
    );
    let query = |preview: &Value| format!("?previewId={}", preview["previewId"].as_str().unwrap());

    freeze(&app, &["a", "m"]);
    let proposals = app.store.proposals();
    let (status, error) = confirm(&app, &query(&shown), json!({})).await;
    assert_eq!(status, 409);
    assert_eq!(error["preview"]["items"][2]["name"], "m");
    assert_eq!(app.store.proposals(), proposals);

    let (status, done) = confirm(&app, &query(&error["preview"]), json!({})).await;
    assert_eq!(status, 200, "{done}");
    assert_eq!(done["written"], true);
}

#[tokio::test]
async fn a_confirmation_drops_no_mesh_that_has_dataplanes() {
    const PROXY: &str = "/meshes/m/dataplanes/web";
    let inbound = json!({"port": 80, "tags": {"kuma.io/service": "web"}});
    let networking = json!({"address": "192.0.2.1", "inbound": [inbound]});
    let proxy = json!({"type": "Dataplane", "mesh": "m", "name": "web", "networking": networking});

    for is_other_global in [false, true] {
        let app = zone_with_a_mesh().await;
        app.store(PROXY, &proxy).await;
        if is_other_global {
            let peer = json!({"deployment": "a", "stranger": "b"});
            app.store
                .apply(vec![record(Kind::Config, "ikada-sync-global", &peer)]);
        } else {
            freeze(&app, &["m"]);
        }

        for body in [json!({}), json!({"dryRun": true})] {
            let (status, error) = confirm(&app, "", body).await;
            assert_eq!(status, 409, "{error}");
            assert!(error.to_string().contains("has Dataplanes"), "{error}");
        }

        assert_eq!(app.send("DELETE", PROXY, None).await.status, 200);
        let (status, done) = confirm(&app, "", json!({})).await;
        assert_eq!(status, 200, "{done}");
        let mesh = json!({"type": "Mesh", "name": "m", "outcome": "deleted"});
        assert!(done["items"].as_array().unwrap().contains(&mesh), "{done}");
    }
}

#[tokio::test]
async fn a_confirmation_waits_while_the_link_is_down() {
    let app = zone_with_a_mesh().await;
    freeze(&app, &["a"]);
    let offline = json!({"sync": {"held": {"cause": "restored"}, "heldResources": {}}});
    app.store
        .apply(vec![record(Kind::ZoneInsight, "default", &offline)]);

    let (status, error) = confirm(&app, "", json!({})).await;

    assert_eq!(status, 409);
    assert!(error.to_string().contains("the link is up"), "{error}");
}
