//! A small shop in a real mesh: a global of three nodes, the zones east and west, eleven Envoys and
//! light traffic. `make demo-gui` runs it, and the tests of the GUI and of the dashboards use it.

mod line;
mod services;
mod traffic;

pub use services::Ports;

use anyhow::{Context, Result, ensure};
use ikada_harness::{
    Global, Node, Sidecar, WAIT_LIMIT, Wait, Zone, api_url, free_port, ikadactl, resources,
};
use line::Line;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use services::{DENIED, GATEWAY_ADDRESS, SERVICES, ZONES};
use std::{collections::BTreeMap, path::Path, time::Duration};
use tokio::{net::TcpListener, task::JoinSet};
use traffic::Application;

/// Slow heartbeats keep an idle shop cheap, and let a busy machine keep its leaders.
const SETTINGS: [(&str, &str); 5] = [
    ("IKADA_RAFT_PROFILE", "custom"),
    ("IKADA_RAFT_HEARTBEAT", "2s"),
    ("IKADA_RAFT_ELECTION_MIN", "8s"),
    ("IKADA_RAFT_ELECTION_MAX", "12s"),
    ("IKADA_RAFT_PROPOSAL_DEADLINE", "25s"),
];

/// The running shop. Dropping it stops all its processes.
pub struct Shop {
    tasks: JoinSet<()>,
    proxies: Vec<Sidecar>,
    /// The zones east and west, each with one node.
    pub zones: Vec<Zone>,
    /// The nodes global-1, global-2 and global-3.
    pub global: Vec<Global>,
    /// The ports of the services.
    pub ports: Ports,
    lines: BTreeMap<&'static str, Line>,
}

impl Shop {
    /// Starts the shop in `dir`, and waits until every call between its services gets its usual
    /// answer.
    pub async fn start(dir: &Path, envoy: &Path) -> Result<Shop> {
        Self::start_with_progress(dir, envoy, |_| ()).await
    }

    /// Like [`Shop::start`], and tells `progress` of each step before it begins.
    pub async fn start_with_progress(
        dir: &Path,
        envoy: &Path,
        progress: impl Fn(&str),
    ) -> Result<Shop> {
        progress("Starting a global of three nodes");
        let global = Global::start_cluster(dir, 3, &SETTINGS).await?;
        let ports = Ports::find()?;
        let mut shop = Shop {
            tasks: JoinSet::new(),
            proxies: Vec::new(),
            zones: Vec::new(),
            global,
            ports,
            lines: BTreeMap::new(),
        };
        shop.write_policies().await?;
        progress("Connecting the zones east and west");
        for (first_node, name) in ZONES.into_iter().enumerate() {
            shop.start_zone(dir, name, first_node).await?;
        }
        progress("Starting the services and their Envoys");
        let client = traffic::client()?;
        let apps = shop.start_applications(&client).await?;
        for zone in &shop.zones {
            shop.proxies.push(
                zone.ingress(&shop.global[0], envoy, &format!("ingress-{}", zone.name))
                    .await?,
            );
            for dataplane in services::dataplanes(&zone.name, &shop.ports, &apps)? {
                shop.proxies.push(zone.sidecar(envoy, &dataplane).await?);
            }
        }
        progress("Waiting for traffic to flow");
        shop.wait_for_calls(&client).await?;
        let url = shop.gateway_url();
        shop.tasks.spawn(traffic::customers(client, url));
        Ok(shop)
    }

    async fn write_policies(&self) -> Result<()> {
        let api = &self.global[0].cp.api;
        api.apply(&resources::mesh()).await?;
        for (message, resources) in services::changes(&self.ports) {
            let answer = api
                .request(
                    "POST",
                    "/_batch",
                    Some(&json!({"resources": resources, "message": message})),
                )
                .await?;
            ensure!(answer.status == 200, "{message}: {}", answer.text);
        }
        Ok(())
    }

    async fn start_zone(
        &mut self,
        dir: &Path,
        name: &'static str,
        first_node: usize,
    ) -> Result<()> {
        let mut nodes: Vec<u16> = self.global.iter().map(|node| node.kds_port).collect();
        nodes.rotate_left(first_node);
        let line = Line::open(nodes).await?;
        let address = format!("grpcs://localhost:{}", line.port);
        let node = format!("{name}-1");
        let own = [
            ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str()),
            ("IKADA_RAFT_NAME", node.as_str()),
        ];
        let zone = self.global[0]
            .zone(dir, name, &[&SETTINGS[..], &own[..]].concat())
            .await?;
        self.zones.push(zone);
        self.lines.insert(name, line);
        Ok(())
    }

    /// Returns the port of each application.
    async fn start_applications(
        &mut self,
        client: &reqwest::Client,
    ) -> Result<BTreeMap<&'static str, u16>> {
        let mut ports = BTreeMap::new();
        for service in &SERVICES {
            let port = if service.zones.is_empty() {
                self.ports.inbound[service.name]
            } else {
                free_port()?
            };
            let listener = TcpListener::bind(("127.0.0.1", port)).await?;
            let calls = service
                .calls
                .iter()
                .map(|(target, share)| {
                    (
                        local_url(self.ports.outbound[&(service.name, target.name())]),
                        *share,
                    )
                })
                .collect();
            self.tasks.spawn(
                Application {
                    service,
                    client: client.clone(),
                    calls,
                }
                .serve(listener),
            );
            ports.insert(service.name, port);
        }
        Ok(ports)
    }

    async fn wait_for_calls(&self, client: &reqwest::Client) -> Result<()> {
        let calls = self.ports.outbound.iter().map(|(call, port)| {
            (
                format!("{} to {}", call.0, call.1),
                local_url(*port),
                *call == DENIED,
            )
        });
        let calls: Vec<_> = calls
            .chain([(
                "a customer to the gateway".to_owned(),
                self.gateway_url(),
                false,
            )])
            .collect();
        for (name, url, is_denied) in &calls {
            let wanted = if *is_denied { 403 } else { 200 };
            Wait::new(&format!("the call from {name} gets {wanted}"), WAIT_LIMIT)
                .every(Duration::from_millis(200))
                .until(|| async move { traffic::call(client, url).await == Some(wanted) })
                .await?;
        }
        Ok(())
    }

    /// Where customers enter the mesh.
    pub fn gateway_url(&self) -> String {
        format!("http://{GATEWAY_ADDRESS}:{}/", self.ports.gateway)
    }

    /// All addresses, for tests in other languages. `calls` has the URL of each outbound, by client
    /// and service.
    pub fn addresses(&self) -> Value {
        let mut calls = json!({});
        for ((client, service), port) in &self.ports.outbound {
            calls[*client][*service] = local_url(*port).into();
        }
        let global: Vec<_> = self.global.iter().map(|node| api_url(&node.cp)).collect();
        let zones: BTreeMap<_, _> = self
            .zones
            .iter()
            .map(|zone| (zone.name.as_str(), api_url(&zone.cp)))
            .collect();
        json!({
            "global": global,
            "zones": zones,
            "gateway": self.gateway_url(),
            "calls": calls,
            "metricsPort": self.ports.metrics,
        })
    }

    /// Creates a token of an administrator of the global.
    pub async fn admin_token(&self) -> Result<String> {
        let args = [
            "generate",
            "user-token",
            "--name",
            "demo",
            "--group",
            "mesh-system:admin",
            "--valid-for",
            "720h",
        ];
        Ok(ikadactl(&self.global[0].cp, &args).await?.trim().to_owned())
    }

    /// Finds a node by its name, such as `global-3` or `west-1`.
    fn node(&mut self, name: &str) -> Result<&mut Node> {
        let global = self
            .global
            .iter_mut()
            .zip(1..)
            .map(|(node, number): (_, u8)| (format!("global-{number}"), &mut node.cp));
        let zones = self
            .zones
            .iter_mut()
            .map(|zone| (format!("{}-1", zone.name), &mut zone.cp));
        let found = global
            .chain(zones)
            .find(|(own, _)| own == name)
            .map(|(_, cp)| cp);
        found.with_context(|| {
            format!(
                "there is no node {name:?}: choose global-1, global-2, global-3, east-1 or west-1"
            )
        })
    }

    /// Kills a node with SIGKILL.
    pub fn kill_node(&mut self, name: &str) -> Result<()> {
        self.node(name)?.process.kill();
        Ok(())
    }

    /// Starts a node again unless it runs. It does not wait, because the node may need another one
    /// for a quorum.
    pub fn restart_node(&mut self, name: &str) -> Result<()> {
        let node = self.node(name)?;
        if node.process.is_running() {
            Ok(())
        } else {
            node.relaunch()
        }
    }

    fn line(&self, zone: &str) -> Result<&Line> {
        self.lines
            .get(zone)
            .with_context(|| format!("there is no zone {zone:?}: choose east or west"))
    }

    /// Cuts the KDS connection of a zone. Its control plane and its proxies keep running.
    pub fn cut_zone(&self, zone: &str) -> Result<()> {
        self.line(zone).map(|line| line.set_cut(true))
    }

    /// Lets a zone that was cut connect again.
    pub fn reconnect_zone(&self, zone: &str) -> Result<()> {
        self.line(zone).map(|line| line.set_cut(false))
    }
}

impl Drop for Shop {
    /// Each proxy drains for a second, so all are told to stop before any is waited for.
    fn drop(&mut self) {
        for proxy in &mut self.proxies {
            if proxy.process.is_running() {
                proxy.process.signal(Signal::SIGTERM).ok();
            }
        }
    }
}

fn local_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}/")
}
