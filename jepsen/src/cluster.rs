//! The nodes of a run, and what is done to them.

mod install;
pub mod restores;
mod succession;

use crate::{
    bed::{
        self,
        net::{self, Net},
        node::{Join, Node},
    },
    check::Verdict,
    faults::{Fault, FaultEvidence, FaultRepair, PlacedFault, Target},
    http::{Answer, Ask, Client, Reply},
    mesh::{ProxyProcess, RunningMesh},
    nemesis::LASTING,
    options::Options,
    run::{ReportRow, Testbed},
    tools::OperatorTools,
    topology::{Site, Topology},
    workload::{Shared, put_mesh, register, set, sync},
};
use anyhow::{Context, Result, bail};
use http::Method;
use ikada_harness::Wait;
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
/// Beside a mesh, the store's clients pause this many times as long, so that they do not starve it.
const SLOWDOWN_IN_BRIEF_STEPS: u32 = 20;
const SLOWDOWN_IN_LASTING_STEPS: u32 = 400;

/// Nodes, network, and what is broken at the moment.
pub struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) net: Net,
    pub(crate) shared: Arc<Shared>,
    pub(crate) runtime: Handle,
    pub(crate) mesh: Option<RunningMesh>,
    /// The faults that are in force, in the order of their injection.
    injected: Vec<InjectedFault>,
    effects: FaultEffects,
    cuts: BTreeSet<(usize, usize)>,
    /// Nodes that ended without having been told to.
    pub deaths: Vec<String>,
}

struct InjectedFault {
    hit: PlacedFault,
    repair: FaultRepair,
    at: Instant,
}

/// How many faults were seen to take effect.
#[derive(Default)]
struct FaultEffects {
    injected: usize,
    seen: usize,
    /// The faults that had no effect, although they were alone.
    missing: Vec<String>,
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
            mesh: None,
            injected: Vec::new(),
            effects: FaultEffects::default(),
            cuts: BTreeSet::new(),
            deaths: Vec::new(),
        })
    }
    pub(crate) fn start(&mut self, host: usize) -> Result<()> {
        if let (Some(node), Some(boot)) = (self.nodes.get_mut(host), self.shared.boots.get(host)) {
            boot.fetch_add(1, Ordering::Relaxed);
            node.start()?;
        }
        Ok(())
    }
    pub(crate) fn running_mesh(&self) -> Result<&RunningMesh> {
        self.mesh.as_ref().context("there is no mesh")
    }
    pub(crate) fn proxy_on(&mut self, host: usize) -> Result<&mut ProxyProcess> {
        let mesh = self.mesh.as_mut().context("there is no mesh")?;
        let proxy = mesh.proxies.iter_mut().find(|proxy| proxy.host == host);
        proxy.context("the host has no proxy")
    }
    pub(crate) fn ask(&self, host: usize, ask: &Ask) -> Result<Answer> {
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
    pub(crate) fn until(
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
    /// The meshes that the store's clients write to.
    fn store_meshes(&self) -> Vec<&'static str> {
        let mut meshes = vec![register::MESH, set::MESH];
        meshes.extend((!self.shared.topology.zones.is_empty()).then_some(sync::MESH));
        meshes
    }
    /// Starts all nodes. Returns when all vote, and zones have the meshes of their global.
    pub fn form(&mut self) -> Result<()> {
        let Topology { main, zones, .. } = self.shared.topology.clone();
        let meshes = self.store_meshes();
        let mut settings = Vec::new();
        if !zones.is_empty() {
            settings.push(("KUMA_MODE", "global".to_owned()));
            // A token would not be valid on a node with a wrong clock.
            settings.push(("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none".to_owned()));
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
    pub(crate) fn join(&mut self, host: usize, member: usize) -> Result<()> {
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
    pub(crate) fn member(&self, host: usize, asked: usize) -> Result<Option<u64>> {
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
    /// The host of [`Target::Serving`].
    fn serving(&self, site: &Site) -> Option<usize> {
        site.hosts.clone().max_by_key(|&host| {
            let peers = net::accepted_connections(host, site.serving_port()).unwrap_or_default();
            let addresses = peers
                .iter()
                .filter_map(|peer| Some(peer.rsplit_once(':')?.0.trim_end_matches(']')));
            addresses
                .filter(|address| !address.ends_with(net::SWITCH_ADDRESS))
                .count()
        })
    }
    /// Ends the faults in force, and notes whether each has taken effect.
    fn repair(&mut self) -> Result<()> {
        // A node that is stopped at the end of a lasting fault cannot have hidden its effect.
        let is_alone = self
            .injected
            .windows(2)
            .next()
            .is_none_or(|pair| pair[1].at - pair[0].at >= LASTING);
        while let Some(InjectedFault { hit, repair, .. }) = self.injected.pop() {
            self.effects.injected += 1;
            let line = match repair(self)? {
                FaultEvidence::Seen(what) => {
                    self.effects.seen += 1;
                    what
                }
                FaultEvidence::Skipped(why) => format!("SKIPPED: {why}"),
                FaultEvidence::Missing(what) => {
                    if is_alone {
                        self.effects
                            .missing
                            .push(format!("{hit}: not confirmed: {what}"));
                    }
                    format!("NOT CONFIRMED: {what}")
                }
            };
            println!("          {}: {line}", hit.fault.name());
        }
        Ok(())
    }
    /// The report's row about the faults themselves.
    pub fn effects(&self) -> ReportRow {
        let FaultEffects {
            injected,
            seen,
            missing,
        } = &self.effects;
        (
            "faults".to_owned(),
            Verdict::of(missing.clone()),
            format!("{seen} of {injected} were seen to take effect"),
        )
    }
    pub(crate) fn cut(&mut self, cut: impl Fn(usize, usize) -> bool) -> Result<()> {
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
        self.nodes
            .iter()
            .flat_map(|node| bed::panics(&node.name(), node.log()))
            .collect()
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
    fn hosts(&self, site: &Site, fault: Fault) -> Vec<usize> {
        if let Some(fault) = fault.kind.as_traffic_fault() {
            return fault.hosts(&self.shared.topology);
        }
        if let Some(kind) = fault.kind.as_tunnel_fault() {
            return kind.hosts(fault, &self.shared.topology);
        }
        fault.hosts(site, || match fault.target {
            Target::Serving => self.serving(site),
            _ => self.leader(site),
        })
    }
    fn apply(&mut self, hit: &PlacedFault) -> Result<()> {
        let repair = hit.fault.kind.inject(self, hit)?;
        self.injected.push(InjectedFault {
            hit: hit.clone(),
            repair,
            at: Instant::now(),
        });
        Ok(())
    }
    fn heal(&mut self) -> Result<()> {
        self.repair()?;
        self.cuts.clear();
        self.net.cut(&self.cuts)?;
        for host in 0..self.nodes.len() {
            if !self.nodes[host].wanted {
                self.start(host)?;
            }
        }
        Ok(())
    }
    fn tools(&self) -> Option<&OperatorTools> {
        self.mesh.as_ref().map(|mesh| &mesh.tools)
    }
    fn begin_step(&self, is_lasting: bool) {
        if self.mesh.is_some() {
            let slowdown = if is_lasting {
                SLOWDOWN_IN_LASTING_STEPS
            } else {
                SLOWDOWN_IN_BRIEF_STEPS
            };
            self.shared.slowdown.store(slowdown, Ordering::Relaxed);
        }
    }
    fn change_permissions(&self) {
        if let Some(mesh) = &self.mesh {
            mesh.rounds.request_next();
        }
    }
    fn unusual_traffic(&self) -> Option<String> {
        self.mesh.as_ref()?.unusual_traffic(&self.shared.topology)
    }
    fn stop_mesh(&mut self) {
        if let Some(mesh) = self.mesh.take() {
            self.deaths.extend(mesh.stop(&self.runtime));
        }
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
            let probe = self.shared.probe(host);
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
