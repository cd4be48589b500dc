//! Checks, scheduled backups and support bundles, against running control planes.

use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_harness::{Cluster, Node, WAIT_LIMIT, Wait, ctl, ctl_ok, wait_until};
use serde_json::{Value, json};
use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

/// Runs `ikadactl check` until its exit code and one topic's findings are as expected. Returns the
/// report.
async fn check_shows(cp: &Node, code: i32, topic: &str, text: &str) -> Value {
    let what = format!("a {topic} finding with {text:?} and exit code {code}");
    let wait = Wait::new(&what, WAIT_LIMIT).every(Duration::from_millis(200));
    loop {
        let out = ctl(Some(cp), &["check", "-o", "json"]).await;
        let report: Value = serde_json::from_slice(&out.stdout).unwrap();
        let found = report["checks"]
            .as_array()
            .unwrap()
            .iter()
            .find(|check| check["topic"] == topic);
        if out.status.code() == Some(code)
            && found.is_some_and(|check| check.to_string().contains(text))
        {
            return report;
        }
        wait.retry(&format!("{report:#}")).await.unwrap();
    }
}

fn backups(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let mut all: Vec<PathBuf> = all
        .filter(|path| path.extension().is_some_and(|ending| ending == "ikada"))
        .collect();
    all.sort();
    all
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn a_node_without_quorum_is_checked_and_backed_up() {
    let mut cluster = Cluster::start(3).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    // Each node reports its own open ports, so this shows that the third was asked.
    check_shows(&cluster.nodes[0], 1, "ports", "(cp-3)").await;
    check_shows(&cluster.nodes[1], 1, "backups", r#""status":"ok""#).await;
    assert!(
        ctl_ok(
            Some(&cluster.nodes[2]),
            &["check", "--ignore", "ports,disks"]
        )
        .await
        .starts_with("OK: ")
    );
    cluster.nodes[0]
        .api
        .apply(&json!({"type": "GlobalSecret", "name": "last-write", "data": "eA=="}))
        .await
        .unwrap();

    cluster.nodes[2].process.kill();
    check_shows(&cluster.nodes[0], 1, "quorum", "does not answer").await;
    check_shows(&cluster.nodes[2], 3, "api", "another node").await;
    cluster.nodes[1].process.kill();
    let read = String::from_utf8(
        ctl(Some(&cluster.nodes[0]), &["get", "meshes"])
            .await
            .stderr,
    )
    .unwrap();
    assert!(
        read.contains("quorum: 2 of 3 voters")
            && read.contains("--read stale")
            && !read.contains('{'),
        "{read}"
    );
    let url = format!(
        "http://127.0.0.1:{}/metrics",
        cluster.nodes[0].ports.diagnostics
    );
    let names_no_leader = || async {
        let metrics = reqwest::get(&url).await.unwrap().text().await.unwrap();
        let is_zero = |name: &str| {
            metrics
                .lines()
                .any(|line| line.starts_with(name) && line.ends_with(" 0"))
        };
        ["leader{", "raft_leader{", "ikada_cluster_writable{"]
            .into_iter()
            .all(is_zero)
    };
    wait_until("the metrics name no leader", WAIT_LIMIT, names_no_leader)
        .await
        .unwrap();
    // The survivor restarts too: it never becomes ready, and still writes a scheduled backup after
    // a while.
    let survivor = &mut cluster.nodes[0];
    survivor.process.kill();
    survivor.set("IKADA_BACKUP_DIRECTORY", text(dir.path()));
    survivor.relaunch().unwrap();
    assert_eq!(
        check_shows(survivor, 2, "quorum", "cluster recover").await["stale"],
        true
    );

    let file = dir.path().join("manual");
    let refused = ctl(
        Some(&*survivor),
        &["cluster", "snapshot", "save", text(&file)],
    )
    .await;
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("--read stale"),
        "{refused:?}"
    );
    ctl_ok(
        Some(&*survivor),
        &[
            "--read",
            "stale",
            "cluster",
            "snapshot",
            "save",
            text(&file),
        ],
    )
    .await;
    let bundle = dir.path().join("bundle.tar.gz");
    ctl_ok(Some(&*survivor), &["support-bundle", text(&bundle)]).await;
    assert!(unpacked(&bundle).contains("resources/meshes.json"));
    let folder = dir.path();
    wait_until("a scheduled backup", WAIT_LIMIT, || async {
        !backups(folder).is_empty()
    })
    .await
    .unwrap();

    let home = dir.path().join("restored");
    fs::create_dir(&home).unwrap();
    ctl_ok(
        None,
        &[
            "cluster",
            "snapshot",
            "restore",
            text(&backups(folder)[0]),
            "--data-dir",
            text(&home.join("data")),
        ],
    )
    .await;
    let restored = Node::start(&home, &[], &[]).await.unwrap();
    assert_eq!(
        restored.api.get("/meshes/default").await.unwrap().status,
        200
    );
}

#[tokio::test]
async fn encrypted_backups_recover_from_a_failure_and_restore() {
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("keys");
    let folder = dir.path().join("backups");
    fs::write(&keys, ctl_ok(None, &["generate", "encryption-key"]).await).unwrap();
    fs::write(&folder, "a file is in the way").unwrap();
    let key_file = ("IKADA_STORE_ENCRYPTION_KEY_FILE", text(&keys));
    let env = [
        key_file,
        ("IKADA_BACKUP_DIRECTORY", text(&folder)),
        ("IKADA_BACKUP_INTERVAL", "1s"),
        ("IKADA_BACKUP_KEEP", "2"),
    ];
    let mut cp = Node::start(dir.path(), &env, &[]).await.unwrap();
    cp.api
        .apply(&json!({"type": "GlobalSecret", "name": "kept", "data": "eA=="}))
        .await
        .unwrap();
    check_shows(&cp, 1, "backups", "the last backup failed").await;
    fs::remove_file(&folder).unwrap();
    check_shows(&cp, 0, "backups", r#""status":"ok""#).await;
    let first = backups(&folder).remove(0);
    wait_until("the first backup is pruned", WAIT_LIMIT, || async {
        !first.exists()
    })
    .await
    .unwrap();
    let metrics = reqwest::get(format!("http://127.0.0.1:{}/metrics", cp.ports.diagnostics))
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    for name in [
        "ikada_backup_failures_total",
        "ikada_backup_last_success_timestamp_seconds",
        "ikada_backup_size_bytes",
    ] {
        assert!(
            metrics
                .lines()
                .any(|line| line.starts_with(name) && !line.ends_with(" 0")),
            "{name}"
        );
    }
    cp.process.kill();

    let newest = backups(&folder).pop().unwrap();
    let locked = ctl(None, &["cluster", "snapshot", "verify", text(&newest)]).await;
    assert!(
        String::from_utf8_lossy(&locked.stderr).contains("--encryption-key-file"),
        "{locked:?}"
    );
    assert!(
        ctl_ok(
            None,
            &[
                "cluster",
                "snapshot",
                "verify",
                text(&newest),
                "--encryption-key-file",
                text(&keys)
            ]
        )
        .await
        .contains("is intact")
    );
    let home = dir.path().join("restored");
    fs::create_dir(&home).unwrap();
    ctl_ok(
        None,
        &[
            "cluster",
            "snapshot",
            "restore",
            text(&newest),
            "--data-dir",
            text(&home.join("data")),
            "--encryption-key-file",
            text(&keys),
        ],
    )
    .await;
    let restored = Node::start(&home, &[key_file], &[]).await.unwrap();
    assert_eq!(
        restored
            .api
            .get("/global-secrets/kept")
            .await
            .unwrap()
            .status,
        200
    );
}

/// A tar file is its names and contents, one after another.
fn unpacked(bundle: &Path) -> String {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(bundle).unwrap())
        .read_to_end(&mut bytes)
        .unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[tokio::test]
async fn a_support_bundle_holds_none_of_the_planted_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(
        dir.path(),
        &[("KUMA_STORE_POSTGRES_PASSWORD", "planted-password")],
        &[],
    )
    .await
    .unwrap();
    let ca = ikada_pki::identity_ca("default", SystemTime::now()).unwrap();
    let provided = |name: &str, key: Value| {
        json!({
            "name": name,
            "type": "provided",
            "conf": {"cert": {"inlineString": ca.cert_pem}, "key": key},
        })
    };
    let mesh = |name: &str, backend: Value| {
        json!({
            "type": "Mesh",
            "name": name,
            "mtls": {"enabledBackend": backend["name"], "backends": [backend]},
        })
    };
    let policy = |kind: &str, spec: Value| {
        json!({
            "type": kind,
            "mesh": "default",
            "name": "visible-name",
            "spec": spec,
        })
    };
    let header = json!([{"name": "x-anything", "value": "planted-header"}]);
    let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": header}});
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/visible-path"}}],
        "default": {"filters": [filter]},
    });
    let patches = json!([
        {"cluster": {"operation": "Add", "value": "name: planted-patch\nconnectTimeout: 5s"}},
        {
            "cluster": {
                "operation": "Patch",
                "jsonPatches": [{
                    "op": "add",
                    "path": "/altStatName",
                    "value": "planted-json-patch",
                }],
            },
        },
    ]);
    let any = json!([{"match": {"kuma.io/service": "*"}}]);
    let health = json!({
        "interval": "1s",
        "timeout": "1s",
        "unhealthyThreshold": 1,
        "healthyThreshold": 1,
        "http": {
            "path": "/",
            "requestHeadersToAdd": [{
                "header": {"key": "x-anything", "value": "planted-legacy-header"},
            }],
        },
    });
    for resource in [
        mesh("default", json!({"name": "own", "type": "builtin"})),
        mesh(
            "text",
            provided("text", json!({"inlineString": ca.key_pem})),
        ),
        mesh(
            "encoded",
            provided("base64", json!({"inline": STANDARD.encode(&ca.key_pem)})),
        ),
        json!({
            "type": "Secret",
            "mesh": "default",
            "name": "visible-name",
            "data": STANDARD.encode("planted-secret"),
        }),
        json!({
            "type": "GlobalSecret",
            "name": "visible-name",
            "data": STANDARD.encode("planted-global-secret"),
        }),
        json!({
            "type": "HealthCheck",
            "mesh": "default",
            "name": "visible-name",
            "sources": any,
            "destinations": any,
            "conf": health,
        }),
        policy(
            "MeshHTTPRoute",
            json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": [rule]}]}),
        ),
        policy(
            "MeshProxyPatch",
            json!({"default": {"appendModifications": patches}}),
        ),
        policy(
            "MeshTrace",
            json!({
                "default": {
                    "backends": [{
                        "type": "Zipkin",
                        "zipkin": {
                            "url": "http://me:planted-url@zipkin.test:9411/spans?key=planted-query",
                        },
                    }],
                },
            }),
        ),
    ] {
        cp.api.apply(&resource).await.unwrap();
    }
    let tokens = [
        cp.api.dataplane_token("default", "web").await.unwrap(),
        ctl_ok(Some(&cp), &["cluster", "join-token", "create"]).await,
        ctl_ok(
            Some(&cp),
            &[
                "generate",
                "zone-token",
                "--zone",
                "west",
                "--valid-for",
                "1h",
            ],
        )
        .await,
        ctl_ok(
            Some(&cp),
            &[
                "generate",
                "user-token",
                "--name",
                "me",
                "--group",
                "mesh-system:admin",
                "--valid-for",
                "1h",
            ],
        )
        .await,
        ctl_ok(Some(&cp), &["enroll", "web", "--port", "8080"]).await,
    ];
    let log = dir.path().join("sidecar.log");
    let bundle = dir.path().join("bundle.tar.gz");
    fs::write(
        &log,
        format!("visible-line\n{}\n{}", tokens.join("\n"), ca.key_pem),
    )
    .unwrap();
    let diagnostics = format!("http://127.0.0.1:{}", cp.ports.diagnostics);
    ctl_ok(
        Some(&cp),
        &[
            "support-bundle",
            text(&bundle),
            "--log",
            text(&log),
            "--diagnostics",
            &diagnostics,
            "--token",
            tokens[3].trim(),
        ],
    )
    .await;

    let content = unpacked(&bundle);
    for visible in [
        "visible-name",
        "visible-path",
        "visible-line",
        "zipkin.test",
        "raft_term",
        "check.txt",
        "admin-user-token",
    ] {
        assert!(content.contains(visible), "{visible} is missing");
    }
    let mut secrets: Vec<String> = vec![
        "planted-".to_owned(),
        "PRIVATE KEY".to_owned(),
        STANDARD.encode(&ca.key_pem),
    ];
    secrets.extend(
        ca.key_pem
            .lines()
            .filter(|line| line.len() == 64)
            .map(str::to_owned),
    );
    secrets.extend(
        tokens
            .iter()
            .map(|token| token[token.len() - 40..].trim().to_owned()),
    );
    for path in ["/meshes/default/secrets", "/global-secrets"] {
        let stored = cp.api.get(path).await.unwrap().json().unwrap();
        secrets.extend(
            stored["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|secret| secret["data"].as_str().unwrap().to_owned()),
        );
    }
    for secret in secrets {
        assert!(
            !content.contains(&secret),
            "the bundle has {:?}",
            content.lines().find(|line| line.contains(&secret))
        );
    }
}
