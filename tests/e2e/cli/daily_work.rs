//! `get`, `edit`, `export` and `validate`, and kumactl's configuration file.

use ikada_harness::{NO_DEFAULT_MESH, Node, WAIT_LIMIT, api_url, ctl, ctl_ok, program};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Stdio};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

fn timeout(name: &str, team: &str, idle: &str) -> Value {
    json!({"type": "MeshTimeout", "mesh": "default", "name": name, "labels": {"team": team},
        "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]}})
}

/// `ikadactl` for a user who has only kumactl's configuration.
fn command(home: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program("ikadactl").unwrap());
    command
        .args(args)
        .env("HOME", home)
        .env("TMPDIR", home)
        .env_remove("VISUAL")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

async fn start(home: &Path) -> Node {
    let cp = Node::start(home, &[], &[]).await.unwrap();
    let config = json!({
        "contexts": [{"name": "k", "controlPlane": "k", "defaults": {"mesh": "default"}}],
        "currentContext": "k",
        "controlPlanes": [{"name": "k", "coordinates": {"apiServer": {"url": api_url(&cp)}}}],
    });
    fs::create_dir(home.join(".kumactl")).unwrap();
    fs::write(home.join(".kumactl/config"), config.to_string()).unwrap();
    cp.api.apply(&timeout("a", "shop", "1s")).await.unwrap();
    cp.api.apply(&timeout("b", "bank", "1s")).await.unwrap();
    cp
}

#[tokio::test]
async fn get_selects_by_labels_and_watches_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cp = start(dir.path()).await;
    assert_eq!(
        ctl_ok(
            Some(&cp),
            &["get", "meshtimeouts", "-l", "team", "-o", "name"]
        )
        .await,
        "a\nb\n"
    );
    assert_eq!(
        ctl_ok(
            Some(&cp),
            &[
                "get",
                "meshtimeouts",
                "-l",
                "team in (bank)",
                "-o",
                "jsonpath={.total} {.items[*].name}"
            ]
        )
        .await,
        "1 b"
    );

    let mut watch = command(
        dir.path(),
        &["get", "meshtimeouts", "-l", "team=shop", "-w", "-o", "name"],
    )
    .stdout(Stdio::piped())
    .spawn()
    .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = async || {
        tokio::time::timeout(WAIT_LIMIT, lines.next_line())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    };
    assert_eq!(next().await, "ADDED a");
    cp.api.apply(&timeout("a", "shop", "2s")).await.unwrap();
    assert_eq!(next().await, "MODIFIED a");
    cp.process.kill();
    cp.restart().await.unwrap();
    cp.api.apply(&timeout("b", "shop", "1s")).await.unwrap();
    assert_eq!(next().await, "ADDED b");
    cp.api.apply(&timeout("a", "bank", "2s")).await.unwrap();
    assert_eq!(next().await, "DELETED a");

    let before = fs::read(dir.path().join(".kumactl/config")).unwrap();
    let add = [
        "config",
        "control-planes",
        "add",
        "--name",
        "own",
        "--address",
        &api_url(&cp),
    ];
    assert!(
        command(dir.path(), &add)
            .output()
            .await
            .unwrap()
            .status
            .success()
    );
    assert_eq!(
        fs::read(dir.path().join(".kumactl/config")).unwrap(),
        before
    );
    assert!(
        fs::read_to_string(dir.path().join(".ikadactl/config"))
            .unwrap()
            .contains("name: k")
    );
}

#[tokio::test]
async fn edit_reopens_a_rejected_resource_and_loses_nobodys_change() {
    let dir = tempfile::tempdir().unwrap();
    let cp = start(dir.path()).await;
    let edit = async |script: &str| {
        let file = dir.path().join("editor.sh");
        fs::write(&file, script).unwrap();
        let out = command(dir.path(), &["edit", "meshtimeout", "a"])
            .env("EDITOR", format!("sh {}", file.display()))
            .output()
            .await
            .unwrap();
        String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned()
    };
    let idle = async || {
        ctl_ok(
            Some(&cp),
            &[
                "get",
                "meshtimeout",
                "a",
                "-o",
                "jsonpath={.spec.to[0].default.idleTimeout}",
            ],
        )
        .await
    };
    assert!(edit("true").await.contains("nothing was changed"));
    let second_try = concat!(
        r#"if grep -q '^#! .*soon' "$1"; then sed -i 's/: soon/: 7s/' "$1"; "#,
        r#"else sed -i 's/: 1s/: soon/' "$1"; fi"#
    );
    assert!(edit(second_try).await.contains("edited MeshTimeout"));
    assert_eq!(idle().await, "7s");
    assert!(
        edit(r#"sed -i 's/^name: a/name: c/' "$1""#)
            .await
            .contains("name cannot be changed")
    );

    let other = dir.path().join("other.json");
    fs::write(&other, timeout("a", "shop", "8s").to_string()).unwrap();
    let race = format!(
        "{} apply -f {}; sed -i 's/: 7s/: 9s/' \"$1\"",
        program("ikadactl").unwrap().display(),
        other.display()
    );
    let said = edit(&race).await;
    let kept = said
        .split_once("Your version is in ")
        .unwrap_or_else(|| panic!("{said}"))
        .1
        .trim();
    assert!(
        said.contains("somebody else") && fs::read_to_string(kept).unwrap().contains(": 9s"),
        "{said}"
    );
    assert_eq!(idle().await, "8s");
}

#[tokio::test]
async fn an_export_validates_and_applies_to_the_same_state() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let cp = start(dir.path()).await;
    let exported = ctl_ok(Some(&cp), &["export"]).await;
    assert!(
        exported.contains("team: bank")
            && !exported.contains("Secret")
            && !exported.contains("creationTime"),
        "{exported}"
    );
    let file = dir.path().join("export.yaml");
    let validate = async |text: &str| {
        fs::write(&file, text).unwrap();
        let out = ctl(None, &["validate", "-f", file.to_str().unwrap()]).await;
        (
            out.status.success(),
            String::from_utf8_lossy(&out.stderr).into_owned(),
        )
    };
    let twice = format!("{0}\n---\n{0}\n", timeout("a", "x", "1s"));
    let patch = json!({
        "type": "MeshProxyPatch",
        "name": "p",
        "spec": {
            "default": {
                "appendModifications": [{
                    "cluster": {"operation": "Add", "value": "connectTimeout: [1]"},
                }],
            },
        },
    });
    for (text, why) in [
        (twice, "more than once"),
        (timeout("a", "no spaces", "1s").to_string(), "labels"),
        (patch.to_string(), "value"),
    ] {
        let (is_valid, said) = validate(&text).await;
        assert!(!is_valid && said.contains(why), "{why}: {said}");
    }
    let (is_valid, said) = validate(&exported).await;
    assert!(is_valid, "{said}");
    let env = [("KUMA_MULTIZONE_ZONE_NAME", "another"), NO_DEFAULT_MESH];
    let empty = Node::start(other.path(), &env, &[]).await.unwrap();
    ctl_ok(Some(&empty), &["apply", "-f", file.to_str().unwrap()]).await;
    assert_eq!(ctl_ok(Some(&empty), &["export"]).await, exported);
}

#[tokio::test]
async fn export_and_diff_show_no_key_and_a_skipped_directory_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let cp = start(dir.path()).await;
    let patch = |password: &str| {
        let value = format!(
            "name: c\nmetadata: {{filterMetadata: {{app: {{password: {{inlineString: \
             {password}}}}}}}}}"
        );
        json!({
            "type": "MeshProxyPatch",
            "mesh": "default",
            "name": "p",
            "spec": {
                "default": {
                    "appendModifications": [{"cluster": {"operation": "Add", "value": value}}],
                },
            },
        })
    };
    cp.api.apply(&patch("hunter2")).await.unwrap();
    let folder = dir.path().join("policies");
    let exported = ctl_ok(Some(&cp), &["export"]).await;
    assert!(
        exported.contains("MeshProxyPatch") && !exported.contains("hunter2"),
        "{exported}"
    );
    fs::create_dir_all(folder.join("team")).unwrap();
    fs::write(folder.join("all.yaml"), exported).unwrap();
    ctl_ok(Some(&cp), &["apply", "-f", folder.to_str().unwrap()]).await;
    assert!(
        ctl_ok(Some(&cp), &["export", "--include-secrets"])
            .await
            .contains("hunter2"),
        "the stand-in did not keep the key"
    );

    fs::write(folder.join("all.yaml"), patch("hunter3").to_string()).unwrap();
    fs::write(
        folder.join("team/more.yaml"),
        timeout("c", "shop", "1s").to_string(),
    )
    .unwrap();
    let out = ctl(Some(&cp), &["diff", "-f", folder.to_str().unwrap()]).await;
    let said = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    assert!(
        said.contains("would be updated")
            && said.contains("is not read: a directory within")
            && !said.contains("hunter"),
        "{said}"
    );
}
