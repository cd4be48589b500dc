//! Configures and observes the nodes that are measured.

use anyhow::{Context, Result};
use ikada_harness::{Api, Node, NodeConfig, Ports, Program, Wait, cluster, free_port};
use std::{path::Path, time::Duration};

/// The longest start, which allows for a program under valgrind.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const VOTERS: usize = 3;

/// Configures a node in `dir/NAME` with only what Kuma and older versions of Ikada accept too.
/// Ikada then keeps its data in the working directory, and Kuma in memory.
pub fn config(program: &Program, dir: &Path, name: &str) -> Result<NodeConfig> {
    let home = std::path::absolute(dir.join(name))?;
    let ports = Ports::free()?;
    Ok(NodeConfig::bare(program.clone(), &home)
        .run_in_dir()
        .ports(ports)
        .env("HOME", &home)
        .env("KUMA_API_SERVER_HTTPS_PORT", free_port()?.to_string())
        .env("KUMA_INTER_CP_SERVER_PORT", free_port()?.to_string())
        .env("KUMA_REPORTS_ENABLED", "false")
        .env("IKADA_RAFT_ADVERTISE", format!("127.0.0.1:{}", ports.peer)))
}

/// Starts three voters and the learners, which come last in the list.
pub async fn start_cluster(program: &Program, dir: &Path, learners: usize) -> Result<Vec<Node>> {
    let mut configs = Vec::new();
    for index in 0..VOTERS + learners {
        let is_learner = index >= VOTERS;
        let config = config(program, dir, &format!("c{index}"))?;
        configs.push(config.env("IKADA_RAFT_LEARNER", is_learner.to_string()));
    }
    let nodes = cluster::form(configs, VOTERS).await?;
    for node in &nodes {
        serves(node).await?;
    }
    Ok(nodes)
}

/// Waits until the node answers a linearizable read of the default mesh. The times of a restart and
/// of a join end here.
pub async fn serves(node: &Node) -> Result<()> {
    let what = format!("the node in {} serves", node.dir().display());
    let has_mesh = || async {
        let answer = node.api.get("/meshes/default").await;
        answer.is_ok_and(|answer| answer.status == 200)
    };
    let wait = Wait::new(&what, START_TIMEOUT).every(Duration::from_millis(5));
    wait.until(has_mesh).await.map(drop)
}

/// Returns the `host:port` of the REST API.
pub fn api_address(node: &Node) -> String {
    format!("127.0.0.1:{}", node.ports.api)
}

/// Returns the `host:port` of the DP server.
pub fn dp_address(node: &Node) -> String {
    format!("127.0.0.1:{}", node.ports.dp)
}

/// Returns the number of proxies that are connected to the node.
pub async fn proxies(node: &Node) -> Result<usize> {
    let page = Api::new(node.ports.diagnostics)?.get("/metrics").await?;
    page.text
        .lines()
        .find(|line| line.starts_with("xds_streams_active"))
        .and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .context("the metrics lack xds_streams_active")
}
