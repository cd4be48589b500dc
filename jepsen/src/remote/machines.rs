//! The systemd machines of one cluster. A fault begins and ends on all of its machines at once.

use super::{
    RemoteArgs,
    machine::{MachineState, RemoteMachine, recovery_wait},
    shell::Shell,
};
use crate::{
    bed::net,
    check::Verdict,
    facts::{MeshEvent, MeshLayout},
    faults::{Fault, PlacedFault},
    http::{Answer, Ask, Client, Reply, Route},
    run::{ReportRow, Testbed},
    tools::{OperatorTools, ToolOptions},
    topology::Site,
    workload::{Shared, put, register, set},
};
use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use http::Method;
use ikada_harness::Wait;
use serde_json::{Value, json};
use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio::{runtime::Handle, sync::Mutex};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// A cluster may still be recovering from the previous run.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// A lasting fault tests the verdicts, so the store's clients pause this many times longer.
const LASTING_SLOWDOWN: u32 = 50;
const MESHES: [&str; 2] = [register::MESH, set::MESH];
/// A run replaces only meshes that have this label and value, because a user's may have our names.
const OWNER_LABEL: &str = "created-by";
const OWNER: &str = "ikada-chaos";

/// The machines of one cluster.
pub struct Machines {
    all: Vec<RemoteMachine>,
    /// The runner's own connection to each node. A new one would need a login.
    clients: Vec<Mutex<Client>>,
    args: RemoteArgs,
    shared: Arc<Shared>,
    runtime: Handle,
    pub voters: u64,
    tools: Option<OperatorTools>,
    findings: Vec<String>,
    has_cut_links: bool,
}

fn is_success(answer: &Answer) -> bool {
    answer.status.is_success()
}

fn json(answer: &Answer) -> Value {
    serde_json::from_slice(&answer.body).unwrap_or_default()
}

impl Machines {
    /// Finds each machine's member. Fails unless the machines are exactly one healthy cluster.
    pub fn find(
        args: &RemoteArgs,
        all: Vec<RemoteMachine>,
        shared: Arc<Shared>,
        runtime: Handle,
    ) -> Result<Machines> {
        let clients = shared.hosts.iter().cloned().map(Client::new);
        let mut found = Machines {
            all,
            clients: clients.map(Mutex::new).collect(),
            args: args.clone(),
            shared,
            runtime,
            voters: 0,
            tools: None,
            findings: Vec::new(),
            has_cut_links: false,
        };

        let mut cluster = None;
        for host in 0..found.all.len() {
            let status = found.await_healthy_status(host)?;
            ensure!(
                *cluster.get_or_insert_with(|| status["cluster"].clone()) == status["cluster"],
                "{} belongs to another cluster",
                found.all[host].shell.node
            );
            found.identify_member(host, &status)?;
            found.voters = status["health"]["voters"].as_u64().unwrap_or(0);
        }
        Ok(found)
    }
    fn await_healthy_status(&self, host: usize) -> Result<Value> {
        let node = &self.all[host].shell.node;
        let wait = Wait::new("the cluster is healthy", HEALTH_TIMEOUT);
        loop {
            let answer = self.ask(host, &Ask::get("/cluster"))?;
            ensure!(
                is_success(&answer),
                "{node}: GET /cluster: {}",
                answer.error()
            );

            let status = json(&answer);
            if status["health"]["healthy"] == true {
                return Ok(status);
            }
            wait.retry_blocking(&status["health"]["summary"].to_string())
                .context("the cluster is not healthy")?;
        }
    }
    /// `status` is the answer of the machine's node to `GET /cluster`.
    fn identify_member(&mut self, host: usize, status: &Value) -> Result<()> {
        let node = &self.all[host].shell.node;
        let count = self.all.len();
        let members = status["members"]
            .as_array()
            .context("GET /cluster lists no members")?;
        ensure!(
            members.len() == count,
            "the cluster has {} members, and {count} are named. Name all of them",
            members.len()
        );

        let member = status["node"]
            .as_u64()
            .context("GET /cluster names no node")?;
        ensure!(
            self.all[..host].iter().all(|other| other.member != member),
            "{node} is named twice"
        );
        let (name, port) = members
            .iter()
            .find(|m| m["id"] == member)
            .and_then(|m| m["address"].as_str()?.rsplit_once(':'))
            .with_context(|| format!("{node} has no peer address"))?;

        let machine = &mut self.all[host];
        machine.member = member;
        machine.peer_port = port.parse()?;
        self.runtime
            .block_on(machine.find_addresses(name.trim_matches(['[', ']'])))
    }
    /// Lists the meshes that an earlier run has left. We hold the machines' locks, so it has ended.
    /// Fails if another mesh has one of their names.
    pub fn leftover_meshes(&self) -> Result<Vec<&'static str>> {
        let mut left = Vec::new();
        for mesh in MESHES {
            let answer = self.ask(0, &Ask::get(format!("/meshes/{mesh}")))?;
            if answer.status == 404 {
                continue;
            }

            ensure!(
                is_success(&answer),
                "cannot read the mesh {mesh}: {}",
                answer.error()
            );
            ensure!(
                json(&answer)["labels"][OWNER_LABEL] == OWNER,
                "the mesh {mesh} exists. If nothing is using it, run `ikadactl delete mesh {mesh}`"
            );
            left.push(mesh);
        }
        Ok(left)
    }
    /// Creates empty meshes for the clients, in place of those of an earlier run.
    pub fn create_meshes(&self) -> Result<()> {
        for mesh in MESHES {
            self.delete_mesh(mesh)?;
            let body = json!({"type": "Mesh", "name": mesh, "labels": {OWNER_LABEL: OWNER}});
            let answer = self.ask(0, &Ask::send(Method::PUT, format!("/meshes/{mesh}"), &body))?;
            ensure!(
                is_success(&answer),
                "cannot create the mesh {mesh}: {}",
                answer.error()
            );
        }

        // After a linearizable read, not even a stale one shows what an earlier run has written.
        let read = Ask::get(format!("/meshes/{}", set::MESH)).with("ikada-read", "linearizable");
        (0..self.all.len()).try_for_each(|host| self.until(host, &read, is_success))
    }
    fn delete_mesh(&self, mesh: &str) -> Result<()> {
        let ask = Ask {
            method: Method::DELETE,
            ..Ask::get(format!("/meshes/{mesh}"))
        };
        self.until(0, &ask, |answer| is_success(answer) || answer.status == 404)
    }
    /// Fails unless every node serves its metrics in plain text.
    pub fn require_metrics(&self) -> Result<()> {
        let port = self.args.metrics_port;
        for machine in &self.all {
            let route = Route::Relay {
                shell: machine.shell.clone(),
                port,
                token: String::new(),
            };
            let mut client = Client::new(Arc::new(route));
            let reply = self
                .runtime
                .block_on(client.ask(&Ask::get("/metrics"), ANSWER_TIMEOUT));
            ensure!(
                matches!(reply, Reply::Answer(answer) if is_success(&answer)),
                "{} has no metrics at http://127.0.0.1:{port}; see --metrics-port, and set \
                 diagnostics.publicMetrics unless the relay runs as root",
                machine.shell.node
            );
        }
        Ok(())
    }
    /// Starts to ask each machine's own `ikadactl`, and to evaluate the alerts here.
    pub fn start_tools(&mut self, prometheus: Option<PathBuf>, dir: &Path) -> Result<()> {
        let shells: Vec<Shell> = self
            .all
            .iter()
            .map(|machine| machine.shell.clone())
            .collect();
        let shared = self.shared.clone();
        let options = ToolOptions {
            ikadactl: Box::new(move |host, arguments| {
                shells[host].remote(&format!("ikadactl {}", arguments.join(" ")))
            }),
            prometheus,
            metrics_port: self.args.metrics_port,
            dir: dir.to_owned(),
            probe: Box::new(move |host| shared.probe(host)),
        };
        self.tools = Some(OperatorTools::start(&self.shared, &self.runtime, options)?);

        let layout = MeshLayout::new(&self.shared.topology, Vec::new());
        self.shared.recorder.note(MeshEvent::Start(layout));
        Ok(())
    }
    /// Saves the nodes' logs, deletes the meshes, and returns what was seen on the machines.
    pub fn finish(mut self, dir: &Path) -> Vec<ReportRow> {
        self.tools = None;
        for host in 0..self.all.len() {
            if let Err(error) = self.inspect_node(host, dir) {
                self.findings.push(format!("{error:#}"));
            }
        }
        let left = MESHES
            .iter()
            .filter_map(|mesh| self.delete_mesh(mesh).err())
            .map(|error| format!("{error:#}"))
            .collect();

        let mut rows = vec![
            (
                "nodes".to_owned(),
                Verdict::of(self.findings),
                "their restarts and panics".to_owned(),
            ),
            (
                "cleanup".to_owned(),
                Verdict::of(left),
                format!("the meshes {}", MESHES.join(" and ")),
            ),
        ];
        if self.has_cut_links {
            let dropped: u64 = self.all.iter().map(|one| one.dropped_packets).sum();
            let verdict = if dropped > 0 {
                Verdict::Valid
            } else {
                Verdict::Unknown("the nodes' packets come from other addresses".to_owned())
            };
            rows.push((
                "partitions".to_owned(),
                verdict,
                format!("{dropped} dropped packets"),
            ));
        }
        rows
    }
    /// Saves a node's log, and notes its exits and its panics.
    fn inspect_node(&mut self, host: usize, dir: &Path) -> Result<()> {
        let machine = &mut self.all[host];
        let counted = self.runtime.block_on(machine.count_exits());
        let node = &machine.shell.node;
        if machine.exits > 0 {
            self.findings
                .push(format!("{node} exited by itself {} time(s)", machine.exits));
        }
        counted?;

        let log = self.runtime.block_on(machine.read_log())?;
        self.findings.extend(
            log.lines()
                .filter(|line| line.contains("panicked at"))
                .map(|line| format!("{node}: {line}")),
        );
        let file = dir.join(format!("{}.log", net::name(host)));
        Ok(std::fs::write(file, log)?)
    }
    fn ask(&self, host: usize, ask: &Ask) -> Result<Answer> {
        let mut client = self.clients[host].blocking_lock();
        match self.runtime.block_on(client.ask(ask, ANSWER_TIMEOUT)) {
            Reply::Answer(answer) => Ok(answer),
            Reply::NotSent(why) | Reply::Lost(why) => bail!("{why}"),
        }
    }
    fn until(&self, host: usize, ask: &Ask, good: impl Fn(&Answer) -> bool) -> Result<()> {
        let node = &self.all[host].shell.node;
        let wait = recovery_wait();
        loop {
            let problem = match self.ask(host, ask) {
                Ok(answer) if good(&answer) => return Ok(()),
                Ok(answer) => format!("{node}: {} {}: {}", ask.method, ask.path, answer.error()),
                Err(error) => format!("{error:#}"),
            };
            wait.retry_blocking(&problem)?;
        }
    }
    fn leader(&self) -> Option<usize> {
        let mut healthy =
            (0..self.all.len()).filter(|&host| self.all[host].state == MachineState::Healthy);
        let leader = healthy.find_map(|host| {
            json(&self.ask(host, &Ask::get("/cluster")).ok()?)["leader"].as_u64()
        })?;
        self.all.iter().position(|machine| machine.member == leader)
    }
    /// Each machine gets all of its rules in one script.
    fn cut_links(&mut self, cuts: &[(usize, usize)]) -> Result<()> {
        let mut rules = vec![String::new(); self.all.len()];
        for &(from, to) in cuts {
            rules[to] += &self.all[to].cut_rules(&self.all[from]);
            self.has_cut_links |= self.all[to].state != MachineState::PoweredOff;
        }

        let filters = self.all.iter_mut().zip(&rules);
        let filters = filters.map(|(machine, rules)| machine.filter(rules));
        complete_all(&self.runtime, filters)
    }
}

/// Runs the actions at the same time, each to its end. One machine that cannot be reached must not
/// leave the others broken.
fn complete_all(
    runtime: &Handle,
    actions: impl Iterator<Item = impl Future<Output = Result<()>>>,
) -> Result<()> {
    runtime.block_on(join_all(actions)).into_iter().collect()
}

impl Testbed for Machines {
    fn hosts(&self, site: &Site, fault: Fault) -> Vec<usize> {
        fault.hosts(site, || self.leader())
    }
    fn apply(&mut self, hit: &PlacedFault) -> Result<()> {
        let cuts = hit.cuts(self.all.len());
        if !cuts.is_empty() {
            return self.cut_links(&cuts);
        }

        let injections = self
            .all
            .iter_mut()
            .enumerate()
            .filter(|(host, _)| hit.includes(*host))
            .map(|(_, machine)| machine.inject(hit.fault, &self.args));
        complete_all(&self.runtime, injections)
    }
    fn heal(&mut self) -> Result<()> {
        for (host, machine) in self.all.iter().enumerate() {
            if machine.is_down() {
                self.shared.boots[host].fetch_add(1, Ordering::Relaxed);
                *self.clients[host].get_mut() = Client::new(self.shared.hosts[host].clone());
            }
        }

        let repairs = self.all.iter_mut().map(|machine| machine.heal(&self.args));
        complete_all(&self.runtime, repairs)
    }
    fn tools(&self) -> Option<&OperatorTools> {
        self.tools.as_ref()
    }
    fn begin_step(&self, is_lasting: bool) {
        let slowdown = if is_lasting { LASTING_SLOWDOWN } else { 1 };
        self.shared.slowdown.store(slowdown, Ordering::Relaxed);

        // This keeps idle sessions open, and replaces a lost one before a fault depends on it.
        let pings = self.all.iter().map(|machine| machine.session.run("true"));
        self.runtime.block_on(join_all(pings));
    }
    /// systemd counts the restarts, and we read its count before each kill and at the end.
    fn look_after(&mut self) {}
    fn recover(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        for host in 0..self.all.len() {
            self.until(
                host,
                &put(register::MESH, &format!("probe-{}", net::name(host)), 1),
                is_success,
            )?;
        }
        let took = begun.elapsed();
        self.until(0, &Ask::get("/cluster"), |answer| {
            json(answer)["health"]["reachableVoters"] == self.voters
        })?;
        Ok(took)
    }
}
