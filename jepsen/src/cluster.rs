//! The nodes of a run, and what is done to them.

pub mod restores;
mod succession;

use crate::{
    bed::{
        net::{self, Net},
        node::{Join, Node},
    },
    edn::Edn,
    history::{Process, Type},
    http::{Answer, Ask, Client, Reply},
    nemesis::Fault,
    options::Options,
    run::Testbed,
    topology::{Site, Topology},
    workload::{Shared, put, put_mesh, register, set, sync},
};
use anyhow::{Context, Result, bail};
use http::Method;
use ikada_harness::Wait;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio::runtime::Handle;

/// How long a node may take until it serves, and a cluster until it is whole.
pub const READY: Duration = Duration::from_secs(60);
const ANSWER: Duration = Duration::from_secs(4);
/// Shown of the log of a node that does not come back.
const LOG_LINES: usize = 6;

/// Nodes, network, and what is broken at the moment.
pub struct Cluster {
    nodes: Vec<Node>,
    net: Net,
    shared: Arc<Shared>,
    runtime: Handle,
    /// Nodes without power.
    dark: BTreeSet<usize>,
    cuts: BTreeSet<(usize, usize)>,
    /// Nodes that ended without having been told to.
    pub deaths: Vec<String>,
}

impl Cluster {
    /// Nodes that do not run yet.
    pub fn new(
        net: Net,
        run: &Path,
        options: &Options,
        shared: Arc<Shared>,
        runtime: Handle,
    ) -> Result<Cluster> {
        let node = |host: usize| {
            let program = &options.programs[host % options.programs.len()];
            Node::new(host, run, program, options.preload.as_deref())
        };
        let nodes = (0..options.topology.hosts())
            .map(node)
            .collect::<Result<_>>()?;
        Ok(Cluster {
            nodes,
            net,
            shared,
            runtime,
            dark: BTreeSet::new(),
            cuts: BTreeSet::new(),
            deaths: Vec::new(),
        })
    }
    /// Whether clocks can be moved.
    pub fn has_fake_clocks(&self) -> bool {
        self.nodes.iter().all(Node::has_fake_clock)
    }
    fn start(&mut self, host: usize) -> Result<()> {
        if let (Some(node), Some(boot)) = (self.nodes.get_mut(host), self.shared.boots.get(host)) {
            boot.fetch_add(1, Ordering::Relaxed);
            node.start()?;
        }
        Ok(())
    }
    fn ask(&self, host: usize, ask: &Ask) -> Result<Answer> {
        let net = self.shared.hosts.get(host).context("no such host")?.clone();
        match self
            .runtime
            .block_on(async move { Client::new(net).ask(ask, ANSWER).await })
        {
            Reply::Answer(a) => Ok(a),
            Reply::NotSent(e) | Reply::Lost(e) => bail!("{}: {e}", net::name(host)),
        }
    }
    /// Asks until the answer is good. Errors with the last answer when that takes too long, at once
    /// when the node ended.
    fn until(
        &mut self,
        host: usize,
        limit: Duration,
        ask: &Ask,
        good: impl Fn(&Answer) -> bool,
    ) -> Result<Answer> {
        let what = format!("{}: {} {}", net::name(host), ask.method, ask.path);
        let wait = Wait::new(&what, limit);
        loop {
            let last = match self.ask(host, ask) {
                Ok(a) if good(&a) => return Ok(a),
                Ok(a) => a.error(),
                Err(e) => format!("{e:#}"),
            };
            self.look_after();
            let node = self.nodes.get(host).context("no such host")?;
            if !node.wanted {
                bail!("{} ended: {}", node.name(), node.last_lines(1));
            }
            if let Err(error) = wait.retry_blocking(&last) {
                // The error quotes the log, because CI does not keep the run's directory.
                bail!("{error}; its log ends:\n{}", node.last_lines(LOG_LINES));
            }
        }
    }
    /// Starts all nodes. Returns when all vote, and zones have the meshes of their global.
    pub fn form(&mut self) -> Result<()> {
        let Topology { main, zones } = self.shared.topology.clone();
        let mut meshes = vec![register::MESH, set::MESH];
        let mut settings = Vec::new();
        if !zones.is_empty() {
            meshes.push(sync::MESH);
            settings.push(("KUMA_MODE", "global".to_owned()));
        }
        self.form_site(&main, &settings, meshes.iter().map(|mesh| put_mesh(mesh)))?;
        for zone in &zones {
            let settings = self.zone_settings(&main, zone)?;
            self.form_site(
                zone,
                &settings,
                meshes
                    .iter()
                    .map(|mesh| Ask::get(format!("/meshes/{mesh}"))),
            )?;
        }
        Ok(())
    }
    /// A zone knows all nodes of the global, and trusts their CA.
    fn zone_settings(&self, global: &Site, zone: &Site) -> Result<Vec<(&'static str, String)>> {
        let first = &self.nodes[global.hosts.start];
        let ca = first.log().with_file_name("global-ca.crt");
        std::fs::copy(first.disk.path().join("data/tls/kuma-cp.crt"), &ca)
            .context("the CA of the global")?;
        let addresses: Vec<String> = global
            .hosts
            .clone()
            .map(|host| format!("grpcs://{}:5685", net::address(host)))
            .collect();
        Ok(vec![
            ("KUMA_MULTIZONE_ZONE_NAME", zone.name.to_owned()),
            ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", addresses.join(",")),
            (
                "KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE",
                ca.display().to_string(),
            ),
        ])
    }
    /// The first node creates the cluster and has to answer `asks`; then the others join it.
    fn form_site(
        &mut self,
        site: &Site,
        settings: &[(&'static str, String)],
        asks: impl Iterator<Item = Ask>,
    ) -> Result<()> {
        self.nodes[site.hosts.clone()]
            .iter_mut()
            .for_each(|node| node.settings = settings.to_vec());
        let first = site.hosts.start;
        self.start(first)?;
        for ask in asks {
            self.until(first, READY, &ask, |a| a.status.is_success())
                .context("the first node does not serve")?;
        }
        site.hosts
            .clone()
            .skip(1)
            .try_for_each(|host| self.join(host, first))?;
        self.whole(site)
    }
    /// Starts a node with a token of a member.
    fn join(&mut self, host: usize, member: usize) -> Result<()> {
        let token = Ask::send(
            Method::POST,
            "/cluster/join-tokens",
            &json!({"validFor": "1h"}),
        );
        let answer = self.until(member, READY, &token, |a| a.status.is_success())?;
        let answer: Value =
            serde_json::from_slice(&answer.body).context("the answer to a join token")?;
        let token = answer
            .get("token")
            .and_then(Value::as_str)
            .context("no token in the answer")?
            .to_owned();
        self.nodes[host].join = Some(Join {
            address: format!("{}:5690", net::address(member)),
            token,
        });
        self.start(host)
    }
    /// Id of the member on a host, as another one says.
    fn member(&self, host: usize, asked: usize) -> Result<Option<u64>> {
        let answer = self.ask(asked, &Ask::get("/cluster"))?;
        let status: Value = serde_json::from_slice(&answer.body).context("GET /cluster")?;
        let members = status
            .get("members")
            .and_then(Value::as_array)
            .with_context(|| format!("GET /cluster: {}", answer.error()))?;
        let found = members
            .iter()
            .find(|m| m.get("name").and_then(Value::as_str) == Some(&net::name(host)));
        Ok(found.and_then(|m| m.get("id")).and_then(Value::as_u64))
    }
    /// Removes a node, empties its disk, and lets it join anew. Says what came of it; where it
    /// could not be removed it stays as it is.
    fn replace(&mut self, host: usize) -> Result<String> {
        let other = self.shared.topology.site_of(host).after(host, 1);
        let id = match self.member(host, other) {
            Ok(Some(id)) => id,
            Ok(None) => return Ok("it is no member".into()),
            Err(e) => return Ok(format!("not removed: {e:#}")),
        };
        // Two voters are left, an even number: that takes force.
        let remove = Ask::send(
            Method::POST,
            format!("/cluster/members/{id}:remove"),
            &json!({"force": true}),
        );
        let answer = self.ask(other, &remove);
        // Whatever was answered, what counts is whether it is a member: one that is must not lose
        // its disk.
        if self.member(host, other).ok() != Some(None) {
            let why = answer.map_or_else(|e| format!("{e:#}"), |a| a.error());
            return Ok(format!("not removed: {why}"));
        }
        self.nodes[host].kill();
        self.nodes[host].disk.wipe()?;
        self.join(host, other)?;
        Ok(format!("member {id} is gone"))
    }
    /// Waits until every node says that all nodes vote.
    fn whole(&mut self, site: &Site) -> Result<()> {
        let voters = site.hosts.len();
        let all_vote = move |a: &Answer| {
            let status: Value = serde_json::from_slice(&a.body).unwrap_or_default();
            let members = status
                .get("members")
                .and_then(Value::as_array)
                .map_or(&[][..], Vec::as_slice);
            members.len() == voters
                && members
                    .iter()
                    .all(|m| m.get("voter") == Some(&Value::Bool(true)))
        };
        for host in site.hosts.clone() {
            self.until(host, READY, &Ask::get("/cluster"), all_vote)
                .context("the nodes do not all become voters")?;
        }
        Ok(())
    }
    /// Host of the leader, as the first node says that knows one.
    fn leader(&self, site: &Site) -> Option<usize> {
        site.hosts.clone().find_map(|host| {
            let status: Value =
                serde_json::from_slice(&self.ask(host, &Ask::get("/cluster")).ok()?.body).ok()?;
            let leader = status.get("leader")?.as_u64()?;
            let member = status
                .get("members")?
                .as_array()?
                .iter()
                .find(|m| m.get("id").and_then(Value::as_u64) == Some(leader))?;
            let name = member.get("name")?.as_str()?;
            self.nodes.iter().find(|n| n.name() == name).map(|n| n.host)
        })
    }
    fn note(&self, f: &str, value: Edn) {
        self.shared
            .recorder
            .add(Process::Nemesis, Type::Info, f, value, Vec::new());
    }
    fn cut(&mut self, cut: impl Fn(usize, usize) -> bool) -> Result<()> {
        let n = self.nodes.len();
        self.cuts.extend(
            (0..n)
                .flat_map(|a| (0..n).map(move |b| (a, b)))
                .filter(|&(a, b)| a != b && cut(a, b)),
        );
        self.net.cut(&self.cuts)
    }
    /// Lines of the logs that tell of a panic.
    pub fn panics(&self) -> Vec<String> {
        let of = |n: &Node| {
            let text = std::fs::read(n.log()).unwrap_or_default();
            let text = String::from_utf8_lossy(&text).into_owned();
            text.lines()
                .filter(|l| l.contains("panicked at"))
                .map(|l| format!("{}: {l}", n.name()))
                .collect::<Vec<_>>()
        };
        self.nodes.iter().flat_map(of).collect()
    }
    /// Ends all nodes and deletes their disks.
    pub fn remove(&mut self) {
        for node in &mut self.nodes {
            node.kill();
            node.disk.remove();
        }
    }
}

impl Testbed for Cluster {
    fn apply(&mut self, site: &Site, fault: Fault) -> Result<String> {
        let hosts = fault.hosts(site, || self.leader(site));
        let names: Vec<String> = hosts.iter().map(|&h| net::name(h)).collect();
        self.note(
            fault.name(),
            Edn::Vector(names.iter().map(Edn::text).collect()),
        );
        match fault {
            Fault::Isolate(_)
            | Fault::Halves(_)
            | Fault::Bridge(_)
            | Fault::Deaf(_)
            | Fault::Mute(_) => {
                self.cuts.extend(fault.cuts(site, &hosts, self.nodes.len()));
                self.net.cut(&self.cuts)?;
            }
            Fault::PowerLoss(_) => {
                // All at the same moment: first nobody writes any more, then the disks go.
                for &h in &hosts {
                    self.nodes[h].signal(Signal::SIGSTOP)?;
                }
                for &h in &hosts {
                    if self.dark.insert(h) {
                        self.nodes[h].cut_power()?;
                    }
                }
            }
            Fault::Kill(_) => hosts.iter().for_each(|&h| self.nodes[h].kill()),
            Fault::Pause(_) => hosts
                .iter()
                .try_for_each(|&h| self.nodes[h].signal(Signal::SIGSTOP))?,
            Fault::FullDisk(_) => {
                for &h in hosts.iter().filter(|h| !self.dark.contains(h)) {
                    self.nodes[h].disk.fill()?;
                }
            }
            Fault::Replace(_) => {
                let what = self.replace(hosts.first().copied().unwrap_or(0))?;
                return Ok(format!("{} ({}): {what}", fault.at(site), names.join(", ")));
            }
            Fault::Clock(_, s) => hosts.iter().try_for_each(|&h| self.nodes[h].set_clock(s))?,
        }
        Ok(format!("{} ({})", fault.at(site), names.join(", ")))
    }
    fn heal(&mut self) -> Result<()> {
        self.cuts.clear();
        self.net.cut(&self.cuts)?;
        for h in 0..self.nodes.len() {
            let node = &mut self.nodes[h];
            node.set_clock(0)?;
            if self.dark.remove(&h) {
                node.disk.power_on()?;
            }
            node.disk.unfill()?;
            node.signal(Signal::SIGCONT)?;
            if !node.wanted {
                self.start(h)?;
            }
        }
        self.note("heal", Edn::Nil);
        Ok(())
    }
    fn look_after(&mut self) {
        for node in &mut self.nodes {
            if let Some(status) = node.ended() {
                node.wanted = false;
                let at = self.shared.recorder.seconds();
                self.deaths.push(format!(
                    "{} ended by itself after {at:.1} s ({status}): {}",
                    node.name(),
                    node.last_lines(1)
                ));
            }
        }
    }
    fn recover(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        let mut starts = 0;
        for host in 0..self.nodes.len() {
            let name = format!("probe-{}", net::name(host));
            let probe = if self.shared.topology.main.hosts.contains(&host) {
                put(register::MESH, &name, 1)
            } else {
                sync::put_dataplane(&name, 1)
            };
            let end = Instant::now() + READY;
            // A node that ended is started again: its death is a finding of its own.
            while let Err(e) =
                self.until(host, READY.saturating_sub(begun.elapsed()), &probe, |a| {
                    a.status.is_success()
                })
            {
                starts += 1;
                if Instant::now() > end || self.nodes[host].wanted || starts > 5 {
                    return Err(e);
                }
                std::thread::sleep(Duration::from_millis(500));
                self.start(host)?;
            }
        }
        let took = begun.elapsed();
        self.shared
            .topology
            .clone()
            .sites()
            .try_for_each(|site| self.whole(site))?;
        Ok(took)
    }
}
