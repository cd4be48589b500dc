//! Batches that are a whole folder: what counts towards their limits, and writes in parts.

use crate::{
    common::{Answer, App},
    protection::{identity, mesh_with, permission, proxy, secured},
};
use futures::FutureExt;
use ikada_api::ApiOptions;
use ikada_api_types::batch::{BatchResult, ItemOutcome};
use ikada_model::{Key, Kind};
use ikada_world::Replicator;
use serde_json::{Value, json};

const IN_PARTS: &str = "/_batch?inParts=true";

async fn post(app: &App, path: &str, body: &Value) -> Answer {
    let body = body.to_string();
    app.send("POST", path, Some(body.as_bytes())).await
}

async fn accepted(app: &App, path: &str, body: &Value) -> BatchResult {
    let answer = post(app, path, body).await;
    assert_eq!(answer.status, 200, "{:.500}", answer.text);
    serde_json::from_str(&answer.text).unwrap()
}

fn secret(name: &str, bytes: usize) -> Value {
    json!({"type": "Secret", "mesh": "default", "name": name, "data": "A".repeat(bytes)})
}

/// These resources, and two Secrets that do not fit into one write.
fn oversized(resources: &[Value]) -> Value {
    let mut all = resources.to_vec();
    all.extend(["filler-1", "filler-2"].map(|name| secret(name, 1_000_000)));
    json!({"resources": all})
}

fn version(app: &App, kind: Kind, name: &str) -> Option<u64> {
    let key = Key::new(kind, "default", name);
    Some(app.store.world().get(&key)?.version)
}

#[tokio::test]
async fn changes_that_exceed_one_write_are_split_only_on_request() {
    let app = App::started(ApiOptions::default()).await;
    let before = app.store.proposals();
    let batch = oversized(&[]);

    let refused = post(&app, "/_batch", &batch).await;
    assert_eq!(refused.status, 413);
    assert!(refused.text.contains("--in-parts"), "{}", refused.text);
    assert_eq!(app.store.proposals(), before);

    let result = accepted(&app, IN_PARTS, &batch).await;
    assert_eq!(app.store.proposals(), before + 2);
    assert_eq!(
        version(&app, Kind::Secret, "filler-2"),
        Some(result.revision)
    );
    assert!(result.items[0].warnings[0].contains("takes 2 writes"));
}

#[tokio::test]
async fn a_mistake_in_the_last_part_keeps_the_first_from_being_written() {
    let app = App::started(ApiOptions::default()).await;
    let mut stray = proxy("web", "http");
    stray["mesh"] = json!("nowhere");

    let answer = post(&app, IN_PARTS, &oversized(&[stray])).await;

    assert_eq!(answer.status, 400);
    assert_eq!(version(&app, Kind::Secret, "filler-1"), None);
}

#[tokio::test]
async fn a_failed_part_says_what_stays_and_a_repetition_writes_the_rest() {
    let app = App::started(ApiOptions::default()).await;
    let batch = json!({"resources": [secret("a", 900_000), secret("b", 1_200_000)]});
    app.store.conditions().max_bytes = 1_000_000;

    let failed = post(&app, IN_PARTS, &batch).await;
    assert!(failed.text.contains("first 1 of 2 parts"), "{failed:?}");

    app.store.conditions().max_bytes = usize::MAX;
    let result = accepted(&app, IN_PARTS, &batch).await;
    let outcomes = Vec::from_iter(result.items.iter().map(|item| item.outcome));
    assert_eq!(outcomes, [ItemOutcome::Unchanged, ItemOutcome::Created]);
}

#[tokio::test]
async fn changes_of_access_stay_in_one_write_and_other_deletions_come_last() {
    let app = mesh_with(&[secured("STRICT"), secret("old", 4)]).await;
    let (sender, written) = std::sync::mpsc::channel();
    app.store.observe(move |command, _| {
        let names = command.ops.iter().map(|op| op.key().name.to_string());
        sender.send(Vec::from_iter(names)).ok();
    });
    let mut batch = oversized(&[
        proxy("web", "http"),
        permission("allow", "allow", "spiffe://default"),
        permission("deny", "deny", "spiffe://default/batch"),
    ]);
    batch["delete"] = json!([{"type": "Secret", "mesh": "default", "name": "old"}]);

    accepted(&app, IN_PARTS, &batch).await;

    let parts = Vec::from_iter(written.try_iter());
    assert_eq!(parts[0], ["filler-1"]);
    assert_eq!(parts[1], ["filler-2", "allow", "deny", "web", "old"]);
}

#[tokio::test]
async fn a_protection_and_its_replacement_are_in_the_same_part() {
    let app = mesh_with(&[secured("STRICT"), proxy("web", "http")]).await;
    let mut without_mtls = secured("STRICT");
    without_mtls.as_object_mut().unwrap().remove("mtls");

    accepted(&app, IN_PARTS, &oversized(&[without_mtls, identity()])).await;

    let of_identity = version(&app, Kind::MeshIdentity, "all");
    assert!(of_identity > version(&app, Kind::Secret, "filler-1"));
    assert_eq!(of_identity, version(&app, Kind::Mesh, "default"));
}

#[tokio::test]
async fn a_switch_of_access_that_exceeds_one_write_is_rejected_but_can_be_previewed() {
    let app = mesh_with(&[secret("filler-1", 4), secret("filler-2", 4)]).await;
    let before = app.store.proposals();
    let batch = oversized(&[secured("STRICT")]);

    let refused = post(&app, IN_PARTS, &batch).await;
    let preview = json!({"batch": batch, "skipImpact": true});
    let shown = post(&app, "/_preview?inParts=true", &preview).await;

    assert_eq!(refused.status, 413, "{refused:?}");
    assert!(refused.text.contains("could open access"), "{refused:?}");
    assert_eq!(app.store.proposals(), before);
    assert_eq!(shown.status, 200, "{shown:?}");
    assert!(shown.text.contains("would be rejected"), "{shown:?}");
}

#[tokio::test]
async fn a_new_mesh_is_written_before_what_it_holds() {
    let app = App::new(ApiOptions::default());
    let denial = permission("deny", "deny", "spiffe://default/batch");

    let result = accepted(&app, IN_PARTS, &oversized(&[secured("STRICT"), denial])).await;

    let of_denial = version(&app, Kind::MeshTrafficPermission, "deny");
    assert_eq!(of_denial, version(&app, Kind::Mesh, "default"));
    assert!(of_denial < Some(result.revision));
}

/// Each takes about 1.3 MiB as a tree. Unknown fields count, but cost little time.
fn bulky_secrets(numbers: std::ops::Range<usize>) -> Value {
    let bulky = |number| {
        let mut secret = secret(&format!("bulky-{number}"), 4);
        secret["unknown"] = json!(vec![json!({}); 550]);
        secret
    };
    json!({"resources": Vec::from_iter(numbers.map(bulky))})
}

#[tokio::test]
async fn only_the_changes_of_a_batch_count_towards_the_memory_budget() {
    let app = App::started(ApiOptions::default()).await;
    let small_node = app.with_memory(128);
    let folder = bulky_secrets(0..60);

    let refused = post(&small_node, "/_batch", &folder).await;
    assert_eq!(refused.status, 413, "{:.500}", refused.text);
    assert!(refused.text.contains("this node has 32 MiB"));

    accepted(&app, "/_batch", &bulky_secrets(0..50)).await;
    assert!(accepted(&small_node, "/_batch", &folder).await.written);
}

#[tokio::test]
async fn the_secrets_that_a_mesh_is_admitted_with_count_once() {
    let app = App::started(ApiOptions::default()).await;
    let small_node = app.with_memory(128);
    let with_mesh = |mut batch: Value| {
        let resources = batch["resources"].as_array_mut().unwrap();
        resources.push(json!({"type": "Mesh", "name": "default"}));
        batch
    };
    // In their own turn they are rejected, so they count only with the Mesh.
    let mut misnamed = bulky_secrets(0..60);
    for secret in misnamed["resources"].as_array_mut().unwrap() {
        secret["name"] = json!(format!("{}!", secret["name"].as_str().unwrap()));
    }

    assert_eq!(post(&small_node, "/_batch", &misnamed).await.status, 400);
    let refused = post(&small_node, "/_batch", &with_mesh(misnamed)).await;
    assert_eq!(refused.status, 413, "{:.500}", refused.text);

    accepted(&small_node, "/_batch", &with_mesh(bulky_secrets(0..14))).await;
}

#[tokio::test]
async fn unchanged_resources_get_warnings_only_in_a_small_batch() {
    let app = App::started(ApiOptions::default()).await;
    let warned = async |count: usize| {
        let all = (0..count).map(|number| {
            let mut secret = secret(&format!("secret-{number}"), 4);
            secret["unknown"] = json!(1);
            secret
        });
        let result = accepted(&app, "/_batch", &json!({"resources": Vec::from_iter(all)})).await;
        let items = result.items.iter();
        items.filter(|item| !item.warnings.is_empty()).count()
    };

    assert_eq!(warned(501).await, 501);
    assert_eq!(warned(500).await, 500);
    assert_eq!(warned(503).await, 2);
}

#[tokio::test]
async fn a_resource_is_authorized_and_stored_under_the_name_that_it_decodes_to() {
    let app = App::started(ApiOptions::default()).await;
    let twice = r#"{"type": "Secret", "mesh": "default", "name": "a", "n\u0061me": "b"}"#;
    let body = format!(r#"{{"resources": [{twice}]}}"#);

    let answer = app.send("POST", "/_batch", Some(body.as_bytes())).await;

    assert_eq!(answer.json()["items"][0]["name"], "b", "{answer:?}");
    assert_eq!(version(&app, Kind::Secret, "a"), None);
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_a_forecast_is_written_unless_it_drains() {
    const FORECAST: &str = "/_batch?forecast=true";
    let app = App::started(ApiOptions::default()).await;
    let send = async |path, protocol| {
        let batch = json!({"resources": [proxy("web", protocol)]});
        accepted(&app, path, &batch).await
    };

    let harmless = send(FORECAST, "tcp").await;
    assert!(harmless.written);
    assert!(harmless.forecast.is_some());

    let draining = send(FORECAST, "http").await;
    assert!(!draining.written);
    assert!(!draining.forecast.unwrap().proxies[0].drains.is_empty());

    let repeated = send("/_batch", "http").await;
    assert!(repeated.written);
    assert!(repeated.forecast.is_none());

    assert!(send(FORECAST, "http").await.forecast.is_none());
}

#[tokio::test]
async fn a_dry_run_ends_when_its_client_leaves_and_a_write_goes_on() {
    const COUNT: usize = 50;
    let app = App::started(ApiOptions::default()).await;
    let secrets = Vec::from_iter((0..COUNT).map(|number| secret(&format!("s-{number}"), 4)));
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    // A batch yields after each resource, so the turns of this thread count its work.
    let turns_after_leaving = async |dry_run: bool| {
        let idle = tasks();
        let batch = json!({"resources": secrets, "dryRun": dry_run});
        assert!(post(&app, "/_batch", &batch).now_or_never().is_none());

        let mut turns = 0;
        while tasks() > idle {
            tokio::task::yield_now().await;
            turns += 1;
        }
        turns
    };

    assert!(turns_after_leaving(true).await < COUNT / 2);
    assert!(turns_after_leaving(false).await >= COUNT / 2);
    assert!(version(&app, Kind::Secret, "s-0").is_some());
}
