//! Sets the global or a zone back to a backup or to stale disks. That loses acknowledged writes, so
//! it runs after the other workloads have ended.
//!
//! It checks that no zone goes back to an older policy without an operator's decision, and that
//! nothing stays held without a real loss.

use super::{Cluster, READY};
use crate::{
    bed::{self, net},
    http::{Answer, Ask},
    run::Testbed,
    topology::Site,
    workload::{display_name, number_of, put, sync::MESH},
};
use anyhow::{Context, Result, bail, ensure};
use http::Method;
use ikada_harness::Wait;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

/// The policy whose number only grows, and the service.
const NAME: &str = "restores";
/// Writes after a restore: so the log reaches the indexes that it has lost.
const BURST: i64 = 20;

/// What a cluster comes back from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Image {
    /// It becomes a new cluster, which the other nodes join.
    Backup,
    /// All nodes start from copies of their disks.
    StaleDisks,
}

/// Who is set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The global, to before a policy that the zones have.
    GlobalWithLoss,
    /// The global, to after its last policy.
    GlobalWithoutLoss,
    /// The first zone.
    Zone,
}

/// One restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Round(pub Victim, pub Image);

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = match self.0 {
            Victim::GlobalWithLoss => "the global, losing a policy,",
            Victim::GlobalWithoutLoss => "the global, losing no policy,",
            Victim::Zone => "a zone",
        };
        write!(
            f,
            "{who} comes back from {}",
            if self.1 == Image::Backup {
                "a backup"
            } else {
                "stale disks"
            }
        )
    }
}

/// All six restores, or in a short run one of each side, as the seed chooses.
pub fn rounds(seed: u64, time: Duration) -> Vec<Round> {
    let images = if seed.is_multiple_of(2) {
        [Image::Backup, Image::StaleDisks]
    } else {
        [Image::StaleDisks, Image::Backup]
    };
    if time < Duration::from_secs(90) {
        let global = if seed % 3 == 2 {
            Victim::GlobalWithoutLoss
        } else {
            Victim::GlobalWithLoss
        };
        return vec![Round(global, images[0]), Round(Victim::Zone, images[1])];
    }
    [
        Victim::GlobalWithLoss,
        Victim::Zone,
        Victim::GlobalWithoutLoss,
    ]
    .into_iter()
    .flat_map(|victim| images.map(|image| Round(victim, image)))
    .collect()
}

/// Carries out rounds on a healed cluster.
pub struct Restores<'a> {
    cluster: &'a mut Cluster,
    dir: &'a Path,
    ctl: PathBuf,
    global: Site,
    zones: Vec<Site>,
    /// The last number that was written.
    number: i64,
    /// For each zone: the policy that it has shown, below which it must not go.
    floors: BTreeMap<&'static str, i64>,
}

fn is_success(answer: &Answer) -> bool {
    answer.status.is_success()
}

impl<'a> Restores<'a> {
    /// `dir`: of the run. `ikadactl` has to be beside `program`.
    pub fn new(cluster: &'a mut Cluster, dir: &'a Path, program: &Path) -> Self {
        let global = cluster.shared.topology.main.clone();
        let zones = cluster.shared.topology.zones.clone();
        Restores {
            cluster,
            dir,
            ctl: program.with_file_name("ikadactl"),
            global,
            zones,
            number: 0,
            floors: BTreeMap::new(),
        }
    }

    fn read(&self, site: &Site, path: &str) -> Option<Value> {
        serde_json::from_slice(
            &self
                .cluster
                .ask(site.hosts.start, &Ask::get(path))
                .ok()
                .filter(is_success)?
                .body,
        )
        .ok()
    }

    /// The resource of this check in a list; `Null` if the list has none.
    fn find(&self, site: &Site, kind: &str) -> Option<Value> {
        let list = self.read(site, &format!("/meshes/{MESH}/{kind}"))?;
        Some(
            list["items"]
                .as_array()?
                .iter()
                .find(|item| display_name(item) == Some(NAME))
                .cloned()
                .unwrap_or_default(),
        )
    }

    fn policy(&self, zone: &Site) -> Option<i64> {
        self.find(zone, "meshcircuitbreakers")
            .map(|policy| number_of(&policy).unwrap_or(0))
    }

    fn held(&self, zone: &Site) -> Option<Value> {
        self.read(zone, "/zone")
            .map(|mut status| status["zoneInsight"]["sync"]["held"].take())
    }

    /// Waits for something, and meanwhile watches that no zone goes back.
    fn wait(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) -> Result<()> {
        let wait = Wait::new(what, READY);
        loop {
            let is_reached = is_reached(self);
            for zone in &self.zones {
                let Some(shown) = self.policy(zone) else {
                    continue;
                };
                let before = self.floors.insert(zone.name, shown).unwrap_or(0);
                ensure!(
                    shown >= before,
                    "{} went back from policy {before} to {shown} without an operator's decision",
                    zone.name
                );
            }
            if is_reached {
                return Ok(());
            }
            if let Err(error) = wait.retry_blocking("") {
                bail!(
                    "{error}; held: {:?}",
                    self.zones
                        .iter()
                        .map(|zone| self.held(zone))
                        .collect::<Vec<_>>()
                );
            }
            self.cluster.look_after();
        }
    }

    fn write(&mut self, host: usize, ask: &Ask) -> Result<()> {
        self.cluster.until(host, READY, ask, is_success).map(drop)
    }

    /// A new policy reaches all zones, and nothing is held anywhere.
    fn sync_policy(&mut self) -> Result<()> {
        self.number += 1;
        self.write(self.global.hosts.start, &put(MESH, NAME, self.number))?;
        self.wait("all zones have the latest policy", |r| {
            r.zones.iter().all(|zone| r.policy(zone) == Some(r.number))
        })?;
        let is_free = |r: &Self, zone: &Site| {
            let on_global = r.read(&r.global, &format!("/zone-insights/{}", zone.name));
            r.held(zone) == Some(Value::Null)
                && on_global.is_some_and(|insight| insight["sync"]["held"].is_null())
        };
        self.wait("nothing is held", |r| {
            r.zones.iter().all(|zone| is_free(r, zone))
        })
    }

    /// A new service of the first zone reaches the last one.
    fn sync_service(&mut self) -> Result<()> {
        let (first, last) = self
            .zones
            .first()
            .cloned()
            .zip(self.zones.last().cloned())
            .context("there are no zones")?;
        self.number += 1;
        let number = self.number.to_string();
        let spec =
            json!({"selector": {"dataplaneTags": {"number": number}}, "ports": [{"port": 80}]});
        let body = json!({
            "type": "MeshService",
            "mesh": MESH,
            "name": NAME,
            "labels": {"kuma.io/origin": "zone"},
            "spec": spec,
        });
        self.write(
            first.hosts.start,
            &Ask::send(
                Method::PUT,
                format!("/meshes/{MESH}/meshservices/{NAME}"),
                &body,
            ),
        )?;
        let has_it = |r: &Self| {
            r.find(&last, "meshservices").is_some_and(|service| {
                service["spec"]["selector"]["dataplaneTags"]["number"] == number
            })
        };
        self.wait("the service of one zone has reached the other", has_it)
    }

    fn image_path(&self, host: usize) -> PathBuf {
        self.dir.join(format!("{}.image", net::name(host)))
    }

    fn take(&mut self, site: &Site, image: Image) -> Result<()> {
        if image == Image::Backup {
            let backup = self.cluster.until(
                site.hosts.start,
                READY,
                &Ask::get("/cluster/snapshot"),
                is_success,
            )?;
            return std::fs::write(self.image_path(site.hosts.start), backup.body)
                .context("the backup");
        }
        let nodes = &self.cluster.nodes[site.hosts.clone()];
        nodes
            .iter()
            .try_for_each(|node| node.signal(Signal::SIGSTOP))?;
        let copied = nodes
            .iter()
            .try_for_each(|node| node.copy_data(&self.image_path(node.host)));
        nodes
            .iter()
            .try_for_each(|node| node.signal(Signal::SIGCONT))
            .and(copied)
    }

    fn set_back(&mut self, site: &Site, image: Image) -> Result<()> {
        for node in &mut self.cluster.nodes[site.hosts.clone()] {
            node.kill();
            node.disk.wipe()?;
        }
        let first = site.hosts.start;
        let data = |r: &Self, host: usize| r.cluster.nodes[host].disk.path().join("data");
        if image == Image::StaleDisks {
            for host in site.hosts.clone() {
                bed::run("mv", [self.image_path(host), data(self, host)])?;
                self.cluster.start(host)?;
            }
        } else {
            let [backup, data] =
                [self.image_path(first), data(self, first)].map(|path| path.display().to_string());
            let args = [
                "--no-config",
                "cluster",
                "snapshot",
                "restore",
                &backup,
                "--data-dir",
                &data,
                "--name",
                &net::name(first),
            ];
            bed::run(&self.ctl.display().to_string(), args)?;
            std::fs::remove_file(backup)?;
            self.cluster.nodes[first].join = None;
            self.cluster.start(first)?;
            site.hosts
                .clone()
                .skip(1)
                .try_for_each(|host| self.cluster.join(host, first))?;
        }
        self.cluster.whole(site)
    }

    /// Errors with what was wrong.
    pub fn run(&mut self, Round(victim, image): Round) -> Result<()> {
        let site = if victim == Victim::Zone {
            self.zones.first().context("there are no zones")?
        } else {
            &self.global
        }
        .clone();
        self.sync_policy()?;
        let in_image = self.number;
        self.take(&site, image)?;
        if victim != Victim::GlobalWithoutLoss {
            self.sync_policy()?;
        }
        self.sync_service()?;
        // Zones reconnect only after the restored global has gone on writing.
        let global = self.global.hosts.clone();
        self.cluster
            .cut(|a, b| victim != Victim::Zone && global.contains(&a) != global.contains(&b))?;
        self.set_back(&site, image)?;
        if victim == Victim::Zone {
            self.floors.insert(site.name, in_image);
        }
        (0..BURST).try_for_each(|n| {
            self.write(global.start, &put(MESH, "burst", self.number * BURST + n))
        })?;
        self.cluster.heal()?;
        self.sync_service()?;
        if victim == Victim::GlobalWithLoss {
            self.wait("all zones are frozen", |r| {
                r.zones
                    .iter()
                    .all(|zone| r.held(zone).is_some_and(|held| held["frozen"] == true))
            })?;
            for zone in self.zones.clone() {
                self.write(
                    zone.hosts.start,
                    &Ask::send(Method::POST, "/zone/confirm", &json!({})),
                )?;
                self.floors.remove(zone.name);
                self.wait_for_decision(&zone, in_image)?;
            }
        }
        self.sync_policy()
    }

    /// The zone takes the older policy that an operator has chosen.
    fn wait_for_decision(&mut self, zone: &Site, policy: i64) -> Result<()> {
        let has_it = |answer: &Answer| {
            let list: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            list["items"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|item| display_name(item) == Some(NAME) && number_of(item) == Some(policy))
        };
        let list = Ask::get(format!("/meshes/{MESH}/meshcircuitbreakers"));
        self.cluster
            .until(zone.hosts.start, READY, &list, has_it)
            .context("the zone does not take the state that was confirmed")
            .map(drop)
    }
}
