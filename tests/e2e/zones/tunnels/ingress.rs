//! An ingress that can be reloaded, killed and restarted.

use anyhow::{Context, Result, ensure};
use ikada_harness::{
    Global, Sidecar, WAIT_LIMIT, Wait, Zone, envoy, free_port, program, wait_until,
};
use ikada_model::tunnel::{LinkState, TunnelReport};
use serde_json::{Value, json};
use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};
use tokio::process::Command;

/// How other zones reach an ingress.
#[derive(Clone, Copy)]
pub enum Entrance {
    Open,
    /// Through a load balancer with this address.
    Behind(SocketAddr),
    Closed,
}

/// Returns an address whose IP no other test has. So no other test can take the port that an
/// ingress has chosen for a closed zone, while that ingress is down.
pub fn own_address() -> Result<SocketAddr> {
    let port = free_port()?;
    let [high, low] = port.to_be_bytes();
    Ok((Ipv4Addr::new(127, 1, high, low), port).into())
}

pub struct Ingress {
    name: String,
    resource: Value,
    token: String,
    zone_dir: PathBuf,
    sidecar: Sidecar,
}

impl Ingress {
    pub async fn start(
        global: &Global,
        zone: &Zone,
        name: &str,
        address: SocketAddr,
        entrance: Entrance,
    ) -> Result<Ingress> {
        let mut networking = json!({
            "address": address.ip(),
            "port": address.port(),
            "admin": {"port": free_port()?},
        });
        let advertised = match entrance {
            Entrance::Open => Some(address),
            Entrance::Behind(balancer) => Some(balancer),
            Entrance::Closed => None,
        };
        if let Some(advertised) = advertised {
            networking["advertisedAddress"] = json!(advertised.ip());
            networking["advertisedPort"] = advertised.port().into();
        } else {
            networking["closed"] = true.into();
        }

        let resource = json!({"type": "ZoneIngress", "name": name, "networking": networking});
        let token = global.token(&zone.name, "ingress").await?;
        Ok(Ingress {
            name: name.to_owned(),
            sidecar: spawn(zone, name, &resource, &token)?,
            resource,
            token,
            zone_dir: zone.dir.clone(),
        })
    }

    pub fn token_file(&self) -> PathBuf {
        self.zone_dir.join(format!("{}.token", self.name))
    }

    /// Starts it again after [`Ingress::kill`].
    pub fn restart(&mut self, zone: &Zone) -> Result<()> {
        self.sidecar = spawn(zone, &self.name, &self.resource, &self.token)?;
        Ok(())
    }

    /// Returns when the new Envoy has taken over.
    pub async fn reload(&self) -> Result<()> {
        let mut command = Command::new(program("ikada-dp")?);
        command.args(["reload", "--work-dir"]);
        let done = command.arg(self.zone_dir.join(&self.name)).output().await?;
        ensure!(done.status.success(), "{done:?}");
        Ok(())
    }

    /// Kills `ikada-dp`, and waits until Envoy and the tunnel process have followed it.
    pub async fn kill(&mut self) -> Result<()> {
        let children = self.children()?;
        self.sidecar.process.kill();
        wait_until("the children of ikada-dp end", WAIT_LIMIT, || async {
            children.iter().all(|child| resident_kib(*child).is_none())
        })
        .await
        .map(drop)
    }

    /// The memory of Envoy and the tunnel process.
    pub fn memory_kib(&self) -> Result<u64> {
        Ok(self.children()?.into_iter().filter_map(resident_kib).sum())
    }

    /// Waits until it reports tunnels with so many other ingresses, and returns that report.
    pub async fn wait_for_links(&self, zone: &Zone, count: usize) -> Result<TunnelReport> {
        let path = format!("/zoneingresses/{}/_overview", self.name);
        let wait = Wait::new(&format!("{} has {count} links", self.name), WAIT_LIMIT);
        loop {
            let mut overview = zone.cp.api.get(&path).await?.json()?;
            let report = overview["zoneIngressInsight"]["tunnels"].take();
            let report: TunnelReport = serde_json::from_value(report).unwrap_or_default();

            let links = report.links.iter().filter(|it| it.state == LinkState::Up);
            if links.count() == count && (self.is_closed() || !report.ports.is_empty()) {
                return Ok(report);
            }
            wait.retry(&format!("{report:?}")).await?;
        }
    }

    /// Waits until its saved configuration has the keys and ports of a report.
    pub async fn wait_until_saved(&self, report: &TunnelReport) -> Result<()> {
        let keys = report.links.iter().map(|link| link.key.clone());
        let ports = report.ports.values().map(|port| format!("\"port\":{port}"));
        let wanted: Vec<String> = keys.chain(ports).collect();
        let file = state_dir(&self.zone_dir, &self.name).join("configuration");

        wait_until(&format!("{wanted:?} is saved"), WAIT_LIMIT, || async {
            let saved = fs::read(&file).unwrap_or_default();
            let saved = String::from_utf8_lossy(&saved);
            wanted.iter().all(|text| saved.contains(text))
        })
        .await
        .map(drop)
    }

    fn is_closed(&self) -> bool {
        self.resource["networking"]["closed"] == true
    }

    fn children(&self) -> Result<Vec<u32>> {
        let mut children = Vec::new();
        for thread in fs::read_dir(format!("/proc/{}/task", self.sidecar.process.id()))? {
            // A thread can end meanwhile.
            let listed = fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
            for child in listed.split_whitespace() {
                children.push(child.parse().context("a process id")?);
            }
        }
        ensure!(!children.is_empty(), "{} has no Envoy", self.name);
        Ok(children)
    }
}

fn state_dir(zone_dir: &Path, name: &str) -> PathBuf {
    zone_dir.join(format!("{name}.state"))
}

fn spawn(zone: &Zone, name: &str, resource: &Value, token: &str) -> Result<Sidecar> {
    let mut command = Sidecar::command(&[&zone.cp], &envoy())?;
    command.args(["--proxy-type", "ingress", "--hot-restart", "--state-dir"]);
    command.arg(state_dir(&zone.dir, name));
    Sidecar::spawn_with_files(command, &zone.dir, name, &resource.to_string(), token)
}

/// Returns `None` for a process that has ended.
fn resident_kib(process: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}
