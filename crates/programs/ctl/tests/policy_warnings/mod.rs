//! The warnings about a policy that has no effect, or acts elsewhere.

use crate::support::{App, ikadactl, serve, text};
use ikada_api::ApiOptions;
use serde_json::{Value, json};
use std::fs;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_that_does_nothing_says_so() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let run = async |line: &str| {
        let args: Vec<String> = line
            .split(' ')
            .chain(["--address", &server.url])
            .map(str::to_owned)
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout) + &text(&output.stderr)
    };
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}]);
    let policy = |name: &str, on: &str| {
        json!({
            "type": "MeshTimeout",
            "name": name,
            "spec": {"targetRef": {"kind": "Dataplane", "name": on}, "to": to},
        })
    };
    let networking = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
    });
    let all = json!([
        policy("first", "web"),
        policy("second", "web"),
        policy("typo", "wbe"),
        {"type": "Dataplane", "name": "web", "networking": networking},
    ]);
    fs::write(dir.path().join("all.json"), all.to_string()).unwrap();
    let lost =
        "MeshTimeout \"second\" has no effect now: each of its fields is overridden by first";
    let applied = run("apply -f all.json").await;
    for warning in ["\"second\": it has no effect", "\"typo\": it has no effect"] {
        assert!(applied.contains(warning), "{applied}");
    }
    assert_eq!(applied.matches("has no effect").count(), 2, "{applied}");
    assert!(
        applied.contains("MeshTimeout \"typo\": spec.targetRef: Dataplane \"wbe\" does not exist"),
        "{applied}"
    );
    assert_eq!(
        applied.matches("does not exist").count(),
        1,
        "the Dataplane web comes later in the same file: {applied}"
    );
    assert!(run("inspect meshtimeout second").await.contains(lost));
    let listed = run("inspect idle-policies").await;
    assert!(
        listed.contains("second") && listed.contains("typo"),
        "{listed}"
    );
    run("delete meshtimeout first").await;
    assert!(!run("inspect idle-policies").await.contains("second"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_limit_that_is_shown_on_an_outbound_says_where_it_acts() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let run = async |line: &str| {
        let args: Vec<String> = line
            .split(' ')
            .chain(["--address", &server.url])
            .map(str::to_owned)
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        assert!(output.status.success(), "{output:?}");
        (text(&output.stdout), text(&output.stderr))
    };
    let service = |name: &str| json!({"kuma.io/service": name});
    let dataplane = |name: &str, outbound: Value| {
        let networking = json!({
            "address": "10.0.0.1",
            "inbound": [{"port": 80, "tags": service(name)}],
            "outbound": outbound,
        });
        json!({"type": "Dataplane", "name": name, "networking": networking})
    };
    let limit = json!({
        "type": "RateLimit",
        "name": "slow",
        "sources": [{"match": service("*")}],
        "destinations": [{"match": service("db")}],
        "conf": {"http": {"requests": 1, "interval": "1s"}},
    });
    let all = json!([
        limit,
        dataplane("web", json!([{"port": 81, "tags": service("db")}])),
        dataplane("db", json!([]))
    ]);
    fs::write(dir.path().join("all.json"), all.to_string()).unwrap();
    assert_eq!(
        run("apply -f all.json")
            .await
            .1
            .matches("no proxy has")
            .count(),
        0,
        "db comes later in the same file"
    );
    for (name, is_warned) in [("web", true), ("db", false)] {
        let (shown, warnings) = run(&format!("inspect dataplane {name}")).await;
        assert!(shown.contains("slow"), "{name}: {shown}");
        assert_eq!(
            warnings.contains("acts on the inbounds of the destination"),
            is_warned,
            "{name}: {warnings}"
        );
    }
}
