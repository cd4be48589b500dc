//! Injects faults into systemd machines, and ends them.

use super::{
    RemoteArgs,
    shell::{Shell, quote},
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
    workload::{Shared, put, put_mesh, register, set},
};
use anyhow::{Context, Result, bail, ensure};
use http::Method;
use ikada_harness::Wait;
use serde_json::Value;
use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio::runtime::Handle;

/// Fails with the reason if a machine cannot take part.
pub const PREREQUISITES: &str = r#"fail() { echo "$1" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail "the command must run scripts as root"
command -v nft > /dev/null || fail "nft is missing; install nftables"
systemctl --quiet is-active ikada-cp || fail "the unit ikada-cp is not active""#;

/// Ends every fault on a machine.
const HEAL: &str = "nft delete table inet ikada_chaos 2> /dev/null; systemctl kill --signal CONT \
                    ikada-cp 2> /dev/null; systemctl start --no-block ikada-cp";
const ADD_CHAIN: &str = "add table inet ikada_chaos\nadd chain inet ikada_chaos input { type \
                         filter hook input priority -10; }\n";
const DISARM: &str = "systemctl stop ikada-chaos-heal.timer 2> /dev/null || true";
/// A machine heals itself this long after a fault, in case the runner is gone.
const SELF_HEAL_SECONDS: u32 = 300;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// A lasting fault tests the verdicts, so the store's clients pause this many times longer.
const LASTING_SLOWDOWN: u32 = 50;
const MESHES: [&str; 2] = [register::MESH, set::MESH];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Healthy,
    /// It is paused, or has firewall rules.
    Disturbed,
    Killed,
    PoweredOff,
}

struct Machine {
    shell: Shell,
    state: State,
    /// Its id in the cluster.
    member: u64,
    /// The addresses that its packets may come from.
    addresses: Vec<IpAddr>,
    peer_port: u16,
    /// How often systemd had restarted the node when we last looked.
    restarts: u64,
    /// The time on its clock when the run began, in seconds since 1970.
    began: u64,
}

/// The machines of one cluster.
pub struct Machines {
    all: Vec<Machine>,
    args: RemoteArgs,
    shared: Arc<Shared>,
    runtime: Handle,
    pub voters: u64,
    tools: Option<OperatorTools>,
    findings: Vec<String>,
    /// The packets that partitions have dropped, or `None` before the first partition.
    dropped: Option<u64>,
}

fn is_success(answer: &Answer) -> bool {
    answer.status.is_success()
}

fn json(answer: &Answer) -> Value {
    serde_json::from_slice(&answer.body).unwrap_or_default()
}

/// Adds up the counters in a listing of nft.
fn packets(listing: &str) -> u64 {
    listing
        .split("counter packets ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
        .sum()
}

/// Returns the nft commands with which `to` drops what `from` sends on Raft's connections. Other
/// traffic, such as ssh, passes.
fn cut_rules(from: &Machine, to: &Machine) -> String {
    let mut rules = String::new();
    for address in &from.addresses {
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        for (field, port) in [("dport", to.peer_port), ("sport", from.peer_port)] {
            rules += &format!(
                "add rule inet ikada_chaos input {family} saddr {address} tcp {field} {port} \
                 counter drop\n"
            );
        }
    }
    rules
}

impl Machines {
    /// Finds each machine's member. Fails unless the machines are exactly one healthy cluster that
    /// has none of our meshes.
    pub fn find(
        args: &RemoteArgs,
        shells: Vec<Shell>,
        shared: Arc<Shared>,
        runtime: Handle,
    ) -> Result<Machines> {
        let mut found = Machines {
            all: Vec::new(),
            args: args.clone(),
            shared,
            runtime,
            voters: 0,
            tools: None,
            findings: Vec::new(),
            dropped: None,
        };
        let count = shells.len();
        let mut cluster = None;
        for (host, shell) in shells.into_iter().enumerate() {
            let node = shell.node.clone();
            let answer = found.ask(host, &Ask::get("/cluster"))?;
            ensure!(
                is_success(&answer),
                "{node}: GET /cluster: {}",
                answer.error()
            );
            let status = json(&answer);
            ensure!(
                *cluster.get_or_insert_with(|| status["cluster"].clone()) == status["cluster"],
                "{node} belongs to another cluster"
            );
            ensure!(
                status["health"]["healthy"] == true,
                "the cluster is not healthy: {}",
                status["health"]["summary"]
            );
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
                found.all.iter().all(|other| other.member != member),
                "{node} is named twice"
            );
            let address = members
                .iter()
                .find(|m| m["id"] == member)
                .and_then(|m| m["address"].as_str());
            let (name, port) = address
                .and_then(|address| address.rsplit_once(':'))
                .with_context(|| format!("{node} has no peer address"))?;
            // A packet's source is the advertised address, or behind NAT or a tunnel one of the
            // machine's own.
            let list = format!(
                "getent ahosts {} || true; hostname -I",
                quote(name.trim_matches(['[', ']']))
            );
            let listed = found.runtime.block_on(shell.run(&list))?;
            let mut addresses: Vec<IpAddr> = listed
                .split_whitespace()
                .filter_map(|word| word.parse().ok())
                .collect();
            addresses.sort_unstable();
            addresses.dedup();
            let began = found.runtime.block_on(shell.run("date +%s"))?.parse()?;
            found.voters = status["health"]["voters"].as_u64().unwrap_or(0);
            found.all.push(Machine {
                shell,
                state: State::Healthy,
                member,
                addresses,
                peer_port: port.parse()?,
                restarts: 0,
                began,
            });
            found.all[host].restarts = found.restarts(host)?;
        }
        for mesh in MESHES {
            let is_absent = found.ask(0, &Ask::get(format!("/meshes/{mesh}")))?.status == 404;
            ensure!(
                is_absent,
                "the mesh {mesh} exists. If no other run is using it, run `ikadactl delete mesh \
                 {mesh}`"
            );
        }
        Ok(found)
    }
    /// Creates the meshes that the clients write to.
    pub fn create_meshes(&self) -> Result<()> {
        for mesh in MESHES {
            let answer = self.ask(0, &put_mesh(mesh))?;
            ensure!(
                is_success(&answer),
                "cannot create the mesh {mesh}: {}",
                answer.error()
            );
        }
        Ok(())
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
                "{} has no metrics at http://127.0.0.1:{port}; see --metrics-port",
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
            if let Err(error) = self
                .note_restarts(host)
                .and_then(|()| self.save_log(host, dir))
            {
                self.findings.push(format!("{error:#}"));
            }
        }
        let delete = |mesh: &&str| {
            let ask = Ask {
                method: Method::DELETE,
                ..Ask::get(format!("/meshes/{mesh}"))
            };
            self.until(0, &ask, |answer| is_success(answer) || answer.status == 404)
                .err()
                .map(|error| format!("{error:#}"))
        };
        let left = MESHES.iter().filter_map(delete).collect();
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
        if let Some(dropped) = self.dropped {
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
    fn save_log(&mut self, host: usize, dir: &Path) -> Result<()> {
        let log = self.run(
            host,
            &format!(
                "journalctl --unit ikada-cp --since @{} --output short-iso-precise",
                self.all[host].began
            ),
        )?;
        let node = &self.all[host].shell.node;
        self.findings.extend(
            log.lines()
                .filter(|line| line.contains("panicked at"))
                .map(|line| format!("{node}: {line}")),
        );
        Ok(std::fs::write(
            dir.join(format!("{}.log", net::name(host))),
            log,
        )?)
    }
    fn run(&self, host: usize, script: &str) -> Result<String> {
        self.runtime.block_on(self.all[host].shell.run(script))
    }
    fn ask(&self, host: usize, ask: &Ask) -> Result<Answer> {
        let mut client = Client::new(self.shared.hosts[host].clone());
        match self.runtime.block_on(client.ask(ask, ANSWER_TIMEOUT)) {
            Reply::Answer(answer) => Ok(answer),
            Reply::NotSent(why) | Reply::Lost(why) => bail!("{why}"),
        }
    }
    fn until(&self, host: usize, ask: &Ask, good: impl Fn(&Answer) -> bool) -> Result<()> {
        retry(|| {
            let answer = self.ask(host, ask)?;
            ensure!(
                good(&answer),
                "{}: {} {}: {}",
                self.all[host].shell.node,
                ask.method,
                ask.path,
                answer.error()
            );
            Ok(())
        })
    }
    fn leader(&self) -> Option<usize> {
        let mut healthy =
            (0..self.all.len()).filter(|&host| self.all[host].state == State::Healthy);
        let leader = healthy.find_map(|host| {
            json(&self.ask(host, &Ask::get("/cluster")).ok()?)["leader"].as_u64()
        })?;
        self.all.iter().position(|machine| machine.member == leader)
    }
    fn restarts(&self, host: usize) -> Result<u64> {
        self.run(host, "systemctl show --property NRestarts --value ikada-cp")?
            .parse()
            .context("systemctl shows no number of restarts")
    }
    /// Reports a node that systemd had to restart. A node that we stop is started by us.
    fn note_restarts(&mut self, host: usize) -> Result<()> {
        let now = self.restarts(host)?;
        let machine = &mut self.all[host];
        if now > std::mem::replace(&mut machine.restarts, now) {
            self.findings.push(format!(
                "{} exited by itself within the first {:.0} s",
                machine.shell.node,
                self.shared.recorder.seconds()
            ));
        }
        Ok(())
    }
    /// Runs the script of a fault, after setting the timer that heals the machine.
    fn disturb(&mut self, host: usize, script: &str) -> Result<()> {
        if self.all[host].state == State::Healthy {
            self.all[host].state = State::Disturbed;
        }
        let timer = format!(
            "--unit ikada-chaos-heal --on-active {SELF_HEAL_SECONDS} --timer-property \
             AccuracySec=1"
        );
        self.run(
            host,
            &format!(
                "{DISARM}\nsystemd-run --quiet --collect {timer} bash -c {}\n{script}",
                quote(HEAL)
            ),
        )
        .map(drop)
    }
    /// Adds nft rules, which the machine's timer removes too.
    fn filter(&mut self, host: usize, rules: &str) -> Result<()> {
        let commands = quote(&format!("{ADD_CHAIN}{rules}"));
        self.disturb(host, &format!("nft -f - <<< {commands}"))
    }
    fn power(&self, host: usize, template: Option<&str>) -> Result<()> {
        self.runtime
            .block_on(
                self.all[host]
                    .shell
                    .run_locally(template.context("no command switches the power")?),
            )
            .map(drop)
    }
    fn inject(&mut self, host: usize, fault: Fault) -> Result<()> {
        match (fault.name(), self.all[host].state) {
            (_, State::PoweredOff) | ("kill" | "pause", State::Killed) => Ok(()),
            ("pause", _) => self.disturb(host, "systemctl kill --signal STOP ikada-cp"),
            ("closed-port", _) => {
                let port = self.all[host].peer_port;
                let rule = format!("tcp dport {port} tcp flags & (syn | ack) == syn drop");
                self.filter(host, &format!("add rule inet ikada_chaos input {rule}"))
            }
            ("kill", _) => {
                self.note_restarts(host)?;
                self.all[host].state = State::Killed;
                // The stop cancels systemd's own restart.
                self.disturb(
                    host,
                    "systemctl kill --signal KILL ikada-cp; systemctl stop ikada-cp",
                )
            }
            ("power-loss", state) => {
                if state != State::Killed {
                    self.note_restarts(host)?;
                }
                self.all[host].state = State::PoweredOff;
                self.power(host, self.args.power_off.as_deref())
            }
            _ => bail!("{fault} is not possible on these machines"),
        }
    }
    fn repair(&mut self, host: usize) -> Result<()> {
        let state = self.all[host].state;
        if matches!(state, State::Killed | State::PoweredOff) {
            self.shared.boots[host].fetch_add(1, Ordering::Relaxed);
            self.all[host].restarts = 0;
        }
        let reset = if state == State::Killed {
            "systemctl reset-failed ikada-cp"
        } else {
            ""
        };
        let script = format!(
            "set +e\nnft list table inet ikada_chaos 2> /dev/null\n{DISARM}\n{reset}\n{HEAL}"
        );
        let listing = retry(|| self.run(host, &script))?;
        self.dropped = self.dropped.map(|before| before + packets(&listing));
        self.all[host].state = State::Healthy;
        Ok(())
    }
}

fn retry<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let wait =
        Wait::new("the machines recover", RECOVERY_TIMEOUT).every(Duration::from_millis(200));
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) => wait.retry_blocking(&format!("{error:#}"))?,
        }
    }
}

impl Testbed for Machines {
    fn hosts(&self, site: &Site, fault: Fault) -> Vec<usize> {
        fault.hosts(site, || self.leader())
    }
    fn apply(&mut self, hit: &PlacedFault) -> Result<()> {
        let cuts = hit.cuts(self.all.len());
        if !cuts.is_empty() {
            for (from, to) in cuts {
                if self.all[to].state != State::PoweredOff {
                    self.filter(to, &cut_rules(&self.all[from], &self.all[to]))?;
                    self.dropped.get_or_insert(0);
                }
            }
        } else {
            hit.hosts
                .iter()
                .try_for_each(|&host| self.inject(host, hit.fault))?;
        }
        Ok(())
    }
    fn heal(&mut self) -> Result<()> {
        // One machine that cannot be reached must not leave the others broken.
        let mut results = Vec::new();
        let count = self.all.len();
        for host in (0..count).filter(|&host| self.all[host].state == State::PoweredOff) {
            self.shared.boots[host].fetch_add(1, Ordering::Relaxed);
            results.push(self.power(host, self.args.power_on.as_deref()));
        }
        for host in 0..count {
            if self.all[host].state != State::Healthy {
                results.push(self.repair(host));
            }
        }
        results.into_iter().collect()
    }
    fn tools(&self) -> Option<&OperatorTools> {
        self.tools.as_ref()
    }
    fn begin_step(&self, is_lasting: bool) {
        let slowdown = if is_lasting { LASTING_SLOWDOWN } else { 1 };
        self.shared.slowdown.store(slowdown, Ordering::Relaxed);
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
