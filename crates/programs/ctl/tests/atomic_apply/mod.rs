//! `apply` stores all of its files or nothing, and `--prune` stays within their meshes.

use crate::support::{ApiServer, App, ikadactl, mesh, serve, text};
use axum::{extract::Request, http::StatusCode, middleware::map_request, routing::any};
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Resource};
use ikada_world::Replicator;
use std::sync::mpsc;

fn permission(mesh: &str, name: &str, list: &str) -> String {
    format!(
        "---\n{{type: MeshTrafficPermission, mesh: {mesh}, name: {name}, spec: {{rules: [{{default: \
         {{{list}: [{{spiffeID: {{type: Prefix, value: 'spiffe://{mesh}'}}}}]}}}}]}}}}\n"
    )
}

fn secret(mesh: &str, name: &str, bytes: usize) -> String {
    let data = "AAAA".repeat(bytes / 4);
    format!("---\n{{type: Secret, mesh: {mesh}, name: {name}, data: {data}}}\n")
}

async fn ikada() -> ApiServer {
    serve(App::started(ApiOptions::default()).await).await
}

async fn apply(server: &ApiServer, flags: &str, file: &str) -> (bool, String) {
    run(server, &format!("apply {flags}"), file).await
}

/// Runs a command with a file, unless that is empty. Returns whether it succeeded, and all output.
async fn run(server: &ApiServer, command: &str, file: &str) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("f.yaml"), file).unwrap();
    let flag = if file.is_empty() { "" } else { "-f f.yaml" };
    let line = format!("{command} {flag} --address {}", server.url);
    let words = Vec::from_iter(line.split_whitespace().map(str::to_owned));

    let output = ikadactl(dir.path(), &words).await;
    let printed = text(&output.stdout) + &text(&output.stderr);
    (output.status.success(), printed)
}

fn has(server: &ApiServer, kind: Kind, mesh: &str, name: &str) -> bool {
    server.app.store.world().find(kind, mesh, name).is_some()
}

fn allow_with_misspelt_denial() -> String {
    permission("default", "everybody", "allow") + &permission("defualt", "not-batch", "deny")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_allow_is_not_stored_without_its_denial() {
    let server = ikada().await;
    let before = server.app.store.world().revision();

    for flags in ["--dry-run", ""] {
        let (is_ok, printed) = apply(&server, flags, &allow_with_misspelt_denial()).await;

        assert!(!is_ok, "{printed}");
        assert!(printed.contains("no mesh \"defualt\""), "{printed}");
    }
    assert_eq!(server.app.store.world().revision(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_api_without_batches_gets_single_writes_unless_a_flag_needs_one_write() {
    let mut app = App::started(ApiOptions::default()).await;
    app.router = app.router.route("/_batch", any(StatusCode::NOT_FOUND));
    let server = serve(app).await;
    let file = allow_with_misspelt_denial();
    let is_stored = || has(&server, Kind::MeshTrafficPermission, "default", "everybody");

    let (is_ok, printed) = apply(&server, "--atomic", &file).await;
    assert!(!is_ok && printed.contains("has no /_batch"), "{printed}");
    let (is_ok, printed) = apply(&server, "--dry-run", &file).await;
    assert!(is_ok && printed.contains("has not checked"), "{printed}");
    assert!(!is_stored());

    let (is_ok, printed) = apply(&server, "", &file).await;
    assert!(!is_ok && is_stored(), "{printed}");
    assert!(printed.contains("1 of 2 resources have been"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_may_repeat_a_resource_but_not_contradict_each_other() {
    let server = ikada().await;
    let allow = permission("default", "twice", "allow");
    let deny = permission("default", "twice", "deny");

    let (is_ok, printed) = apply(&server, "", &format!("{allow}{deny}")).await;
    assert!(!is_ok && printed.contains("two different"), "{printed}");

    let (is_ok, printed) = apply(&server, "", &allow.repeat(2)).await;
    assert!(is_ok, "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_changes_of_a_large_folder_must_fit_into_one_write() {
    let server = ikada().await;
    let part = |number: usize| secret("default", &format!("part-{number}"), 1 << 20);
    let folder = String::from_iter((0..5).map(part));

    let (is_ok, printed) = apply(&server, "", &folder).await;
    assert!(!is_ok && printed.contains("--in-parts"), "{printed}");
    assert!(!has(&server, Kind::Secret, "default", "part-0"));

    for number in 0..4 {
        assert!(apply(&server, "", &part(number)).await.0);
    }
    let (is_ok, printed) = apply(&server, "", &folder).await;
    assert!(is_ok, "{printed}");
    assert!(has(&server, Kind::Secret, "default", "part-4"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_exceed_one_write_are_shown_and_can_be_written_in_parts() {
    let server = ikada().await;
    let folder = secret("default", "first", 1 << 20) + &secret("default", "second", 1 << 20);

    let (is_ok, printed) = run(&server, "diff --no-impact", &folder).await;
    assert!(is_ok && printed.contains("takes 2 writes"), "{printed}");

    let (is_ok, printed) = apply(&server, "--in-parts --prune repo=shop", &folder).await;
    assert!(
        is_ok && printed.contains("changed 2 resources"),
        "{printed}"
    );
    assert!(has(&server, Kind::Secret, "default", "second"));
}

/// Policies with long names and many labels, of which 1,000 exceed one write.
fn bulky_timeouts(numbers: std::ops::Range<usize>) -> String {
    let long = "x".repeat(60);
    let labels = Vec::from_iter((0..16).map(|n| format!("{long}{n}: {long}"))).join(", ");
    let spec = "{to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 1h}}]}";
    String::from_iter(numbers.map(|n| {
        format!("---\n{{type: MeshTimeout, name: t-{n}, labels: {{{labels}}}, spec: {spec}}}\n")
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_that_exceeds_one_write_can_be_written_in_parts() {
    let server = ikada().await;
    let store = &server.app.store;
    let count = || store.world().list(Kind::MeshTimeout).count();
    let folder = bulky_timeouts(0..1000);
    assert!(apply(&server, "--in-parts", &folder).await.0);
    let revision = store.world().revision();
    let stored = count();
    assert!(run(&server, "delete", &folder).await.0);

    let rollback = format!("rollback --all --revision {revision}");
    let (is_ok, printed) = run(&server, &rollback, "").await;
    assert!(!is_ok && printed.contains("--in-parts"), "{printed:.900}");
    assert_eq!(count(), stored - 1000);

    let proposals = store.proposals();
    let (is_ok, printed) = run(&server, &format!("{rollback} --in-parts"), "").await;
    assert!(is_ok, "{printed:.900}");
    assert_eq!(store.proposals(), proposals + 2);
    assert_eq!(count(), stored);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_that_exceed_one_write_can_be_written_in_parts() {
    let server = ikada().await;
    let store = &server.app.store;
    let mesh_name = "m".repeat(63);
    let long = vec!["s".repeat(60); 4].join(".");
    let mut stored = vec![mesh(&mesh_name)];
    let mut folder = format!("{{type: Mesh, name: {mesh_name}}}\n");
    for name in (0..5700).map(|number| format!("{long}.{number}")) {
        let key = Key::new(Kind::Secret, &mesh_name, &name);
        stored.push(Resource::new(key, Json::default()));
        folder += &secret(&mesh_name, &name, 4);
    }
    store.preload(stored).await;

    let proposals = store.proposals();
    let (is_ok, printed) = run(&server, "delete --in-parts", &folder).await;
    assert!(is_ok, "{printed:.900}");
    assert_eq!(store.proposals(), proposals + 2);
    assert!(!has(&server, Kind::Mesh, "", &mesh_name));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_warns_of_a_drain_before_it_is_proposed() {
    const WARNING: &str = "closes connections of web (inbound:192.0.2.1:80)";
    const MESH: &str = "{type: Mesh, name: default, mtls: {enabledBackend: ca, backends: [{name: \
                        ca, type: builtin}]}}\n---\n{type: Dataplane, name: web, networking: \
                        {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: web}}]}}";
    const TLS: &str = "{type: MeshTLS, name: tls, spec: {rules: [{default: {mode: Permissive}}]}}";
    let server = ikada().await;
    let is_stored = || has(&server, Kind::MeshTLS, "default", "tls");
    assert!(apply(&server, "", MESH).await.0);

    server.app.store.conditions().refuses_writes = true;
    let (is_ok, printed) = apply(&server, "--yes", TLS).await;
    assert!(!is_ok && printed.contains(WARNING), "{printed}");
    assert!(!is_stored());

    server.app.store.conditions().refuses_writes = false;
    for (command, is_kept) in [("apply --yes", true), ("delete", false)] {
        let (is_ok, printed) = run(&server, command, TLS).await;

        assert!(is_ok, "{command}: {printed}");
        assert_eq!(printed.matches(WARNING).count(), 1, "{command}: {printed}");
        assert_eq!(is_stored(), is_kept);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_requests_does_not_depend_on_the_files() {
    let (sender, requests) = mpsc::channel();
    let mut app = App::started(ApiOptions::default()).await;
    app.router = app.router.layer(map_request(move |request: Request| {
        sender.send(request.method().clone()).ok();
        async { request }
    }));
    let server = serve(app).await;
    let folder = String::from_iter((0..30).map(|n| secret("default", &format!("s-{n}"), 4)));

    for (command, methods) in [
        ("apply", &["GET", "POST"][..]),
        ("apply --prune repo=shop", &["POST"]),
        ("diff", &["POST"]),
        ("delete", &["POST", "POST"]),
        ("delete --ignore-not-found", &["POST", "GET"]),
    ] {
        let (is_ok, printed) = run(&server, command, &folder).await;

        assert!(is_ok, "{command}: {printed}");
        assert_eq!(Vec::from_iter(requests.try_iter()), methods, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_mistake_of_the_files_is_named_with_its_line() {
    let server = ikada().await;
    let misspelt = permission("default", "misspelt", "dney");
    let wrong_labels = "---\n{type: Secret, name: s, labels: [a]}\n";

    for command in ["apply", "apply --prune a=b", "apply --watch 1s", "diff"] {
        for second in [wrong_labels, "---\n{type: Secret}\n"] {
            let (is_ok, printed) = run(&server, command, &format!("{misspelt}{second}")).await;

            let lines = Vec::from_iter(printed.lines());
            assert!(!is_ok, "{command}: {printed}");
            assert!(lines[1].ends_with("is known (f.yaml, line 2)"), "{printed}");
            assert!(lines[2].ends_with("(f.yaml, line 4)"), "{printed}");
            assert_eq!(lines.len(), 4, "{printed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_deletes_only_in_the_meshes_that_its_command_names() {
    let server = ikada().await;
    let folder = |mesh: &str| format!("{{type: Mesh, name: {mesh}}}\n{}", secret(mesh, "key", 4));
    let is_kept = || has(&server, Kind::Secret, "production", "key");
    assert!(
        apply(&server, "--prune repo=shop", &folder("production"))
            .await
            .0
    );

    let (is_ok, printed) = apply(&server, "--prune repo=shop", &folder("staging")).await;
    assert!(
        !is_ok && printed.contains("--prune-mesh production"),
        "{printed}"
    );
    assert!(is_kept() && !has(&server, Kind::Mesh, "", "staging"));

    let named = "--prune repo=shop --prune-mesh production";
    let (is_ok, printed) = apply(&server, named, &folder("staging")).await;
    assert!(is_ok && !is_kept(), "{printed}");
}
