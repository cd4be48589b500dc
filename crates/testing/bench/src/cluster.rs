//! Real control planes that form one cluster.

use crate::{
    control_plane::{ControlPlane, Join, Program},
    http::Connection,
};
use anyhow::{Context, Result, bail};
use hyper::{Method, body::Bytes};
use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

/// Starts three voters and then the learners. The join token is in `dir/join-token`.
pub async fn start(program: &Program, dir: &Path, learners: usize) -> Result<Vec<ControlPlane>> {
    let mut nodes = vec![ControlPlane::start(program, dir, "c0", None)?];
    nodes[0].serves().await?;
    let token_file = dir.join("join-token");
    fs::write(&token_file, join_token(&nodes[0]).await?)?;
    for n in 1..3 + learners {
        let join = Join {
            peer: nodes[0].peer.clone(),
            token_file: token_file.clone(),
            learner: n >= 3,
        };
        nodes.push(ControlPlane::start(
            program,
            dir,
            &format!("c{n}"),
            Some(join),
        )?);
    }
    for node in &nodes {
        node.serves().await?;
    }
    let end = Instant::now() + Duration::from_secs(60);
    while voters(&nodes[0]).await? != 3 {
        if Instant::now() > end {
            bail!("the nodes do not become three voters");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(nodes)
}

async fn ask(
    node: &ControlPlane,
    method: Method,
    path: &str,
    body: &str,
) -> Result<serde_json::Value> {
    let mut c = Connection::open(&node.api).await?;
    let (status, answer) = c
        .ask(method, path, &[], Bytes::copy_from_slice(body.as_bytes()))
        .await?;
    if !(200..300).contains(&status) {
        bail!(
            "{path} answered {status}: {}",
            String::from_utf8_lossy(&answer)
        );
    }
    serde_json::from_slice(&answer).with_context(|| format!("{path} answered no JSON"))
}

async fn join_token(node: &ControlPlane) -> Result<String> {
    let answer = ask(
        node,
        Method::POST,
        "/cluster/join-tokens",
        r#"{"validFor":"1h","uses":10}"#,
    )
    .await?;
    Ok(answer
        .get("token")
        .and_then(|t| t.as_str())
        .context("no token in the answer")?
        .to_owned())
}

async fn voters(node: &ControlPlane) -> Result<usize> {
    let status = ask(node, Method::GET, "/cluster", "").await?;
    let members = status
        .get("members")
        .and_then(|m| m.as_array())
        .context("no members in the status")?;
    Ok(members
        .iter()
        .filter(|m| m.get("voter").and_then(serde_json::Value::as_bool) == Some(true))
        .count())
}

/// The position of the leader among `nodes`.
pub async fn leader_of(nodes: &[ControlPlane]) -> Result<usize> {
    let end = Instant::now() + Duration::from_secs(20);
    while Instant::now() < end {
        for (i, node) in nodes.iter().enumerate() {
            if let Ok(status) = ask(node, Method::GET, "/cluster", "").await {
                let id = |name: &str| status.get(name).and_then(serde_json::Value::as_u64);
                if id("node").is_some() && id("node") == id("leader") {
                    return Ok(i);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    bail!("no leader within 20 s")
}
