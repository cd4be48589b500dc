//! The processes that are measured, and those that measure.

use super::{
    client::{self, Figures, Operation},
    rest::RestOperation,
    tls::Certificates,
};
use anyhow::{Context, Result, bail};
use ikada_harness::{Process, Wait, free_port, wait_until};
use ikada_loadgen::usage;
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// Longest start of anything.
const START: Duration = Duration::from_secs(60);
/// The size of a [`KvCluster`].
pub const NODES: usize = 3;

/// Runs `ikada-bench rest-client …` in a process of its own.
pub async fn rest(
    address: &str,
    operation: RestOperation,
    clients: usize,
    seconds: f64,
    extra: &[&str],
) -> Result<Figures> {
    let operation = match operation {
        RestOperation::Put => "put",
        RestOperation::Get => "get",
    };
    measure("rest-client", address, operation, clients, seconds, extra).await
}

async fn measure(
    command: &str,
    address: &str,
    operation: &str,
    clients: usize,
    seconds: f64,
    extra: &[&str],
) -> Result<Figures> {
    let out = tokio::process::Command::new(std::env::current_exe()?)
        .args([
            command,
            "--address",
            address,
            "--operation",
            operation,
            "--clients",
            &clients.to_string(),
            "--seconds",
            &seconds.to_string(),
        ])
        .args(extra)
        .output()
        .await?;
    if !out.status.success() {
        bail!(
            "the client of {address} failed: {}: {}",
            out.status,
            String::from_utf8_lossy(&out.stderr).trim()
        );
    }
    serde_json::from_slice(&out.stdout).context("figures of the client")
}

/// The data directory of one of our nodes.
pub fn data_dir(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("n{node}"))
}

/// Nodes that serve etcd's KV interface under mutual TLS. Dropping it ends them.
pub struct KvCluster {
    pub nodes: Vec<Process>,
    /// The `host:port` of each node's KV interface.
    pub addresses: Vec<String>,
    pub certificates: Certificates,
}

impl KvCluster {
    /// Starts our nodes (`ikada-bench kv-node`) below `dir`, and waits until all of them vote.
    pub async fn of_ikada(dir: &Path, certificates: &Certificates) -> Result<KvCluster> {
        let mut nodes = Vec::new();
        let mut addresses = Vec::new();
        let first_peer = free_port()?;
        let token = dir.join("join-token");
        for i in 0..NODES {
            let kv = format!("127.0.0.1:{}", free_port()?);
            let peer = if i == 0 { first_peer } else { free_port()? };
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["kv-node", "--kv", &kv]);
            command.args(["--peer", &format!("127.0.0.1:{peer}")]);
            command.args(certificates.flags());
            command.arg("--token-file").arg(&token);
            command.arg("--data-dir").arg(data_dir(dir, i));
            if i > 0 {
                command.args(["--join", &format!("127.0.0.1:{first_peer}")]);
            }

            let log = dir.join(format!("n{i}.log"));
            nodes.push(Process::start(&format!("node {i}"), &mut command, &log)?);
            addresses.push(kv);
            if i == 0 {
                let has_token = || async { token.exists() };
                wait_until("the first node writes its join token", START, has_token).await?;
            }
        }

        // A node opens its KV port when it is ready and votes.
        for address in &addresses {
            let listens = || async { tokio::net::TcpStream::connect(address).await.is_ok() };
            wait_until(&format!("{address} listens"), START, listens)
                .await
                .with_context(|| format!("see the logs in {}", dir.display()))?;
        }
        let cluster = KvCluster {
            nodes,
            addresses,
            certificates: certificates.clone(),
        };
        cluster.leader().await?;
        Ok(cluster)
    }

    /// Waits until a node leads, and returns its address.
    pub async fn leader(&self) -> Result<&str> {
        let tls = self.certificates.connector()?;
        let wait = Wait::new("a node leads", START);
        let mut last_error = String::new();
        loop {
            for address in &self.addresses {
                match client::leads(&tls, address).await {
                    Ok(true) => return Ok(address),
                    Ok(false) => {}
                    Err(e) => last_error = format!("{e:#}"),
                }
            }
            wait.retry(&last_error).await?;
        }
    }

    /// Runs `ikada-bench kv-client …` against the leader, in a process of its own.
    pub async fn call(
        &self,
        operation: Operation,
        clients: usize,
        seconds: f64,
        extra: &[&str],
    ) -> Result<Figures> {
        let operation = match operation {
            Operation::Put => "put",
            Operation::Get => "get",
        };
        let leader = self.leader().await?;
        let extra = [extra, &self.certificates.flags()].concat();
        measure("kv-client", leader, operation, clients, seconds, &extra).await
    }

    /// The CPU time of all nodes since their start.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let nodes = self.nodes.iter();
        nodes.map(|node| Ok(usage::of(node.id())?.cpu)).sum()
    }
}
