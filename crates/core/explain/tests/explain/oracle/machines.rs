//! The machines of [`Mode::Transparent`]. Each sidecar has a network namespace with the rules of
//! `ikada-dp install transparent-proxy`. The gateway, the egress and the server outside of the mesh
//! stay in the test's own namespace, which joins the machines and leads nowhere else.
//!
//! [`Mode::Transparent`]: super::meshes::Mode::Transparent

use super::meshes::{CLIENT, Ports};
use ikada_harness::machines::{HUB, Machine, PROXY_USER, shared_directory};
use std::{collections::HashMap, path::Path};
use tempfile::TempDir;
use tokio::runtime::Builder;

/// The proxies that have a machine, each with the last byte of its address.
const HOSTS: [(&str, u8); 4] = [(CLIENT, 2), ("web-1", 3), ("web-2", 4), ("api-1", 5)];

pub fn has_machine(name: &str) -> bool {
    HOSTS.iter().any(|(host, _)| *host == name)
}

/// The address at which the machines reach a proxy or an application.
pub fn address_of(name: &str) -> String {
    match HOSTS.iter().find(|(host, _)| *host == name) {
        Some((_, number)) => format!("10.77.0.{number}"),
        None => HUB.to_owned(),
    }
}

pub struct SidecarMachines {
    by_proxy: HashMap<&'static str, Machine>,
    dir: TempDir,
}

impl SidecarMachines {
    /// The process must have its own network, from [`ikada_harness::machines::in_own_network`].
    pub fn start(ports: &Ports) -> SidecarMachines {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let dir = shared_directory(&ikada_testkit::envoy()).unwrap();
        let [inbound, outbound] = ports.redirects;
        let install = format!(
            "ikada-dp install transparent-proxy --user {PROXY_USER} --ip-family-mode ipv4 \
             --redirect-inbound-port {inbound} --redirect-outbound-port {outbound}"
        );

        let mut by_proxy = HashMap::new();
        for (name, number) in HOSTS {
            let machine = runtime
                .block_on(Machine::start(dir.path(), name, number))
                .unwrap();
            machine.run(&install).unwrap();
            by_proxy.insert(name, machine);
        }
        SidecarMachines { by_proxy, dir }
    }

    /// The proxies' user can write to this directory, and run `ikada-dp` and `envoy` from it.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs `work` in the network of this proxy's machine.
    pub fn on<T>(&self, proxy: &str, work: impl FnOnce() -> T) -> T {
        self.by_proxy[proxy].in_network(work).unwrap()
    }
}
