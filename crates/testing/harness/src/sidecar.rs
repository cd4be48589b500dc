//! `ikada-dp run` with a real Envoy.

use crate::{Node, Process, free_port, program};
use anyhow::Result;
use std::{fs, path::Path, process::Command};

/// A running `ikada-dp`: the sidecar of a Dataplane, or a zone proxy.
pub struct Sidecar {
    pub process: Process,
}

impl Sidecar {
    /// Starts the sidecar of a Dataplane, with a token for its name only.
    pub async fn start(
        cp: &Node,
        envoy: &Path,
        dir: &Path,
        mesh: &str,
        name: &str,
        yaml: &str,
    ) -> Result<Sidecar> {
        let token = cp.api.dataplane_token(mesh, name).await?;
        Self::start_with_token(&[cp], envoy, dir, name, yaml, &token)
    }

    /// Starts a sidecar that has this token and knows all these nodes.
    pub fn start_with_token(
        nodes: &[&Node],
        envoy: &Path,
        dir: &Path,
        name: &str,
        yaml: &str,
        token: &str,
    ) -> Result<Sidecar> {
        Self::spawn_with_files(Self::command(nodes, envoy)?, dir, name, yaml, token)
    }

    /// Returns the part of the command that all sidecars share. A test of other flags completes it,
    /// and passes it to [`Sidecar::spawn`].
    pub fn command(nodes: &[&Node], envoy: &Path) -> Result<Command> {
        let addresses: Vec<String> = nodes
            .iter()
            .map(|node| format!("https://localhost:{}", node.ports.dp))
            .collect();
        let mut command = Command::new(program("ikada-dp")?);
        command
            .args(["run", "--cp-address", &addresses.join(","), "--skip-verify"])
            .args(["--concurrency", "1", "--binary-path"])
            .arg(envoy)
            .env("KUMA_READINESS_PORT", free_port()?.to_string());
        Ok(command)
    }

    /// Runs a complete command, with its output in `dir/NAME.log`.
    pub fn spawn(mut command: Command, dir: &Path, name: &str) -> Result<Sidecar> {
        let log = dir.join(format!("{name}.log"));
        let process = Process::start(&format!("ikada-dp {name}"), &mut command, &log)?;
        Ok(Sidecar { process })
    }

    /// Passes the resource and the token as files, and uses the working directory `dir/NAME`.
    pub fn spawn_with_files(
        mut command: Command,
        dir: &Path,
        name: &str,
        yaml: &str,
        token: &str,
    ) -> Result<Sidecar> {
        let work_dir = dir.join(name);
        let resource_file = dir.join(format!("{name}.yaml"));
        let token_file = dir.join(format!("{name}.token"));
        fs::create_dir_all(&work_dir)?;
        fs::write(&resource_file, yaml)?;
        fs::write(&token_file, token)?;
        command.args(["--dns-enabled=false", "--drain-time", "1s"]);
        command.arg("--dataplane-file").arg(resource_file);
        command.arg("--dataplane-token-file").arg(token_file);
        command.arg("--work-dir").arg(work_dir);
        Self::spawn(command, dir, name)
    }
}
