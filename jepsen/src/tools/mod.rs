//! Asks an operator's tools throughout a run, and records what they say: `ikadactl check` and
//! `cluster status --check` on every node, and the shipped alerts. It also tries a write on each.
//! A run with `--incidents` asks only `top` and `check` on the global.

mod commands;
mod diagnoses;
mod prometheus;

pub use prometheus::find_prometheus;

use crate::{
    bed::net,
    check::recovery,
    facts::{
        ApiWrite, DiagnosisCommand, HealthCommand, HealthLevel, MeshEvent, ToleranceTrial,
        ToolReading, WriteOutcome,
    },
    http::{Ask, Client, Reply},
    timeline::{MeshTimeline, REACTION_SECONDS, RECOVERY_SECONDS},
    topology::Site,
    workload::{Shared, register, set, sync},
};
use anyhow::{Result, ensure};
use commands::{CheckFinding, ToolAnswer};
use futures::future::{join_all, select_ok};
use ikada_harness::{WAIT_LIMIT, Wait};
use prometheus::{PrometheusServer, SCRAPE_INTERVAL};
use std::{
    collections::BTreeSet,
    path::PathBuf,
    process::Stdio,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    process::Command,
    runtime::Handle,
    task::JoinSet,
    time::{sleep, timeout},
};

/// How often each node is asked. The nodes are asked at different times.
const ASK_INTERVAL: Duration = Duration::from_secs(12);
/// With closed zones, no fault lasts long enough for the tools to have to report it.
const RARE_ASK_INTERVAL: Duration = Duration::from_secs(30);
/// The store's clients fill these meshes with policies without proxies, and with Dataplanes that
/// never connect. What the tools say about them must not pass for the report of a fault.
const STORE_MESHES: [&str; 3] = [register::MESH, set::MESH, sync::MESH];
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns a command that runs `ikadactl` with these arguments, as the administrator of a host.
pub type CtlCommand = Box<dyn Fn(usize, &[&str]) -> Command + Send + Sync>;

/// How the tools are run.
pub struct ToolOptions {
    pub ikadactl: CtlCommand,
    /// Without this program, the alerts are not evaluated.
    pub prometheus: Option<PathBuf>,
    /// The port of the metrics on each host's loopback interface.
    pub metrics_port: u16,
    /// The directory of the run.
    pub dir: PathBuf,
    /// Returns a harmless write for a host's node. Each must change something.
    pub probe: Box<dyn Fn(usize) -> Ask + Send + Sync>,
}

/// Asks the tools until it is dropped. Its methods block.
pub struct OperatorTools {
    observer: Arc<Observer>,
    runtime: Handle,
    _tasks: JoinSet<()>,
}

struct Observer {
    shared: Arc<Shared>,
    options: ToolOptions,
    prometheus: Option<PrometheusServer>,
    /// The warnings that preceded all faults: keys of findings, and names of alerts.
    standing: BTreeSet<String>,
    /// Where the answers about the current incident are saved.
    answer_folder: Mutex<PathBuf>,
}

impl OperatorTools {
    /// Waits until the tools work and report a healthy mesh, and then keeps asking them.
    pub fn start(
        shared: &Arc<Shared>,
        runtime: &Handle,
        options: ToolOptions,
    ) -> Result<OperatorTools> {
        let observer = Arc::new(runtime.block_on(Observer::start(shared.clone(), options))?);
        let hosts = shared.topology.hosts();

        let mut tasks = JoinSet::new();
        if shared.topology.tests_incidents {
            for tool in DiagnosisCommand::ALL {
                tasks.spawn_on(observer.clone().keep_diagnosing(tool), runtime);
            }
        } else {
            let interval = if shared.topology.has_closed_zones {
                RARE_ASK_INTERVAL
            } else {
                ASK_INTERVAL
            };
            for host in 0..hosts {
                let observer = observer.clone();
                let keep_asking = async move {
                    sleep(interval.mul_f64(host as f64 / hosts as f64)).await;
                    loop {
                        tokio::join!(observer.ask_node(host), sleep(interval));
                    }
                };
                tasks.spawn_on(keep_asking, runtime);
            }
            tasks.spawn_on(observer.clone().watch_alerts(), runtime);
        }

        Ok(OperatorTools {
            observer,
            runtime: runtime.clone(),
            _tasks: tasks,
        })
    }

    /// Saves the next answers of `top` and `check` in this folder of the run's `incidents`.
    pub fn save_answers_in(&self, name: &str) {
        let folder = self.observer.options.dir.join("incidents").join(name);
        *self
            .observer
            .answer_folder
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = folder;
    }

    /// Asks every node of a cluster now. Returns a status which says that one more node may fail.
    pub fn tolerance(&self, site: &Site) -> Option<ToolReading> {
        let asked = join_all(site.hosts.clone().map(|host| self.observer.ask_tools(host)));
        let statuses = self.runtime.block_on(asked);
        self.runtime.block_on(self.observer.note_alerts());
        statuses
            .into_iter()
            .find(|status| status.tolerates > Some(0))
    }

    /// Records whether the cluster still commits a write, now that the host `stopped` is down.
    pub fn try_writes(&self, site: &Site, status: ToolReading, stopped: usize) {
        let deadline = Instant::now() + Duration::from_secs_f64(REACTION_SECONDS);
        let writers: Vec<_> = site
            .hosts
            .clone()
            .filter(|&host| host != stopped)
            .map(|host| Box::pin(self.observer.write_until(host, deadline)))
            .collect();
        let error = if writers.is_empty() {
            Some("no node is left".to_owned())
        } else {
            self.runtime.block_on(select_ok(writers)).err()
        };

        self.observer
            .shared
            .recorder
            .note(MeshEvent::Trial(ToleranceTrial {
                status,
                stopped: net::name(stopped),
                error,
            }));
    }

    /// Waits until everything has been seen to work since the last fault, or until the history
    /// shows what does not work in time.
    pub fn await_recovery(&self, interrupted: &AtomicBool) -> Result<()> {
        // A permission that is written when the bound ends may take its own time to be enforced.
        let limit = Duration::from_secs_f64(RECOVERY_SECONDS + REACTION_SECONDS) + ANSWER_TIMEOUT;
        let deadline = Instant::now() + limit;
        let recorder = &self.observer.shared.recorder;
        let mut next_event = 0;
        let mut timeline = MeshTimeline::of(&recorder.facts_from(&mut next_event))?;

        while Instant::now() < deadline && !interrupted.load(Ordering::Relaxed) {
            let began = Instant::now();
            timeline.append(&recorder.facts_from(&mut next_event))?;
            if recovery::last_repair(&timeline).is_none() || recovery::awaited(&timeline).is_empty()
            {
                break;
            }
            // Reading a long history must not starve the mesh.
            std::thread::sleep(RETRY_DELAY.max(began.elapsed() * 4));
        }
        Ok(())
    }
}

impl Observer {
    async fn start(shared: Arc<Shared>, options: ToolOptions) -> Result<Observer> {
        let hosts = shared.topology.hosts();
        let mut prometheus = None;
        if let Some(program) = &options.prometheus {
            let routes = &shared.hosts[..hosts];
            let port = options.metrics_port;
            prometheus = Some(PrometheusServer::start(program, &options.dir, routes, port).await?);
        }
        let mut observer = Observer {
            answer_folder: Mutex::new(options.dir.join("incidents/00-start")),
            shared,
            options,
            prometheus,
            standing: BTreeSet::new(),
        };

        let settled = Instant::now() + Duration::from_secs_f64(REACTION_SECONDS);
        let wait = Wait::new("the tools report a healthy mesh", 2 * WAIT_LIMIT).every(RETRY_DELAY);
        for host in 0..hosts {
            while let Err(error) = observer.learn_standing_warnings(host, settled).await {
                wait.retry(&format!("{}: {error:#}", net::name(host)))
                    .await?;
            }
        }

        if let Some(prometheus) = &observer.prometheus {
            while let Err(error) = prometheus.require_ready(hosts).await {
                wait.retry(&format!("{error:#}")).await?;
            }
            // The rules must have seen the first scrape of every node.
            sleep(SCRAPE_INTERVAL).await;
            let alerts = prometheus.active_alerts().await?.alerts.into_iter();
            // A scrape that times out on a busy machine is no standing warning.
            let warnings = alerts.filter(|alert| !alert.critical && alert.name != "IkadaNodeDown");
            observer.standing.extend(warnings.map(|alert| alert.name));
        }

        for warning in &observer.standing {
            println!("ignoring a warning that precedes all faults: {warning}");
        }
        Ok(observer)
    }

    /// Fails if a node is not healthy. Until `settled`, it also fails for a finding that may pass.
    async fn learn_standing_warnings(&mut self, host: usize, settled: Instant) -> Result<()> {
        let status = self.run(HealthCommand::Status, host).await;
        ensure!(status.level == HealthLevel::Ok, "{}", status.said);

        let check = self.run(HealthCommand::Check, host).await;
        let may_pass =
            Instant::now() < settled && check.findings.iter().any(CheckFinding::may_pass);
        ensure!(
            check.level != HealthLevel::NoAnswer && !may_pass,
            "{}",
            check.said
        );

        let warnings = check
            .findings
            .iter()
            .filter(|found| found.severity == HealthLevel::Warning);
        self.standing.extend(warnings.map(CheckFinding::key));
        Ok(())
    }

    async fn run(&self, tool: HealthCommand, host: usize) -> ToolAnswer {
        let mut command = (self.options.ikadactl)(host, commands::arguments(tool));
        command.stdin(Stdio::null()).kill_on_drop(true);
        match timeout(ANSWER_TIMEOUT, command.output()).await {
            Ok(Ok(output)) => ToolAnswer::parse(tool, &output, &self.standing),
            Ok(Err(error)) => ToolAnswer::failed(format!("cannot run ikadactl: {error}")),
            Err(_) => ToolAnswer::failed(format!("no answer within {ANSWER_TIMEOUT:?}")),
        }
    }

    async fn read(&self, tool: HealthCommand, host: usize) -> ToolReading {
        let began = self.shared.recorder.seconds();
        let answer = self.run(tool, host).await;
        let reading = ToolReading {
            tool,
            node: net::name(host),
            began,
            level: answer.level,
            tolerates: answer.tolerates,
            said: answer.said,
        };
        self.shared
            .recorder
            .note(MeshEvent::Reading(reading.clone()));
        reading
    }

    /// Records both tools' answers, and returns the status.
    async fn ask_tools(&self, host: usize) -> ToolReading {
        tokio::join!(
            self.read(HealthCommand::Status, host),
            self.read(HealthCommand::Check, host)
        )
        .0
    }

    async fn ask_node(&self, host: usize) {
        tokio::join!(self.ask_tools(host), self.write(host));
    }

    async fn write(&self, host: usize) -> WriteOutcome {
        let began = self.shared.recorder.seconds();
        let mut client = Client::new(self.shared.hosts[host].clone());
        let outcome = match client
            .ask(&(self.options.probe)(host), ANSWER_TIMEOUT)
            .await
        {
            Reply::Answer(answer) if answer.status.is_success() => WriteOutcome::Committed,
            Reply::Answer(answer) => WriteOutcome::Unknown(answer.error()),
            Reply::NotSent(why) => WriteOutcome::Rejected(why),
            Reply::Lost(why) => WriteOutcome::Unknown(why),
        };

        self.shared.recorder.note(MeshEvent::Write(ApiWrite {
            node: net::name(host),
            began,
            outcome: outcome.clone(),
            permission: None,
        }));
        outcome
    }

    /// Fails only if a write that began after the deadline has failed too.
    async fn write_until(&self, host: usize, deadline: Instant) -> Result<(), String> {
        loop {
            let is_last = Instant::now() >= deadline;
            match self.write(host).await {
                WriteOutcome::Committed => return Ok(()),
                WriteOutcome::Rejected(why) | WriteOutcome::Unknown(why) if is_last => {
                    return Err(format!("{}: {why}", net::name(host)));
                }
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn watch_alerts(self: Arc<Self>) {
        loop {
            sleep(SCRAPE_INTERVAL).await;
            self.note_alerts().await;
        }
    }

    async fn note_alerts(&self) {
        let Some(prometheus) = &self.prometheus else {
            return;
        };
        match prometheus.active_alerts().await {
            Ok(mut active) => {
                active
                    .alerts
                    .retain(|alert| !self.standing.contains(&alert.name));
                self.shared.recorder.note(MeshEvent::Alerts(active));
            }
            Err(error) => self
                .shared
                .odd_answer(format!("cannot read the alerts: {error:#}")),
        }
    }
}
