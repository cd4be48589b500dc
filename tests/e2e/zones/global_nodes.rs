//! A zone learns the nodes of its global, unless it reaches the global through a forwarded port.

use anyhow::Result;
use ikada_harness::{Global, WAIT_LIMIT, Zone, ctl, ikadactl, shows, wait_until};
use serde_json::json;
use std::path::Path;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

const LEARNED: &str = "stored the addresses and CAs of the global's nodes";

async fn has_logged(zone: &Zone, parts: &[&str]) -> Result<()> {
    let is_it = |line: &str| parts.iter().all(|part| line.contains(part));
    wait_until(&format!("the zone logs {parts:?}"), WAIT_LIMIT, || async {
        zone.cp.process.output().lines().any(is_it)
    })
    .await
    .map(drop)
}

async fn has_learned(zone: &Zone, node: &Global) -> Result<()> {
    has_logged(zone, &[LEARNED, &format!(":{}", node.kds_port)]).await
}

async fn gets_a_write(zone: &Zone, node: &Global, name: &str) -> Result<()> {
    let secret = json!({"type": "GlobalSecret", "name": name, "data": "AAAA"});
    wait_until("the global takes a write", WAIT_LIMIT, || async {
        node.cp.api.apply(&secret).await.is_ok()
    })
    .await?;

    shows(&zone.cp, &format!("/global-secrets/{name}"), |_| true).await?;
    Ok(())
}

/// A zone that has joined a global of one node, which has grown to three since.
async fn grown_global(dir: &Path) -> Result<([Global; 3], Zone)> {
    let first = Global::start(dir, &[("IKADA_RAFT_NAME", "global-1")]).await?;
    let zone = first.zone(dir, "east", &[]).await?;
    let second = first.add_node(dir, "global-2", 1).await?;
    let third = first.add_node(dir, "global-3", 3).await?;

    has_learned(&zone, &third).await?;
    Ok(([first, second, third], zone))
}

#[tokio::test]
async fn a_zone_outlives_the_only_node_that_it_was_told_of() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ([mut first, second, _third], zone) = grown_global(dir.path()).await?;

    let enrolled = ctl(Some(&first.cp), &["enroll", "--node"]).await;
    assert!(!String::from_utf8(enrolled.stderr)?.contains("zone east"));

    first.cp.process.kill();

    gets_a_write(&zone, &second, "after-the-loss").await?;
    shows(&zone.cp, "/zone", |status| {
        status["zoneInsight"]["sync"]["error"].is_null()
    })
    .await
    .map(drop)
}

#[tokio::test]
#[ignore = "long"]
async fn a_zone_follows_a_global_whose_nodes_are_all_replaced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (nodes, mut zone) = grown_global(dir.path()).await?;
    let mut nodes = Vec::from(nodes);

    for number in 1..=3 {
        let name = format!("global-{}", number + 3);
        let new = nodes[2].add_node(dir.path(), &name, 3).await?;
        has_learned(&zone, &new).await?;

        let old = format!("global-{number}");
        ikadactl(&new.cp, &["cluster", "remove", &old, "--force"]).await?;
        nodes.remove(0).cp.process.kill();
        nodes.push(new);
    }
    zone.cp.process.kill();
    zone.cp.restart().await?;

    gets_a_write(&zone, &nodes[0], "after-the-move").await
}

/// Forwards connections to a port. They end when this future is dropped.
pub async fn forward(listener: TcpListener, host: &str, port: u16) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (mut from, _) = listener.accept().await?;
        let mut to = TcpStream::connect((host, port)).await?;
        connections.spawn(async move { copy_bidirectional(&mut from, &mut to).await });
    }
}

#[tokio::test]
async fn a_zone_behind_a_forwarded_port_dials_nothing_else() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = format!("grpcs://{}", listener.local_addr()?);
    let forwarder = tokio::spawn(forward(listener, "127.0.0.1", global.kds_port));
    let env = [("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str())];
    let zone = global.zone(dir.path(), "east", &env).await?;
    has_logged(&zone, &[LEARNED]).await?;

    let enrolled = ctl(Some(&global.cp), &["enroll", "--node"]).await;
    assert!(String::from_utf8(enrolled.stderr)?.contains("zone east"));

    forwarder.abort();

    shows(&zone.cp, "/zone", |status| {
        let error = status["zoneInsight"]["sync"]["error"].as_str();
        error.is_some_and(|it| it.contains("not running") && it.matches("grpcs://").count() == 1)
    })
    .await?;

    shows(&global.cp, "/zones/east/_overview", |overview| {
        overview["zoneInsight"]["subscriptions"][0]["disconnectTime"].is_string()
    })
    .await?;
    Ok(())
}
