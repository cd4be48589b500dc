//! What `init` installs, what `init --restore` brings back, and what `leave` keeps.

use super::{Host, TIMEOUT};
use anyhow::{Context, Result};
use ikada_harness::{init, wait_until};
use serde_json::json;
use std::{fs, path::PathBuf};

impl Host {
    async fn first_backup(&self) -> Result<PathBuf> {
        let find = || {
            let files = fs::read_dir(self.root.join("var/backups/ikada")).ok()?;
            let mut paths = files.flatten().map(|entry| entry.path());
            paths.find(|path| path.extension().is_some_and(|it| it == "ikada"))
        };
        wait_until("a backup exists", TIMEOUT, || async { find().is_some() }).await?;
        find().context("the backup is gone")
    }

    /// Asserts that a user to whom nothing was granted cannot delete the mesh's permission.
    async fn denies_a_new_user(&self) -> Result<()> {
        let generate = "ikadactl generate user-token --name jane --group team --valid-for 1h";
        fs::write(self.root.join("jane"), self.run(generate).await?.stdout)?;

        let port = &self.variables["KUMA_API_SERVER_HTTP_PORT"];
        let delete = format!(
            "ikadactl delete meshtrafficpermission allow-mesh --token-file jane --address \
             http://localhost:{port}"
        );
        self.fails(&delete, "Access Denied").await;
        Ok(())
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.root.join(path);
        fs::create_dir_all(path.with_file_name(""))?;
        Ok(fs::write(path, text)?)
    }
}

/// A busy test machine can have a slow disk, or one that is nearly full.
const CHECK: &str = "ikadactl check --ignore disks";
const GET_MESH: &str = "ikadactl get mesh default -o yaml";

#[tokio::test]
async fn a_plain_init_is_safe_and_a_second_one_changes_no_mesh() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;

    let printed = node.run("ikada-cp init").await?.stderr;
    node.first_backup().await?;
    let check = node.run(CHECK).await?.stdout;
    let mesh = node.run(GET_MESH).await?.stdout;

    assert!(printed.contains("mesh default, with mTLS"), "{printed}");
    assert!(!check.contains("Note:"), "{check}");
    assert!(mesh.contains("ikada.io/plain-text: forbidden"), "{mesh}");
    node.denies_a_new_user().await?;
    let is_audited = || async { node.read("var/log/ikada-cp/audit.log").contains("denied") };
    wait_until("the denial is in the audit log", TIMEOUT, is_audited).await?;

    node.run("ikadactl delete meshtrafficpermission allow-mesh")
        .await?;
    node.kill_all();
    node.run("ikada-cp init --production").await?;

    assert_eq!(node.run(GET_MESH).await?.stdout, mesh);
    let permissions = node.run("ikadactl get meshtrafficpermissions").await?;
    assert!(!permissions.stdout.contains("allow-mesh"));
    Ok(())
}

#[tokio::test]
async fn the_flags_shape_the_first_mesh_of_a_global() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "global-1")?;

    node.run("ikada-cp init --global --production --deny-by-default")
        .await?;

    let mesh = node.run(GET_MESH).await?.stdout;
    assert!(mesh.contains("expiration: 120h"), "{mesh}");
    let permissions = node.run("ikadactl get meshtrafficpermissions").await?;
    assert!(!permissions.stdout.contains("allow-mesh"));
    node.run("ikadactl get accessaudit all").await?;
    node.run("ikadactl get hostnamegenerator own-zone-universal-mesh-service")
        .await?;
    Ok(())
}

#[tokio::test]
async fn the_installation_reaches_joining_nodes_and_every_mesh() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let first = Host::new(dir.path(), "cp-1")?;
    let second = Host::new(dir.path(), "cp-2")?;

    let join = first.run("ikada-cp init").await?.stdout;
    first.first_backup().await?;
    let check = first.run(CHECK).await?.stdout;
    assert!(!check.contains("Note:"), "{check}");

    second.run(&join).await?;
    second.first_backup().await?;
    second.denies_a_new_user().await?;
    let is_audited = || async { second.read("var/log/ikada-cp/audit.log").contains("denied") };
    wait_until(
        "the denial is in that node's audit log",
        TIMEOUT,
        is_audited,
    )
    .await?;
    let status = second.run("ikadactl cluster status").await?.stdout;
    assert!(!status.contains("differs"), "{status}");

    for _ in ["created", "applied again"] {
        second.apply(json!({"type": "Mesh", "name": "two"})).await?;
        let mesh = second.run("ikadactl get mesh two -o yaml").await?.stdout;
        assert!(mesh.contains("ikada.io/plain-text: forbidden"), "{mesh}");
    }
    let initial = "ikadactl get meshretry mesh-retry-all-two --mesh two -o yaml";
    let policy = second.run(initial).await?.stdout;
    assert!(policy.contains("ikada.io/precedence: lowest"), "{policy}");
    Ok(())
}

#[tokio::test]
async fn a_restore_brings_back_the_name_and_the_roles_or_does_not_serve() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let old = Host::new(dir.path(), "old")?;
    let new = Host::new(dir.path(), "new")?;
    let by_hand = Host::new(dir.path(), "by-hand")?;
    let key = old.run("ikadactl generate encryption-key").await?.stdout;
    old.write("keys", &key)?;
    let keys = old.root.join("keys").display().to_string();
    let settings =
        json!({"store": {"encryption": {"keyFile": keys}}, "dnsServer": {"domain": "own"}});
    old.write("etc/ikada/cp.d/own.yaml", &settings.to_string())?;
    old.run("ikada-cp init --zone east --tls-name cp.example.org")
        .await?;
    let backup = old.first_backup().await?.display().to_string();
    old.kill_all();

    new.fails(&format!("ikada-cp init --restore {backup}"), "is encrypted")
        .await;
    new.fails(&format!("ikada-cp init --restore {keys}"), "not a backup")
        .await;
    assert!(!new.root.join("etc/ikada/cp.yaml").exists());

    let restore = format!("ikada-cp init --restore {backup} --encryption-key-file {keys}");
    let join = new.run(&restore).await?.stdout;
    assert!(join.starts_with("ikada-cp join "), "{join}");
    let file = new.read("etc/ikada/cp.yaml");
    for part in [
        "name: east",
        "domain: own",
        "cp.example.org",
        "encryption-keys",
    ] {
        assert!(file.contains(part), "{part}: {file}");
    }
    new.denies_a_new_user().await?;
    new.fails(&restore, "has the data of a node").await;

    by_hand
        .run(&format!(
            "ikadactl cluster snapshot restore {backup} --data-dir data --encryption-key-file {keys}"
        ))
        .await?;
    by_hand.write("cp.yaml", &settings.to_string())?;
    for needed in ["localhostIsAdmin: false", "multizone.zone.name: \"east\""] {
        by_hand
            .fails("ikada-cp run --config-file cp.yaml --data-dir data", needed)
            .await;
    }
    Ok(())
}

#[tokio::test]
async fn sections_can_be_appended_and_leave_keeps_what_is_the_operators() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    node.run("ikada-cp init").await?;
    let backup = node.first_backup().await?;

    // A script may append sections that `init` writes too.
    let appended = node.read("etc/ikada/cp.yaml") + "access:\n  type: rbac\nbackup: {keep: 3}\n";
    node.write("etc/ikada/cp.yaml", &appended)?;
    node.write("etc/ikada/cp.d/own.yaml", "log: {level: debug}")?;
    node.write("var/lib/ikada-cp/notes", "mine")?;
    node.kill_all();
    node.run("ikada-cp init").await?;
    node.denies_a_new_user().await?;

    node.run("ikada-cp leave --force").await?;

    assert!(backup.exists());
    assert!(!node.root.join("etc/ikada/cp.yaml").exists());
    assert_eq!(node.read("etc/ikada/cp.yaml.saved"), appended);
    assert_eq!(node.read("etc/ikada/cp.d/own.yaml"), "log: {level: debug}");
    assert_eq!(node.read("var/lib/ikada-cp/notes"), "mine");
    assert_eq!(fs::read_dir(node.root.join("var/lib/ikada-cp"))?.count(), 1);
    Ok(())
}
