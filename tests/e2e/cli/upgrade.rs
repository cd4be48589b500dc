//! `check --upgrade` against a node and its backup.

use ikada_harness::{Node, ctl, ctl_ok};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    thread,
};

async fn check(cp: Option<&Node>, flags: &[&str]) -> (i32, String) {
    let output = ctl(cp, &[&["check", "--upgrade"], flags].concat()).await;
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

/// Stores a role that allows less after the upgrade, and returns the path of a backup.
async fn back_up_limited_role(cp: &Node, dir: &Path) -> String {
    let rule = json!({"names": ["web"], "access": ["UPDATE"]});
    let role = json!({"type": "AccessRole", "name": "team", "rules": [rule]});
    cp.api.apply(&role).await.unwrap();
    back_up(cp, dir).await
}

async fn back_up(cp: &Node, dir: &Path) -> String {
    let backup = dir.join("backup.ikada").display().to_string();
    ctl_ok(Some(cp), &["cluster", "snapshot", "save", &backup]).await;
    backup
}

/// Serves a backup as a cluster without roles whose members have these versions, and returns its
/// address.
fn serve_with_versions(backup: &str, versions: &[Option<&str>]) -> String {
    let items = Vec::from_iter(
        versions
            .iter()
            .map(|version| json!({"id": 1, "name": "cp", "version": version})),
    );
    let members = json!({"total": items.len(), "items": items}).to_string();
    let config = json!({
        "apiServer": {"authn": {"anonymousAccess": "none"}},
        "access": {"type": "static"},
    });
    let config = config.to_string();
    let bytes = fs::read(backup).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request: String = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let body = if request.starts_with("GET /cluster/members") {
                members.as_bytes()
            } else if request.starts_with("GET /config") {
                config.as_bytes()
            } else {
                bytes.as_slice()
            };

            let head = "HTTP/1.1 200 OK\r\nconnection: close";
            write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n", body.len()).unwrap();
            stream.write_all(body).unwrap();
        }
    });
    address
}

#[tokio::test]
async fn a_cluster_of_this_release_and_its_backup_need_no_step() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let backup = back_up(&cp, dir.path()).await;

    let (live_code, live) = check(Some(&cp), &[]).await;
    let (saved_code, saved) = check(None, &["--backup", &backup, "-o", "json"]).await;

    assert_eq!(live_code, 0, "{live}");
    assert_eq!(saved_code, 0, "{saved}");
    let report: Value = serde_json::from_str(&saved).unwrap();
    assert_eq!(report["version"], env!("CARGO_PKG_VERSION"));
    let unchecked = report["unchecked"].as_array().unwrap();
    assert!(unchecked.iter().any(|it| it["id"] == "member-versions"));
}

#[tokio::test]
async fn a_new_default_fails_the_upgrade_check_until_the_node_keeps_its_value() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let backup = back_up(&cp, dir.path()).await;
    let older = serve_with_versions(&backup, &[Some("0.6.0")]);
    let file = dir.path().join("cp.yaml").display().to_string();
    let flags = [
        "--address",
        &older,
        "--node-config",
        &file,
        "--ignore=public-metrics",
    ];

    let (unread_code, unread) = check(None, &flags).await;
    fs::write(&file, "{}").unwrap();
    let (failed_code, failed) = check(None, &flags).await;
    fs::write(&file, "access: {type: static}").unwrap();
    let (kept_code, kept) = check(None, &flags).await;

    assert_eq!(unread_code, 3, "{unread}");
    assert_eq!(failed_code, 1, "{failed}");
    assert!(failed.contains("  access:\n    type: static\n"), "{failed}");
    assert_eq!(kept_code, 0, "{kept}");
}

#[tokio::test]
async fn a_step_fails_the_upgrade_check_until_it_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let backup = back_up_limited_role(&cp, dir.path()).await;
    let older = serve_with_versions(&backup, &[Some("0.6.0")]);
    let degraded = serve_with_versions(&backup, &[Some("0.6.0"), None]);

    for (address, flag, expected, wanted) in [
        (&older, "--if-readable", 1, "so it loses Secrets"),
        (&older, "--ignore=role-secrets", 0, "OK: no finding is left"),
        (&degraded, "--if-readable", 1, "that need a step: 1"),
        (
            &degraded,
            "--ignore=role-secrets",
            3,
            "version is not known",
        ),
    ] {
        let others = "--ignore=roles,public-metrics";
        let flags = ["--address", address, others, flag];
        let (code, text) = check(None, &flags).await;

        assert_eq!(code, expected, "{text}");
        assert!(text.contains(wanted), "{text}");
    }
}

#[tokio::test]
async fn the_upgrade_check_sends_an_older_node_through_the_last_release() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let backup = back_up(&cp, dir.path()).await;
    let older = serve_with_versions(&backup, &[Some("0.6.0"), Some("0.5.0")]);
    let others = "--ignore=roles,public-metrics";

    // The chart and the playbook pass `--if-readable`.
    let (code, text) = check(None, &["--address", &older, others, "--if-readable"]).await;

    assert_eq!(code, 1, "{text}");
    assert!(text.contains("the upgrade from 0.5.0"), "{text}");
    assert!(text.contains("it is older than 0.6.0"), "{text}");
    assert!(text.contains("until all members run 0.6.0"), "{text}");
}

#[tokio::test]
async fn the_upgrade_check_is_not_ok_for_what_it_cannot_read() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let damaged = dir.path().join("damaged.ikada").display().to_string();
    fs::write(&damaged, "IKADA").unwrap();
    let generate = "generate user-token --name jane --group team --valid-for 1h";
    let unprivileged = ctl_ok(Some(&cp), &Vec::from_iter(generate.split(' '))).await;

    for (flags, expected) in [
        (&["--token", "wrong"][..], 3),
        (&["--token", unprivileged.trim()], 3),
        (&["--backup", &damaged], 3),
        (&["--backup", &damaged, "--if-readable"], 0),
    ] {
        let (code, text) = check(Some(&cp), flags).await;

        assert_eq!(code, expected, "{text}");
        assert!(text.starts_with("UNKNOWN"), "{text}");
    }
}
