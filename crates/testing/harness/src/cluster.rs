//! Nodes that form one Raft cluster.

use crate::{Node, NodeConfig, WAIT_LIMIT, Wait, ctl};
use anyhow::{Context, Result};
use serde_json::Value;
use std::{path::Path, time::Duration};
use tempfile::TempDir;

/// These times are longer than those of the profile `lan`, because many unoptimized nodes run at
/// once. A leader discards an answer that takes longer than a heartbeat, so a longer election
/// timeout alone does not keep its quorum.
pub const RAFT_TIMING: [(&str, &str); 5] = [
    ("IKADA_RAFT_PROFILE", "custom"),
    ("IKADA_RAFT_HEARTBEAT", "500ms"),
    ("IKADA_RAFT_ELECTION_MIN", "2s"),
    ("IKADA_RAFT_ELECTION_MAX", "3s"),
    ("IKADA_RAFT_PROPOSAL_DEADLINE", "10s"),
];
/// For each status, the node makes a TLS connection to every other member.
const STATUS_INTERVAL: Duration = Duration::from_millis(400);

/// Starts the first node, lets the others join it, and waits until `voters` of them vote.
pub async fn form(configs: Vec<NodeConfig>, voters: usize) -> Result<Vec<Node>> {
    let mut configs = configs.into_iter();
    let first = configs.next().context("a cluster needs a node")?;
    let mut nodes = vec![first.start().await?];
    if configs.as_slice().is_empty() {
        return Ok(nodes);
    }
    let token = nodes[0].join_token(configs.len()).await?;
    for config in configs {
        nodes.push(config.join(&nodes[..1], &token)?.launch()?);
    }
    for node in &mut nodes[1..] {
        node.ready().await?;
    }
    wait_for_voters(&nodes[0], voters).await?;
    Ok(nodes)
}

pub(crate) async fn wait_for_voters(node: &Node, voters: usize) -> Result<()> {
    let wait = Wait::new(&format!("{voters} nodes vote"), WAIT_LIMIT).every(STATUS_INTERVAL);
    loop {
        let answer = node.api.get("/cluster").await;
        if let Ok(answer) = &answer
            && let Ok(status) = answer.json()
            && status["health"]["voters"] == voters
        {
            return Ok(());
        }
        wait.retry(&format!("{answer:?}"))
            .await
            .with_context(|| node.process.describe())?;
    }
}

/// Configures a node with [`RAFT_TIMING`] in `dir/NAME`.
pub fn member(dir: &Path, name: &str) -> Result<NodeConfig> {
    Ok(NodeConfig::new(&dir.join(name))?
        .envs(&RAFT_TIMING)
        .env("IKADA_RAFT_NAME", name))
}

/// Waits until one of the nodes reports that it leads, and returns its index.
pub async fn leader_of(nodes: &[Node]) -> Result<usize> {
    let wait = Wait::new("a node leads", WAIT_LIMIT).every(STATUS_INTERVAL);
    loop {
        for (index, node) in nodes.iter().enumerate() {
            if let Ok(answer) = node.api.get("/cluster").await
                && let Ok(status) = answer.json()
                && status["node"].is_u64()
                && status["node"] == status["leader"]
            {
                return Ok(index);
            }
        }
        wait.retry("").await?;
    }
}

/// A cluster in a temporary directory. Its proxies need no token.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub dir: TempDir,
}

impl Cluster {
    /// Starts the voters `cp-1`, `cp-2` and so on.
    pub async fn start(size: usize) -> Result<Cluster> {
        let mut cluster = Cluster::of(Vec::new())?;
        let configs = (1..=size)
            .map(|number| cluster.config(&format!("cp-{number}")))
            .collect::<Result<_>>()?;
        cluster.nodes = form(configs, size).await?;
        if size > 1 {
            cluster.healthy(size).await?;
        }
        Ok(cluster)
    }

    /// Takes over running nodes, so that more can join them.
    pub fn of(nodes: Vec<Node>) -> Result<Cluster> {
        Ok(Cluster {
            nodes,
            dir: tempfile::tempdir()?,
        })
    }

    /// Starts a node that joins with `token`. It neither waits nor adds the node to `nodes`.
    pub fn launch(&self, name: &str, token: &str) -> Result<Node> {
        self.config(name)?.join(&self.nodes, token)?.launch()
    }

    /// Waits until `ikadactl cluster status --check` passes and shows this many voters.
    pub async fn healthy(&self, voters: usize) -> Result<()> {
        let args = ["cluster", "status", "--check", "-o", "json"];
        let wait = Wait::new("the cluster is healthy", WAIT_LIMIT).every(STATUS_INTERVAL);
        loop {
            let output = ctl(self.nodes.first(), &args).await;
            let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if output.status.success() && status["health"]["voters"] == voters {
                return Ok(());
            }
            wait.retry(&format!("{output:?}")).await?;
        }
    }

    fn config(&self, name: &str) -> Result<NodeConfig> {
        Ok(member(self.dir.path(), name)?.env("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none"))
    }
}
