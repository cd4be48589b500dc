//! The processes that are measured, and those that measure.

use super::{
    client::{Figures, Operation},
    etcd,
    rest::RestOperation,
};
use anyhow::{Context, Result, bail};
use ikada_harness::{Process, free_port, wait_until};
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// Longest start of anything.
const START: Duration = Duration::from_secs(60);

/// Runs `ikada-bench kv-client …` in a process of its own.
pub async fn client(
    address: &str,
    operation: Operation,
    clients: usize,
    seconds: f64,
    extra: &[&str],
) -> Result<Figures> {
    let operation = match operation {
        Operation::Put => "put",
        Operation::Get => "get",
    };
    measure("kv-client", address, operation, clients, seconds, extra).await
}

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

/// Three of our store nodes with etcd's KV interface in front (`ikada-bench kv-node`).
pub struct Ours {
    _nodes: Vec<Process>,
    /// KV address of each, `host:port`.
    pub addresses: Vec<String>,
    /// Data directory of each.
    pub dirs: Vec<PathBuf>,
}

impl Ours {
    /// Starts `count` nodes below `dir`, and waits until they all vote and one leads.
    pub async fn start(dir: &Path, count: usize) -> Result<Ours> {
        let mut nodes = Vec::new();
        let mut addresses = Vec::new();
        let mut dirs = Vec::new();
        let first_peer = free_port()?;
        let token = dir.join("join-token");
        for i in 0..count {
            let kv = free_port()?;
            let peer = if i == 0 { first_peer } else { free_port()? };
            let data = dir.join(format!("n{i}"));
            let mut command = Command::new(std::env::current_exe()?);
            command.args([
                "kv-node",
                "--kv",
                &format!("127.0.0.1:{kv}"),
                "--peer",
                &format!("127.0.0.1:{peer}"),
            ]);
            command
                .arg("--token-file")
                .arg(&token)
                .arg("--data-dir")
                .arg(&data);
            if i > 0 {
                command.args(["--join", &format!("127.0.0.1:{first_peer}")]);
            }
            nodes.push(Process::start(
                &format!("node {i}"),
                &mut command,
                &dir.join(format!("n{i}.log")),
            )?);
            if i == 0 {
                wait_until("the first node writes its join token", START, || async {
                    token.exists()
                })
                .await?;
            }
            addresses.push(format!("127.0.0.1:{kv}"));
            dirs.push(data);
        }
        // A node answers its KV port when it is ready and as many voters as nodes are there.
        for address in &addresses {
            let listens = || async { tokio::net::TcpStream::connect(address).await.is_ok() };
            wait_until(&format!("{address} listens"), START, listens)
                .await
                .with_context(|| format!("see the logs in {}", dir.display()))?;
        }
        let ours = Ours {
            _nodes: nodes,
            addresses,
            dirs,
        };
        ours.leader().await?;
        Ok(ours)
    }

    /// KV address of the leader.
    pub async fn leader(&self) -> Result<String> {
        etcd::leader(&self.addresses).await
    }
}
