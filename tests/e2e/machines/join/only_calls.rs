//! A service that is enrolled without a port.

use super::{Host, Mesh, TIMEOUT};
use anyhow::Result;
use ikada_harness::{apps::get, free_port, wait_until};
use serde_json::{Value, json};

async fn read(node: &Host, command: &str) -> Result<Value> {
    let printed = node.run(&format!("ikadactl {command} -o json")).await?;
    Ok(serde_json::from_str(&printed.stdout)?)
}

#[tokio::test]
async fn a_service_without_a_port_calls_under_its_own_identity() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), "").await?;
    let node = &mesh.node;
    let host = Host::new(dir.path(), "batch-1")?;
    let web = read(node, "get meshservice web").await?;
    let web_port = &web["spec"]["ports"][0]["port"];
    let local = free_port()?;

    let enrolled = node.run("ikadactl enroll batch").await?;
    let join = format!(
        "ikada-dp join {} --name batch-1 --address 127.0.0.1 --outbound {local}:web:{web_port}",
        enrolled.stdout
    );
    host.run(&join).await?;

    assert!(enrolled.stderr.contains("Warning: batch has no port"));
    let is_allowed = || async { get(local, "/").await.is_ok_and(|it| it.app == "web") };
    wait_until("batch reaches web", TIMEOUT, is_allowed).await?;
    node.fails("ikadactl get meshservice batch", "batch").await;

    let batch = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/batch"}});
    let spec = json!({"rules": [{"default": {"deny": [batch]}}]});
    node.apply(
        json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "no", "spec": spec}),
    )
    .await?;
    let is_denied = || async { !is_allowed().await };
    wait_until("batch is denied", TIMEOUT, is_denied).await?;
    mesh.until_requests(true).await?;

    // The next token adds a port, which the first one then cannot take away.
    let port = free_port()?;
    let with_port = format!("ikadactl enroll batch --port {port}");
    let token = node.run(&with_port).await?.stdout;
    host.run(&format!("ikada-dp join {token} --service-port 1"))
        .await?;

    host.fails(&join, "no port").await;
    node.fails("ikadactl enroll batch", &format!("add --port {port}"))
        .await;
    node.fails("ikadactl enroll job --protocol http", "port: must be given")
        .await;
    node.fails("ikadactl enroll job --port 49151", "stands for no port")
        .await;
    Ok(())
}
