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

/// Stores a role that allows less since 0.5.0, and returns the path of a backup.
async fn back_up_limited_role(cp: &Node, dir: &Path) -> String {
    let rule = json!({"names": ["web"], "access": ["VIEW_STATS"]});
    let role = json!({"type": "AccessRole", "name": "team", "rules": [rule]});
    cp.api.apply(&role).await.unwrap();

    let backup = dir.join("backup.ikada").display().to_string();
    ctl_ok(Some(cp), &["cluster", "snapshot", "save", &backup]).await;
    backup
}

/// Serves a backup as a cluster whose members have these versions, and returns its address.
fn serve_with_versions(backup: &str, versions: &[Option<&str>]) -> String {
    let items = Vec::from_iter(
        versions
            .iter()
            .map(|version| json!({"id": 1, "name": "cp", "version": version})),
    );
    let members = json!({"total": items.len(), "items": items}).to_string();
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
async fn no_upgrade_note_applies_to_a_cluster_of_this_release_or_its_backup() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let backup = back_up_limited_role(&cp, dir.path()).await;

    let (live_code, live) = check(Some(&cp), &[]).await;
    let (saved_code, saved) = check(None, &["--backup", &backup, "-o", "json"]).await;

    assert_eq!(live_code, 0, "{live}");
    assert!(live.contains("ikadactl of a later release"), "{live}");
    assert_eq!(saved_code, 0, "{saved}");
    let report: Value = serde_json::from_str(&saved).unwrap();
    assert_eq!(report["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(report["unchecked"][0]["id"], "member-versions");
}

#[tokio::test]
async fn a_step_fails_the_upgrade_check_until_it_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let backup = back_up_limited_role(&cp, dir.path()).await;
    let older = serve_with_versions(&backup, &[Some("0.4.0")]);
    let degraded = serve_with_versions(&backup, &[Some("0.4.0"), None]);

    for (address, flag, expected, wanted) in [
        (&older, "--if-readable", 1, "now limits VIEW_STATS"),
        (&older, "--ignore=role-limits", 0, "OK: no finding is left"),
        (&degraded, "--if-readable", 1, "that need a step: 1"),
        (&degraded, "--ignore=role-limits", 3, "version is not known"),
    ] {
        let flags = ["--address", address, "--ignore=skipped-release", flag];
        let (code, text) = check(None, &flags).await;

        assert_eq!(code, expected, "{text}");
        assert!(text.contains(wanted), "{text}");
    }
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
