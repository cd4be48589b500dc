//! `check --upgrade` against a node and its backup.

use ikada_harness::{Node, ctl, ctl_ok};
use serde_json::{Value, json};
use std::fs;

async fn check(cp: Option<&Node>, flags: &[&str]) -> (i32, String) {
    let output = ctl(cp, &[&["check", "--upgrade"], flags].concat()).await;
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[tokio::test]
async fn a_cluster_and_its_backup_get_the_same_upgrade_report() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    assert_eq!(check(Some(&cp), &[]).await.0, 0);

    let rule = json!({"names": ["web"], "access": ["VIEW_STATS"]});
    let role = json!({"type": "AccessRole", "name": "team", "rules": [rule]});
    cp.api.apply(&role).await.unwrap();
    let backup = dir.path().join("backup.ikada").display().to_string();
    ctl_ok(Some(&cp), &["cluster", "snapshot", "save", &backup]).await;

    let live = check(Some(&cp), &["-o", "json"]).await;
    let report: Value = serde_json::from_str(&live.1).unwrap();
    assert_eq!(report["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(
        check(None, &["--backup", &backup, "-o", "json"]).await,
        live
    );
    assert_eq!(check(Some(&cp), &["--if-readable"]).await.0, live.0);
    assert_eq!(check(Some(&cp), &["--ignore", "role-limits"]).await.0, 0);
}

#[tokio::test]
async fn the_upgrade_check_is_not_ok_for_what_it_cannot_read() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let damaged = dir.path().join("damaged.ikada").display().to_string();
    fs::write(&damaged, "IKADA").unwrap();

    for (flags, expected) in [
        (&["--token", "wrong"][..], 3),
        (&["--backup", &damaged], 3),
        (&["--backup", &damaged, "--if-readable"], 0),
    ] {
        let (code, text) = check(Some(&cp), flags).await;

        assert_eq!(code, expected, "{text}");
        assert!(text.starts_with("UNKNOWN"), "{text}");
    }
}
