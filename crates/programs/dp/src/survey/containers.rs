//! Asks Docker and Podman for their containers, and enters a container's network.

use anyhow::Context;
use ikada_dp_firewall::membership::ContainerEngine;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr},
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    thread,
};

#[derive(Debug, PartialEq)]
pub struct RunningContainer {
    pub id: String,
    pub name: String,
    pub pid: u32,
    pub published: Vec<PublishedPort>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PublishedPort {
    pub host: SocketAddr,
    pub container_port: u16,
}

/// What both engines print for `container inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedContainer {
    id: String,
    name: String,
    state: InspectedState,
    network_settings: InspectedNetwork,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedState {
    pid: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedNetwork {
    /// By keys such as `80/tcp`. A port that is only exposed has no list.
    ports: Option<BTreeMap<String, Option<Vec<InspectedBinding>>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedBinding {
    host_ip: String,
    host_port: String,
}

pub fn list(engine: ContainerEngine) -> anyhow::Result<Vec<RunningContainer>> {
    // The first attempt fails if a container is removed between its two commands.
    inspect_all(engine).or_else(|_| inspect_all(engine))
}

fn inspect_all(engine: ContainerEngine) -> anyhow::Result<Vec<RunningContainer>> {
    let ids = engine.run(&["ps", "--quiet"])?;
    if ids.trim().is_empty() {
        return Ok(Vec::new());
    }

    let mut args = vec!["container", "inspect"];
    args.extend(ids.split_whitespace());
    parse(&engine.run(&args)?)
}

fn parse(json: &str) -> anyhow::Result<Vec<RunningContainer>> {
    let inspected: Vec<InspectedContainer> =
        serde_json::from_str(json).context("cannot read the engine's answer")?;

    let containers = inspected.into_iter().map(|it| RunningContainer {
        id: it.id,
        name: it.name.trim_start_matches('/').to_owned(),
        pid: it.state.pid,
        published: it.network_settings.published(),
    });
    Ok(containers.collect())
}

impl InspectedNetwork {
    fn published(&self) -> Vec<PublishedPort> {
        let mut published = Vec::new();
        for (key, bindings) in self.ports.iter().flatten() {
            let Some(Ok(container_port)) = key.strip_suffix("/tcp").map(str::parse) else {
                continue;
            };

            for binding in bindings.iter().flatten() {
                // Podman leaves the address empty for "all".
                let ip = binding.host_ip.parse();
                if let Ok(port) = binding.host_port.parse() {
                    published.push(PublishedPort {
                        host: SocketAddr::new(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port),
                        container_port,
                    });
                }
            }
        }
        published
    }
}

/// Processes with the same number share their network.
pub fn network_id(pid: u32) -> io::Result<u64> {
    Ok(fs::metadata(format!("/proc/{pid}/ns/net"))?.ino())
}

/// Runs `read` on a thread in the network namespace of a process.
#[expect(unsafe_code, reason = "nix is built without setns")]
pub fn in_network_of<T: Send>(
    pid: u32,
    read: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;

    thread::scope(|scope| {
        let reader = thread::Builder::new().spawn_scoped(scope, || {
            // SAFETY: the call takes no pointer, and changes only this thread, which ends here.
            let code = unsafe { nix::libc::setns(namespace.as_raw_fd(), nix::libc::CLONE_NEWNET) };
            nix::errno::Errno::result(code)?;
            read()
        })?;
        reader
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_published_tcp_ports_count() {
        let bound = |ip: &str, port: &str| json!({"HostIp": ip, "HostPort": port});
        let ports = json!({
            "53/udp": [bound("", "53")],
            "80/tcp": [bound("", "8080"), bound("::1", "8081")],
            "81/tcp": null,
        });
        let answer = json!([
            {"Id": "a", "Name": "/web", "State": {"Pid": 7}, "NetworkSettings": {"Ports": ports}},
            {"Id": "b", "Name": "job", "State": {"Pid": 8}, "NetworkSettings": {"Ports": null}},
        ]);

        let containers = parse(&answer.to_string()).unwrap();

        let published = ["0.0.0.0:8080", "[::1]:8081"].map(|host| PublishedPort {
            host: host.parse().unwrap(),
            container_port: 80,
        });
        assert_eq!(containers[0].name, "web");
        assert_eq!(containers[0].published, published);
        assert!(containers[1].published.is_empty());
    }
}
