//! The keys of a cluster are replaced under machines that have joined it.

use super::*;

const SERVER_CA: &str = "var/lib/ikada-cp/tls/kuma-cp.crt";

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
    assert!(!node.read(SERVER_CA).contains(&old_ca));
    let late = Host::new(dir.path(), "other-1")?;
    let join =
        format!("ikada-dp join {unused_token} --address 127.0.0.1 --service-port 1 --timeout 1s");
    late.fails(&join, "its CA is not the one").await;

    // The rotation of the mesh's CA needs a stream of each proxy.
    mesh.client.kill_all();
    mesh.client.run(&mesh.join_client).await?;
    node.run("ikadactl ca rotate --mesh default").await?;
    mesh.until_requests(true).await?;
    assert_eq!(mesh.client.read("etc/ikada/dp/app.ca.pem"), old_ca);
    Ok(())
}
