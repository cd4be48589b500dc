//! The keys of a cluster are replaced under machines that have joined it.

use super::*;
use std::time::SystemTime;

const SERVER_CA: &str = "var/lib/ikada-cp/tls/kuma-cp.crt";
const ROTATE: &str = "ikadactl ca rotate --cluster --yes";

impl Host {
    async fn until_status_has(&self, text: &str) -> Result<String> {
        let status =
            || async { anyhow::Ok(self.run("ikadactl ca status --cluster").await?.stdout) };
        let has_text = || async { status().await.is_ok_and(|it| it.contains(text)) };
        wait_until(text, TIMEOUT, has_text).await?;
        status().await
    }

    async fn backup_since(&self, time: SystemTime) -> Result<PathBuf> {
        let is_new = |file: &PathBuf| {
            let written = file.metadata().and_then(|it| it.modified());
            file.extension().is_some_and(|it| it == "ikada") && written.is_ok_and(|at| at > time)
        };
        let find = || {
            let files = fs::read_dir(self.root.join("var/backups/ikada")).ok()?;
            files.flatten().map(|file| file.path()).find(is_new)
        };
        wait_until("a new backup exists", TIMEOUT, || async {
            find().is_some()
        })
        .await?;
        find().context("the backup is gone")
    }
}

#[tokio::test]
async fn a_joined_machine_keeps_the_new_keys_of_its_cluster_over_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), "").await?;
    let node = &mesh.node;
    let old_ca = node.read(SERVER_CA);
    let unused_token = node.run("ikadactl enroll other --port 80").await?.stdout;
    node.fails("ikadactl ca rotate --cluster", "add --yes")
        .await;

    let started = node.run("ikadactl ca start --cluster --yes").await?;
    let resumed = node.run("ikadactl ca rotate --cluster").await?;

    assert!(
        !started.stdout.contains("cannot follow"),
        "{}",
        started.stdout
    );
    assert!(resumed.stdout.contains("ca rotate --mesh default"));
    let mut lines = resumed.stdout.lines();
    let ended = lines.find(|line| line.contains("Enrollment tokens that have ended"));
    assert!(ended.is_some_and(|line| line.contains("(other)")));
    assert!(!node.read(SERVER_CA).contains(&old_ca));
    let late = Host::new(dir.path(), "other-1")?;
    let join =
        format!("ikada-dp join {unused_token} --address 127.0.0.1 --service-port 1 --timeout 1s");
    late.fails(&join, "its CA is not the one").await;

    // The manual has the operator append a root, before the nodes get certificates of it.
    let root = ikada_pki::server_ca("operator", SystemTime::now())?.cert_pem;
    let edited = format!("{old_ca}{root}");
    fs::write(mesh.client.root.join("etc/ikada/dp/app.ca.pem"), &edited)?;

    // The rotation of the mesh's CA needs a stream of each proxy.
    mesh.client.kill_all();
    mesh.client.run(&mesh.join_client).await?;
    node.run("ikadactl ca rotate --mesh default").await?;
    mesh.until_requests(true).await?;
    assert_eq!(mesh.client.read("etc/ikada/dp/app.ca.pem"), edited);
    Ok(())
}

#[tokio::test]
async fn a_rotation_waits_for_a_machine_that_reboots_and_cannot_save_at_first() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), "").await?;
    let node = &mesh.node;

    // One machine leaves for good, and the other one shuts down in good order.
    mesh.server.run("ikada-dp leave").await?;
    let pid = mesh.client.read("run/ikada-dp@app.service.pid");
    let pid = pid.lines().next().context("no pid")?.parse()?;
    kill(Pid::from_raw(pid), Signal::SIGTERM)?;
    let are_deregistered = || async {
        let listed = node.run("ikadactl get dataplanes").await;
        listed.is_ok_and(|it| !it.stdout.contains("web-1") && !it.stdout.contains("app-1"))
    };
    wait_until("both are deregistered", TIMEOUT, are_deregistered).await?;

    let abort = async {
        let status = node.until_status_has("offline: 1 (app-1)").await?;
        ensure!(!status.contains("web-1"), "{status}");
        node.run("ikadactl ca abort --cluster").await
    };
    let ((), aborted) = tokio::join!(node.fails(ROTATE, "the rotation was aborted"), abort);
    aborted?;
    node.until_status_has("No rotation is under way").await?;

    let obstacle = mesh
        .client
        .root
        .join("var/lib/ikada-dp/app/server-cas.json");
    fs::create_dir(&obstacle)?;
    let boot = async {
        node.until_status_has("offline: 1 (app-1)").await?;
        mesh.client.run(&mesh.join_client).await?;
        let has_failed = || async {
            let log = mesh.client.read("var/log/ikada-dp@app.service.log");
            log.contains("cannot follow the new keys")
        };
        wait_until("the proxy cannot save the CA", TIMEOUT, has_failed).await?;
        node.until_status_has("behind: 1 (app-1)").await?;
        anyhow::Ok(fs::remove_dir(&obstacle)?)
    };
    tokio::try_join!(node.run(ROTATE), boot)?;

    // The cluster is lost, and the machine loses its power.
    let backup = node.backup_since(SystemTime::now()).await?;
    node.kill_all();
    mesh.client.kill_all();
    fs::rename(node.root.join("var/lib/ikada-cp"), dir.path().join("lost"))?;
    node.run(&format!("ikada-cp init --restore {}", backup.display()))
        .await?;

    let joined = mesh.client.run(&mesh.join_client).await?.stderr;
    assert!(!joined.contains("unverified"), "{joined}");
    Ok(())
}
