//! Three etcd members on loopback with mutual TLS and otherwise default settings.

use super::{
    processes::{KvCluster, NODES},
    tls::Certificates,
};
use anyhow::{Context, Result, ensure};
use ikada_harness::{Process, free_port};
use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// How to get it, for the report.
pub const INSTALL: &str = "etcd is not in PATH; `make bench-store` fetches it";

/// The binary, if it is there.
pub fn binary() -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|d| d.join("etcd"))
        .find(|p| p.is_file())
}

/// A comparison with an outdated etcd says nothing about the one that users would run.
fn require_recent(binary: &Path) -> Result<()> {
    let output = Command::new(binary).arg("--version").output()?;
    let version: Vec<u32> = String::from_utf8_lossy(&output.stdout)
        .split([' ', '.'])
        .filter_map(|part| part.parse().ok())
        .take(2)
        .collect();
    ensure!(
        version.into_iter().ge([3, 6]),
        "{} is not etcd 3.6 or later; `make bench-store` builds one",
        binary.display()
    );
    Ok(())
}

/// Both ports require TLS 1.3 and a client certificate.
fn require_tls(command: &mut Command, certificates: &Certificates) {
    command.args(["--tls-min-version", "TLS1.3"]);
    for port in ["--", "--peer-"] {
        command.arg(format!("{port}client-cert-auth"));
        let files = [
            ("trusted-ca-file", certificates.ca_file()),
            ("cert-file", certificates.certificate_file()),
            ("key-file", certificates.key_file()),
        ];
        for (flag, file) in files {
            command.arg(format!("{port}{flag}")).arg(file);
        }
    }
}

/// Starts the members with their data below `dir`, and waits for a leader.
pub async fn start(binary: &Path, dir: &Path, certificates: &Certificates) -> Result<KvCluster> {
    require_recent(binary)?;
    let mut members = Vec::new();
    for i in 0..NODES {
        let peer_url = format!("https://127.0.0.1:{}", free_port()?);
        members.push((format!("e{i}"), peer_url));
    }
    let initial_cluster: Vec<String> = members
        .iter()
        .map(|(name, peer_url)| format!("{name}={peer_url}"))
        .collect();

    let mut nodes = Vec::new();
    let mut addresses = Vec::new();
    for (name, peer_url) in &members {
        let address = format!("127.0.0.1:{}", free_port()?);
        let client_url = format!("https://{address}");
        let mut command = Command::new(binary);
        command.args(["--name", name]);
        command.arg("--data-dir").arg(dir.join(name));
        command.args(["--listen-client-urls", &client_url]);
        command.args(["--advertise-client-urls", &client_url]);
        // On a TLS port that also serves HTTP, etcd passes gRPC through Go's slower HTTP server.
        let http_url = format!("https://127.0.0.1:{}", free_port()?);
        command.args(["--listen-client-http-urls", &http_url]);
        command.args(["--listen-peer-urls", peer_url]);
        command.args(["--initial-advertise-peer-urls", peer_url]);
        command.args(["--initial-cluster", &initial_cluster.join(",")]);
        require_tls(&mut command, certificates);

        let log = dir.join(format!("{name}.log"));
        nodes.push(Process::start(name, &mut command, &log)?);
        addresses.push(address);
    }

    let cluster = KvCluster {
        nodes,
        addresses,
        certificates: certificates.clone(),
    };
    cluster.leader().await.context("etcd does not start")?;
    Ok(cluster)
}
