//! Asks Docker or Podman about a container of root, and records it for the guard.

use super::{
    cgroups::{CgroupTree, cgroup_of},
    endpoints::NetworkSettings,
    output_of,
};
use crate::{firewall, rules::PublishedPort};
use anyhow::Context;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// It has a file for each running container. Only root may write there.
pub const RECORD_DIRECTORY: &str = "/run/ikada-containers";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ContainerEngine {
    Docker,
    Podman,
}

/// The fields of `inspect` that both engines have.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedContainer {
    id: String,
    name: String,
    state: ContainerState,
    host_config: HostConfig,
    network_settings: NetworkSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerState {
    #[serde(default)]
    pid: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerNetwork {
    Host,
    Own,
}

/// One run of a container. It describes nothing once its cgroup is gone, so it may be left behind.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerRecord {
    pub cgroup: PathBuf,
    pub cgroup_id: u64,
    pub pid: u32,
    pub network: ContainerNetwork,
    pub addresses: Vec<IpAddr>,
    pub published_ports: Vec<PublishedPort>,
}

impl ContainerEngine {
    pub const ALL: [ContainerEngine; 2] = [ContainerEngine::Docker, ContainerEngine::Podman];

    pub fn program(self) -> &'static str {
        match self {
            ContainerEngine::Docker => "docker",
            ContainerEngine::Podman => "podman",
        }
    }

    /// Returns the engines that can be asked. A question would start a stopped dockerd through its
    /// socket, and the command `docker` may be Podman's.
    pub fn running() -> Vec<ContainerEngine> {
        let mut engines = Vec::from(ContainerEngine::ALL);
        engines.retain(|engine| {
            firewall::find(engine.program()).is_some()
                && (*engine == ContainerEngine::Podman
                    || output_of(&["systemctl", "is-active", "docker.service"]).is_ok())
        });
        engines
    }

    /// The words before a subcommand. The user's settings may name another machine's engine.
    pub(super) fn command(self) -> [&'static str; 2] {
        match self {
            ContainerEngine::Docker => ["docker", "--host=unix:///run/docker.sock"],
            ContainerEngine::Podman => ["podman", "--remote=false"],
        }
    }

    /// Returns the output of a subcommand, and fails after 20 seconds.
    pub fn run(self, args: &[&str]) -> anyhow::Result<String> {
        output_of(&[&self.command(), args].concat())
    }

    /// The unit that follows this engine's containers of a workload.
    pub fn unit(self, workload: &str) -> String {
        format!("ikada-dp-{}@{workload}.service", self.program())
    }

    /// The file name and the text of the template of [`ContainerEngine::unit`].
    pub fn unit_template(self) -> (&'static str, &'static str) {
        match self {
            ContainerEngine::Docker => (
                "ikada-dp-docker@.service",
                include_str!("../../../../../deploy/systemd/ikada-dp-docker@.service"),
            ),
            ContainerEngine::Podman => (
                "ikada-dp-podman@.service",
                include_str!("../../../../../deploy/systemd/ikada-dp-podman@.service"),
            ),
        }
    }

    pub(super) fn record_file(self, directory: &Path, container: &str) -> PathBuf {
        directory.join(format!("{}-{container}", self.program()))
    }

    /// An engine also finds a container by the start of its id, so the result may have another
    /// name.
    pub(super) fn inspect(self, name: &str) -> anyhow::Result<Option<InspectedContainer>> {
        let text = match self.run(&["container", "inspect", "--", name]) {
            Err(e) if e.to_string().to_lowercase().contains("no such container") => {
                return Ok(None);
            }
            result => result?,
        };

        let containers: Vec<InspectedContainer> = serde_json::from_str(&text)
            .with_context(|| format!("cannot read what {} says of {name}", self.program()))?;
        Ok(containers.into_iter().next())
    }
}

impl InspectedContainer {
    /// Docker puts a slash before it.
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub fn is_running(&self) -> bool {
        self.state.pid != 0
    }

    /// The user of its first process, while it runs.
    pub fn user(&self) -> Option<u32> {
        let process = fs::metadata(format!("/proc/{}", self.state.pid));
        process.ok().map(|it| it.uid())
    }

    pub fn network(&self) -> ContainerNetwork {
        match self.host_config.network_mode.as_str() {
            "host" => ContainerNetwork::Host,
            _ => ContainerNetwork::Own,
        }
    }

    /// The container or the namespace whose network it has joined. Others send by the same link.
    pub fn network_owner(&self) -> Option<&str> {
        let (kind, owner) = self.host_config.network_mode.split_once(':')?;
        ["container", "ns"].contains(&kind).then_some(owner)
    }

    /// Returns `None` unless it runs, and can be told from all other processes.
    pub fn record(&self) -> Option<ContainerRecord> {
        if self.network_owner().is_some() {
            return None;
        }

        let cgroup = own_cgroup(&cgroup_of(self.state.pid)?, &self.id)?;
        Some(ContainerRecord {
            cgroup_id: CgroupTree::find()?.open(&cgroup).ok()?.id,
            cgroup,
            pid: self.state.pid,
            network: self.network(),
            addresses: self.network_settings.addresses(),
            published_ports: self.network_settings.published_ports(),
        })
    }
}

/// Both engines put a container's id into the name of its cgroup. A process in no such cgroup
/// shares that of the engine, or has got the PID of a container that has exited.
fn own_cgroup(of_process: &Path, id: &str) -> Option<PathBuf> {
    let has_id = |cgroup: &&Path| {
        let name = cgroup.file_name().and_then(|it| it.to_str());
        !id.is_empty() && name.is_some_and(|it| it.contains(id))
    };
    let outermost = of_process.ancestors().filter(has_id).last();
    outermost.map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_has_the_outermost_cgroup_with_its_id_and_never_that_of_its_engine() {
        for (of_process, expected) in [
            ("docker/c0ffee", Some("docker/c0ffee")),
            (
                "machine.slice/libpod-c0ffee.scope/container/c0ffee",
                Some("machine.slice/libpod-c0ffee.scope"),
            ),
            ("system.slice/containerd.service", None),
            ("", None),
        ] {
            let found = own_cgroup(Path::new(of_process), "c0ffee");
            assert_eq!(found.as_deref(), expected.map(Path::new), "{of_process}");
        }
    }
}
