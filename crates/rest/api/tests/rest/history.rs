//! Atomic batches, the version history and rollbacks.

use crate::common::{Answer, App, REMOTE};
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Labels, Mode};
use ikada_world::{Op, Put, Replicator};
use serde_json::{Value, json};

fn timeout(mesh: &str, name: &str, idle: &str) -> Value {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]});
    json!({"type": "MeshTimeout", "mesh": mesh, "name": name, "spec": spec})
}

fn labelled(mut resource: Value, label: &str, value: &str) -> Value {
    resource["labels"][label] = value.into();
    resource
}

async fn post(app: &App, path: &str, body: Value) -> Answer {
    app.send("POST", path, Some(body.to_string().as_bytes()))
        .await
}

/// Writes resources in one batch, and returns the revision.
async fn apply(app: &App, resources: &[Value]) -> u64 {
    let answer = post(app, "/_batch", json!({"resources": resources})).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    answer.json()["revision"].as_u64().unwrap()
}

/// `name field` of each item.
fn items(answer: &Answer, field: &str) -> Vec<String> {
    assert_eq!(answer.status, 200, "{}", answer.text);
    answer.json()["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| format!("{} {}", item["name"], item[field]).replace('"', ""))
        .collect()
}

/// The specs and labels of everything but Secrets.
fn content(app: &App) -> Vec<String> {
    let world = app.store.world();
    world
        .iter()
        .filter(|(_, r)| r.kind() != Kind::Secret)
        .map(|(_, r)| format!("{} {:?} {}", r.key, r.labels, r.spec.text()))
        .collect()
}

#[tokio::test]
async fn a_new_mesh_and_its_policies_are_one_write_in_any_order() {
    let app = App::started(ApiOptions::default()).await;
    let resources = [
        timeout("shop", "a", "1s"),
        timeout("shop", "mesh-timeout-all-shop", "2s"),
        json!({"type": "Mesh", "name": "shop"}),
    ];
    let before = app.store.world().index();
    let expected = ["shop created", "a created", "mesh-timeout-all-shop created"];
    assert_eq!(
        items(
            &post(
                &app,
                "/_batch",
                json!({"resources": resources, "dryRun": true})
            )
            .await,
            "outcome"
        ),
        expected
    );
    assert_eq!(app.store.world().index(), before);

    assert_eq!(
        items(
            &post(&app, "/_batch", json!({"resources": resources})).await,
            "outcome"
        ),
        expected
    );
    assert_eq!(app.store.world().index(), before + 1);
    assert!(
        app.get("/meshes/shop/meshtimeouts/mesh-timeout-all-shop")
            .await
            .text
            .contains("\"2s\""),
        "it replaces the default policy"
    );
    let again = post(&app, "/_batch", json!({"resources": resources})).await;
    assert!(
        items(&again, "outcome")
            .iter()
            .all(|item| item.ends_with("unchanged"))
    );
    assert_eq!(
        (
            app.store.world().index(),
            &again.json()["written"],
            &again.json()["revision"]
        ),
        (before + 1, &json!(false), &json!(before + 1))
    );
}

#[tokio::test]
async fn a_batch_writes_only_while_its_preconditions_hold() {
    let app = App::started(ApiOptions::default()).await;
    let demand = |name: &str, etag: Option<u64>| {
        json!([{
            "type": "MeshTimeout",
            "mesh": "default",
            "name": name,
            "etag": etag.map(|version| format!("\"{version}\"")),
        }])
    };
    let write = async |idle: &str, preconditions: Value| {
        post(
            &app,
            "/_batch",
            json!({"resources": [timeout("default", "a", idle)], "preconditions": preconditions}),
        )
        .await
    };
    let fails = |answer: Answer, status: u16, text: &str| {
        assert!(
            answer.status == status && answer.text.contains(text),
            "{}",
            answer.text
        )
    };
    fails(
        write("1s", demand("a", Some(1))).await,
        412,
        "default/a was deleted",
    );
    let first = write("1s", demand("a", None)).await.json()["revision"].as_u64();
    fails(write("2s", demand("a", None)).await, 412, "exists already");
    assert_eq!(
        items(&write("2s", demand("a", first)).await, "outcome"),
        ["a updated"]
    );
    fails(write("3s", demand("a", first)).await, 412, "has changed");
    fails(
        write("3s", demand("b", None)).await,
        400,
        "neither writes nor deletes",
    );
    let delete = json!({
        "delete": [{"type": "MeshTimeout", "mesh": "default", "name": "a"}],
        "preconditions": demand("a", first),
    });
    fails(post(&app, "/_batch", delete).await, 412, "has changed");
    assert!(
        app.get("/meshes/default/meshtimeouts/a")
            .await
            .text
            .contains("\"2s\"")
    );
}

#[tokio::test]
async fn a_batch_with_any_mistake_writes_nothing_and_names_each() {
    let app = App::started(ApiOptions::default()).await;
    let good = timeout("default", "good", "1s");
    let before = app.store.world().index();
    let id = |kind: &str, mesh: &str, name: &str| json!({"type": kind, "mesh": mesh, "name": name});
    for (request, status, texts) in [
        (
            json!({
                "resources": [good, timeout("gone", "b", "1s"), timeout("default", "C d", "1s")],
            }),
            400,
            &["MeshTimeout gone/b", "default/C d: name"][..],
        ),
        (
            json!({"resources": [good, 7, {"type": "Config", "name": "c"}]}),
            400,
            &["resources[1]", "resources[2]"],
        ),
        (json!({"resources": [good, good]}), 400, &["twice"]),
        (
            json!({"resources": [good], "delete": [id("MeshTimeout", "default", "good")]}),
            400,
            &["twice"],
        ),
        (
            json!({"resources": [good], "delete": [id("Mesh", "", "default")]}),
            400,
            &["deletes the mesh"],
        ),
        (
            json!({"resources": [good], "delete": [id("DataplaneInsight", "default", "x")]}),
            405,
            &["DataplaneInsight default/x"],
        ),
        (
            json!({"resources": [good], "prune": {"labels": {"kuma.io/mesh": "default"}}}),
            400,
            &["outside of kuma.io/"],
        ),
        (
            json!({"resources": [good], "prune": {"labels": {}}}),
            400,
            &["at least one label"],
        ),
        (
            json!({"resources": [good], "prune": {"labels": {"repo": ""}}}),
            400,
            &["needs a value"],
        ),
        (
            json!({"resources": [good], "dry_run": true}),
            400,
            &["unknown field"],
        ),
        (
            json!({"resources": [good], "message": "x".repeat(501)}),
            400,
            &["limit is 500"],
        ),
        (
            json!({"resources": vec![0; 250_001]}),
            400,
            &["limit is 250000", "split the files"],
        ),
    ] {
        let answer = post(&app, "/_batch", request).await;
        assert!(
            answer.status == status && texts.iter().all(|text| answer.text.contains(text)),
            "{texts:?}: {}",
            answer.text
        );
    }
    // An anonymous caller may write policies, but no Secrets.
    let body = json!({
        "resources": [good, {"type": "Secret", "mesh": "default", "name": "s", "data": "eA=="}],
        "dryRun": true,
    });
    let denied = app
        .request(
            "POST",
            "/_batch",
            &[("content-type", "application/json")],
            body.to_string().into(),
            REMOTE,
        )
        .await;
    assert!(
        denied.status == 403 && denied.text.contains("Secret default/s"),
        "{}",
        denied.text
    );
    assert_eq!(app.store.world().index(), before);
}

#[tokio::test]
async fn concurrent_batches_never_mix() {
    let app = App::started(ApiOptions::default()).await;
    let both = |idle| [timeout("default", "a", idle), timeout("default", "b", idle)];
    apply(&app, &both("1s")).await;
    // The second would leave `b` alone, and has to notice that the first has changed it.
    let first = both("2s");
    let second = [timeout("default", "a", "3s"), timeout("default", "b", "1s")];
    let revisions = tokio::join!(apply(&app, &first), apply(&app, &second));
    let winner = if revisions.0 > revisions.1 {
        first
    } else {
        second
    };
    for resource in winner {
        assert_eq!(
            app.get(&format!(
                "/meshes/default/meshtimeouts/{}",
                resource["name"].as_str().unwrap()
            ))
            .await
            .json()["spec"],
            resource["spec"]
        );
    }
}

#[tokio::test]
async fn pruning_deletes_only_what_has_the_label_and_never_a_mesh() {
    let app = App::started(ApiOptions::default()).await;
    let of = |repo, name| labelled(timeout("default", name, "1s"), "repo", repo);
    apply(
        &app,
        &[
            of("ours", "kept"),
            of("ours", "old"),
            of("theirs", "other"),
            labelled(json!({"type": "Mesh", "name": "default"}), "repo", "ours"),
        ],
    )
    .await;
    let answer = post(
        &app,
        "/_batch",
        json!({"resources": [of("ours", "kept")], "prune": {"labels": {"repo": "ours"}}}),
    )
    .await;
    assert_eq!(items(&answer, "outcome"), ["kept unchanged", "old deleted"]);
    assert_eq!(
        app.get("/meshes/default/meshtimeouts/old").await.status,
        404
    );
    let moving = |take_over| {
        json!({
            "resources": [of("ours", "kept"), of("ours", "other")],
            "prune": {"labels": {"repo": "ours"}, "takeOver": take_over},
        })
    };
    let refused = post(&app, "/_batch", moving(false)).await;
    assert!(refused.status == 400 && refused.json().to_string().contains("repo=theirs"));
    assert_eq!(
        items(&post(&app, "/_batch", moving(true)).await, "outcome"),
        ["kept unchanged", "other updated"]
    );
}

#[tokio::test]
async fn the_history_has_authors_pages_and_earlier_versions() {
    let app = App::started(ApiOptions::default()).await;
    let path = "/meshes/default/meshtimeouts/t";
    let first = apply(
        &app,
        &[timeout("default", "t", "1s"), timeout("default", "u", "1s")],
    )
    .await;
    app.store(path, &timeout("default", "t", "2s")).await;
    app.store(path, &timeout("default", "t", "2s")).await;
    app.send("DELETE", path, None).await;

    let all = app
        .get("/_history?type=MeshTimeout&mesh=default&name=t&content=true")
        .await;
    assert_eq!(
        items(&all, "change"),
        ["t deleted", "t updated", "t created"]
    );
    let update = &all.json()["items"][1];
    assert_eq!(
        (&update["before"]["spec"], &update["after"]["spec"]),
        (
            &timeout("", "", "1s")["spec"],
            &timeout("", "", "2s")["spec"]
        )
    );
    assert_eq!(
        (&update["author"], &update["source"]),
        (&app.get("/who-am-i").await.json()["name"], &json!("api"))
    );

    let page = app.get("/_history?mesh=default&size=3").await;
    assert_eq!(
        (items(&page, "change").len(), &page.json()["nextBefore"]),
        (4, &json!(first)),
        "a revision is not split"
    );
    assert!(
        items(
            &app.get(&format!("/_history?mesh=default&before={first}"))
                .await,
            "source"
        )
        .contains(&"default controlPlane".to_owned())
    );
    assert!(
        app.get(&format!("{path}?revision={first}"))
            .await
            .text
            .contains("\"1s\"")
    );
    for (revision, status) in [
        ((first - 1).to_string(), 404),
        ((first + 3).to_string(), 404),
        ("999999".into(), 400),
        ("-1".into(), 400),
    ] {
        assert_eq!(
            app.get(&format!("{path}?revision={revision}")).await.status,
            status,
            "{revision}"
        );
    }
    for path in [
        "/_history?type=Secret",
        "/_history?type=Nothing",
        "/meshes/default/secrets/s?revision=1",
    ] {
        assert_eq!(app.get(path).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn a_list_is_given_as_it_was_at_a_revision() {
    let app = App::started(ApiOptions::default()).await;
    let first = apply(
        &app,
        &["t-changed", "t-deleted", "t-same"].map(|name| timeout("default", name, "1s")),
    )
    .await;
    apply(
        &app,
        &[
            timeout("default", "t-added", "2s"),
            timeout("default", "t-changed", "2s"),
        ],
    )
    .await;
    app.send("DELETE", "/meshes/default/meshtimeouts/t-deleted", None)
        .await;
    for path in ["/meshes/default/meshtimeouts", "/meshtimeouts"] {
        let list = app.get(&format!("{path}?revision={first}")).await;
        let ours: Vec<_> = items(&list, "mesh")
            .into_iter()
            .filter(|item| item.starts_with("t-"))
            .collect();
        assert_eq!(
            ours,
            ["t-changed default", "t-deleted default", "t-same default"]
        );
        assert!(!list.text.contains("\"2s\""), "{}", list.text);
    }
    for (path, status) in [
        ("/dataplanes?revision=1", 400),
        ("/meshtimeouts?revision=999999", 400),
        ("/meshes/typo/meshtimeouts?revision=1", 404),
    ] {
        assert_eq!(app.get(path).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn a_repeated_batch_names_the_revision_of_the_first() {
    let app = App::started(ApiOptions::default()).await;
    let spec = json!({"selector": {"dataplaneTags": {"app": "web"}}, "ports": [{"port": 80}]});
    let resources = [
        timeout("default", "t", "1s"),
        json!({"type": "MeshService", "mesh": "default", "name": "web", "spec": spec}),
    ];
    let first = apply(&app, &resources).await;
    // A controller notices that the service has an endpoint.
    let service = app
        .store
        .world()
        .get(&Key::new(Kind::MeshService, "default", "web"))
        .unwrap()
        .clone();
    let mut spec = service.spec.parsed();
    spec["state"] = "Available".into();
    let ops = vec![Op::Put(Put::new(
        service.key.clone(),
        Labels::clone(&service.labels),
        Json::from_value(&spec),
    ))];
    app.store
        .propose(ikada_world::Command {
            id: app.store.new_id(),
            ops,
        })
        .await
        .unwrap();
    assert_eq!(apply(&app, &resources).await, first);
}

#[tokio::test]
async fn a_rollback_gives_a_mesh_without_labels_kumas_mode_again() {
    let app = App::started(ApiOptions::default()).await;
    let unlabelled = Put::new(
        Key::new(Kind::Mesh, "", "old"),
        Labels::new(),
        Json::default(),
    );
    let command = ikada_world::Command {
        id: app.store.new_id(),
        ops: vec![Op::Put(unlabelled)],
    };
    app.store.propose(command).await.unwrap();
    let mesh = json!({"type": "Mesh", "name": "old"});
    let rollback = json!({"mesh": "old", "revision": app.store.world().index()});
    let is_ikada = || app.store.world().mesh_behaviour("old").is_ikada();

    apply(&app, std::slice::from_ref(&mesh)).await;
    assert!(!is_ikada());
    apply(&app, &[labelled(mesh, "ikada.io/defaults", "ikada")]).await;
    assert!(is_ikada());
    let found = app.get("/meshes?name=old&filter[labels.ikada.io/defaults]=ikada");
    assert_eq!(found.await.json()["total"], 1);

    assert_eq!(post(&app, "/_rollback", rollback.clone()).await.status, 200);
    assert!(!is_ikada());

    assert_eq!(app.send("DELETE", "/meshes/old", None).await.status, 200);
    assert_eq!(post(&app, "/_rollback", rollback).await.status, 200);
    assert!(app.store.world().mesh("old").is_some());
    assert!(!is_ikada());
}

#[tokio::test]
async fn a_mesh_returns_to_a_revision_in_one_write_even_after_its_deletion() {
    let app = App::started(ApiOptions::default()).await;
    app.send(
        "DELETE",
        "/meshes/default/meshretries/mesh-retry-all-default",
        None,
    )
    .await;
    let good = apply(
        &app,
        &[
            timeout("default", "changed", "1s"),
            timeout("default", "deleted", "1s"),
            timeout("default", "same", "1s"),
        ],
    )
    .await;
    let expected = content(&app);
    apply(
        &app,
        &[
            timeout("default", "changed", "2s"),
            timeout("default", "added", "1s"),
            timeout("default", "same", "2s"),
        ],
    )
    .await;
    apply(&app, &[timeout("default", "same", "1s")]).await;
    app.send("DELETE", "/meshes/default/meshtimeouts/deleted", None)
        .await;

    let request = json!({"mesh": "default", "revision": good});
    let before = app.store.world().index();
    let dry = post(
        &app,
        "/_rollback",
        json!({"mesh": "default", "revision": good, "dryRun": true}),
    )
    .await;
    assert_eq!(
        items(&dry, "outcome"),
        ["changed updated", "deleted created", "added deleted"]
    );
    assert_eq!(
        items(&post(&app, "/_rollback", request.clone()).await, "outcome"),
        items(&dry, "outcome")
    );
    assert_eq!(
        (content(&app), app.store.world().index()),
        (expected.clone(), before + 1)
    );
    assert_eq!(
        app.get("/_history?size=1").await.json()["items"][0]["message"],
        format!("rollback to revision {good}")
    );
    assert_eq!(
        post(&app, "/_rollback", request.clone()).await.json()["written"],
        false
    );

    app.send("DELETE", "/meshes/default", None).await;
    assert!(
        post(&app, "/_rollback", request)
            .await
            .text
            .contains("new keys")
    );
    assert_eq!(
        content(&app),
        expected,
        "the default policy that had been deleted stays deleted"
    );
}

#[tokio::test]
async fn a_rollback_is_refused_rather_than_partial() {
    let app = App::started(ApiOptions::default()).await;
    let service = |key: &str| {
        let tls = json!({
            "enabled": true,
            "clientCert": {"inlineString": "cert"},
            "clientKey": {"inlineString": key},
        });
        let networking = json!({"address": "example.org:443", "tls": tls});
        json!({
            "type": "ExternalService",
            "mesh": "default",
            "name": "e",
            "tags": {"kuma.io/service": "e"},
            "networking": networking,
        })
    };
    let first = apply(&app, &[timeout("default", "t", "1s"), service("first-key")]).await;
    let second = apply(
        &app,
        &[timeout("default", "t", "2s"), service("second-key")],
    )
    .await;
    let expected = content(&app);
    let resource = json!({"type": "MeshTimeout", "mesh": "default", "name": "t"});
    assert!(
        !app.get("/_history?content=true")
            .await
            .text
            .contains("-key\"")
    );
    for (request, status, text) in [
        (
            json!({"mesh": "default", "revision": first}),
            400,
            "ExternalService default/e",
        ),
        (
            json!({"mesh": "default", "revision": 0}),
            400,
            "deletes no mesh",
        ),
        (json!({"mesh": "typo", "revision": first}), 404, "no mesh"),
        (json!({"mesh": "default"}), 400, "needs either"),
        (
            json!({
                "resource": {"type": "MeshTimeout", "mesh": "default", "name": "typo"},
                "revision": first,
            }),
            404,
            "now or in the history",
        ),
        (
            json!({"resource": {"type": "Mesh", "name": "default"}}),
            400,
            "created",
        ),
    ] {
        let answer = post(&app, "/_rollback", request).await;
        assert!(
            answer.status == status && answer.text.contains(text),
            "{text}: {}",
            answer.text
        );
    }
    assert_eq!(content(&app), expected);
    assert_eq!(
        post(&app, "/_rollback", json!({"resource": resource}))
            .await
            .json()["toRevision"],
        second - 1
    );

    app.store.conditions().retention.max_bytes = 1;
    apply(&app, &[timeout("default", "t", "3s")]).await;
    for request in [
        json!({"mesh": "default", "revision": second}),
        json!({"resource": resource, "revision": second}),
    ] {
        let answer = post(&app, "/_rollback", request).await;
        assert!(
            answer.status == 410 && answer.text.contains("no longer covers"),
            "{}",
            answer.text
        );
    }
}

#[tokio::test]
async fn a_zone_rolls_back_and_prunes_only_its_own_policies() {
    let app = App::new(ApiOptions {
        mode: Mode::Zone { federated: true },
        ..ApiOptions::default()
    });
    let copy = |kind, name: &str| {
        let labels = Labels::from(
            [("kuma.io/origin", "global"), ("repo", "ours")]
                .map(|(k, v)| (k.to_owned(), v.to_owned())),
        );
        let ops = vec![Op::Put(Put::new(
            Key::new(kind, "default", name),
            labels,
            Json::default(),
        ))];
        app.store.propose(ikada_world::Command {
            id: app.store.new_id(),
            ops,
        })
    };
    let start = copy(Kind::Mesh, "default").await.unwrap().index;
    copy(Kind::MeshTimeout, "copied").await.unwrap();
    apply(
        &app,
        &[labelled(
            labelled(timeout("default", "own", "1s"), "kuma.io/origin", "zone"),
            "repo",
            "ours",
        )],
    )
    .await;
    let pruned = post(
        &app,
        "/_batch",
        json!({"prune": {"labels": {"repo": "ours"}, "meshes": ["default"]}, "dryRun": true}),
    )
    .await;
    assert_eq!(items(&pruned, "outcome"), ["own deleted"]);
    assert_eq!(
        items(
            &post(
                &app,
                "/_rollback",
                json!({"mesh": "default", "revision": start})
            )
            .await,
            "outcome"
        ),
        ["own deleted", "copied skipped"]
    );
}
