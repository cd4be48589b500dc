//! The API of a store that is at its quota.

use crate::common::App;
use ikada_world::Replicator;
use serde_json::{Value, json};

const SECRETS: &str = "/meshes/default/secrets";

fn secret(name: &str, bytes: usize) -> Value {
    json!({"type": "Secret", "mesh": "default", "name": name, "data": "A".repeat(bytes)})
}

#[tokio::test]
async fn a_full_store_rejects_data_and_can_be_listed_closed_and_cleaned() {
    let app = App::started(Default::default()).await;
    for name in ["filler-1", "filler-2"] {
        app.store(&format!("{SECRETS}/{name}"), &secret(name, 1_100_000))
            .await;
    }
    app.store.quota().set_limit(Some(3 << 20));
    let path = format!("{SECRETS}/new");

    let rejected = app.put(&path, &secret("new", 4)).await;
    assert_eq!(rejected.status, 507);
    assert!(rejected.text.contains("quota of 3 MiB: delete resources"));
    for dry_run in [false, true] {
        let batch = json!({"resources": [secret("new", 4)], "dryRun": dry_run}).to_string();
        let answer = app.send("POST", "/_batch", Some(batch.as_bytes())).await;
        assert_eq!(answer.status, 507, "{}", answer.text);
    }

    let listed = app.get(&format!("{SECRETS}?name=filler")).await;
    assert_eq!(listed.header("content-length"), "", "it is streamed");
    assert_eq!(listed.json()["items"][1]["name"], "filler-2");

    let everybody = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default"}});
    let denials = [
        ("a", json!({"rules": [{"default": {"deny": [everybody]}}]})),
        (
            "b",
            json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}),
        ),
    ];
    for (name, spec) in denials {
        let kind = "MeshTrafficPermission";
        let body = json!({"type": kind, "mesh": "default", "name": name, "spec": spec});
        app.store(
            &format!("/meshes/default/meshtrafficpermissions/{name}"),
            &body,
        )
        .await;
    }

    let deleted = app
        .send("DELETE", &format!("{SECRETS}/filler-1"), None)
        .await;
    assert_eq!(deleted.status, 200);
    app.store(&path, &secret("new", 4)).await;
}
