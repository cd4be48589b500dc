//! One node and its machines, with the commands that the manual gives an operator.

use super::{
    calls::{self, Calls},
    machine::{SidecarMachine, utc_now},
    plan::{MachineFaultKind, MaintenanceStep, Operation, SERVICES},
};
use crate::{
    bed::{self, machine},
    cluster::{Cluster, READY},
    http::Ask,
    mesh::{ProxyInstaller, layout::PORT, name_server},
    options::MeshOptions,
};
use anyhow::{Context, Result, bail, ensure};
use http::Method;
use ikada_harness::Process;
use serde::Deserialize;
use serde_json::json;
use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};
use tokio::task::JoinSet;

/// The host of the node. The machines have the following ones.
const NODE: usize = 0;
const NEW_SERVICE: &str = "after-the-restore";
const TICK: Duration = Duration::from_millis(250);
/// For a rotation, from its start.
const ROTATION_LIMIT: Duration = Duration::from_secs(300);
const CONNECT_LIMIT: Duration = Duration::from_secs(90);
/// A restored zone changes no running proxy for up to 150 s.
const CALL_LIMIT: Duration = Duration::from_secs(240);
/// The backup of a rotation is written within this time of the command's end.
const BACKUP_DELAY: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct InsightList {
    items: Vec<Insight>,
}

#[derive(Deserialize)]
struct Insight {
    name: String,
    #[serde(default)]
    subscriptions: Vec<Subscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    connect_time: Option<String>,
    disconnect_time: Option<String>,
}

pub struct MaintenanceTestbed<'a> {
    cluster: &'a mut Cluster,
    options: &'a MeshOptions,
    dir: &'a Path,
    interrupted: &'a AtomicBool,
    pub machines: Vec<SidecarMachine>,
    pub calls: Calls,
    /// What has gone wrong without ending the run.
    pub findings: Vec<String>,
    tasks: JoinSet<()>,
    /// When the node last started, as [`utc_now`] has it.
    node_started_at: String,
    /// The backup of the last restore, until a rotation outdates it.
    restored: Option<PathBuf>,
    /// Numbers the files of the commands.
    commands: usize,
}

impl<'a> MaintenanceTestbed<'a> {
    pub fn start(
        cluster: &'a mut Cluster,
        options: &'a MeshOptions,
        dir: &'a Path,
        interrupted: &'a AtomicBool,
    ) -> Result<MaintenanceTestbed<'a>> {
        let mut tasks = JoinSet::new();
        name_server::start(&cluster.net.switch, &mut tasks, &cluster.runtime)?;
        cluster.configure_nodes(options);
        cluster.install_node(NODE, &["init", "--production"])?;

        Ok(MaintenanceTestbed {
            cluster,
            options,
            dir,
            interrupted,
            machines: Vec::new(),
            calls: Calls::default(),
            findings: Vec::new(),
            tasks,
            node_started_at: String::new(),
            restored: None,
            commands: 0,
        })
    }

    /// Returns when the operation and all faults of the step have ended.
    pub fn execute(&mut self, step: &MaintenanceStep) -> Result<()> {
        if step.operation.is_restore() {
            self.cluster.nodes[NODE].kill();
        }

        let began = Instant::now();
        let mut waiting = step.faults.clone();
        let mut in_force = Vec::new();
        let mut is_started = false;
        let mut rotation = None;
        while !is_started || rotation.is_some() || !waiting.is_empty() || !in_force.is_empty() {
            let second = began.elapsed().as_secs();
            for fault in waiting.extract_if(.., |fault| fault.from <= second) {
                self.machines[fault.machine].begin(fault.kind)?;
                in_force.push(fault);
            }
            for fault in in_force.extract_if(.., |fault| fault.until <= second) {
                self.machines[fault.machine].end(fault.kind)?;
            }

            if !is_started && step.start <= second {
                is_started = true;
                rotation = self.start_operation(step)?;
            }
            if let Some(command) = &mut rotation {
                if let Some(status) = command.exit_status() {
                    ensure!(status.success(), "{status}: {}", last_line(command));
                    println!("    the rotation has ended after {second} s");
                    rotation = None;
                    self.after_rotation(step)?;
                } else if began.elapsed() > ROTATION_LIMIT {
                    bail!("the rotation does not end: {}", last_line(command));
                }
            }
            self.tick()?;
        }
        Ok(())
    }

    /// Returns the command of a rotation. Any other operation has ended by then.
    fn start_operation(&mut self, step: &MaintenanceStep) -> Result<Option<Process>> {
        self.commands += 1;
        let mut ikadactl = machine::command(NODE, &self.options.ikadactl);
        match step.operation {
            Operation::Join => self.join()?,
            Operation::Backup => {
                let file = self.dir.join(format!("backup-{}.ikada", self.commands));
                bed::output(ikadactl.args(["cluster", "snapshot", "save"]).arg(file))?;
            }
            Operation::Restore | Operation::RestoreAgain => self.restore(step)?,
            Operation::RotateCluster | Operation::RotateMesh => {
                ikadactl.args(["ca", "rotate"]);
                if step.operation == Operation::RotateCluster {
                    ikadactl.args(["--cluster", "--yes"]);
                } else {
                    ikadactl.args(["--mesh", "default"]);
                }
                let log = self.dir.join(format!("rotation-{}.log", self.commands));
                return Process::start("ca rotate", &mut ikadactl, &log).map(Some);
            }
        }
        Ok(None)
    }

    fn after_rotation(&mut self, step: &MaintenanceStep) -> Result<()> {
        let ended = SystemTime::now();
        self.restored = None;
        if step.ends_with_power_loss {
            for machine in self.machines.iter_mut().filter(|it| it.is_on()) {
                machine.cut_power()?;
                machine.boot()?;
            }
        }

        // A backup of an earlier step has the old keys too, so its restore would not show the lack.
        while self.newest_backup().ok().is_none_or(|(at, _)| at < ended) {
            if ended.elapsed()? > BACKUP_DELAY {
                let finding = "the node has written no backup after a rotation";
                self.findings.push(finding.to_owned());
                break;
            }
            self.tick()?;
        }
        Ok(())
    }

    fn join(&mut self) -> Result<()> {
        let name = SERVICES[self.machines.len()];
        let host = NODE + 1 + self.machines.len();
        let network = self.cluster.net.host(host)?.clone();
        let runtime = &self.cluster.runtime;

        let listener = runtime.block_on(async { network.listen(PORT) })?;
        let application = self.calls.clone().serve(name, listener);
        self.tasks.spawn_on(application, runtime);

        let installer = ProxyInstaller {
            options: self.options,
            dir: self.dir,
            zone: &self.cluster.shared.topology.main,
        };
        let machine = SidecarMachine::join(&installer, name, host)?;
        self.machines.push(machine);
        self.calls.record().services.push(name);
        let client = self.calls.clone().keep_calling(name, network);
        self.tasks.spawn_on(client, runtime);
        Ok(())
    }

    /// Looks among the node's scheduled backups and those of the operator.
    fn newest_backup(&self) -> Result<(SystemTime, PathBuf)> {
        let scheduled = machine::root(NODE).join("var/backups/ikada");
        let mut backups = Vec::new();
        for directory in [&*scheduled, self.dir] {
            for entry in fs::read_dir(directory).into_iter().flatten() {
                let file = entry?.path();
                if file.extension() == Some("ikada".as_ref()) {
                    backups.push((file.metadata()?.modified()?, file));
                }
            }
        }
        backups.into_iter().max().context("there is no backup")
    }

    fn restore(&mut self, step: &MaintenanceStep) -> Result<()> {
        let backup = match self.restored.take() {
            Some(backup) if step.operation == Operation::RestoreAgain => backup,
            _ => self.newest_backup()?.1,
        };
        println!("    restoring {}", backup.display());

        let node = &mut self.cluster.nodes[NODE];
        node.replace_disk()?;
        if step.has_full_node_disk {
            node.disk.fill()?;
            let error = node.restore(&backup).err();
            let error = error.context("the restore has succeeded on a full disk")?;
            if !error.to_string().contains("free some space and try again") {
                self.findings.push(format!("wrong advice: {error:#}"));
            }
            node.disk.unfill()?;
        }
        node.restore(&backup)?;

        self.restored = Some(backup);
        self.start_node()
    }

    fn start_node(&mut self) -> Result<()> {
        self.node_started_at = utc_now()?;
        self.cluster.start(NODE)
    }

    /// The machines boot before the node.
    pub fn restart_everything(&mut self) -> Result<()> {
        self.cluster.nodes[NODE].kill();
        for machine in &mut self.machines {
            machine.begin(MachineFaultKind::Reboot)?;
            machine.end(MachineFaultKind::Reboot)?;
        }
        self.start_node()
    }

    fn tick(&mut self) -> Result<()> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
        sleep(TICK);
        self.machines
            .iter_mut()
            .try_for_each(SidecarMachine::supervise)
    }

    fn wait(&mut self, limit: Duration, condition: impl Fn(&Self) -> Result<()>) -> Result<()> {
        let began = Instant::now();
        while let Err(error) = condition(self) {
            ensure!(began.elapsed() < limit, "after {limit:?}, {error:#}");
            self.tick()?;
            self.tick()?;
        }
        Ok(())
    }

    /// Waits until each machine has a stream that is younger than its own start and the node's. A
    /// backup also has streams.
    pub fn await_connections(&mut self) -> Result<()> {
        self.wait(CONNECT_LIMIT, |testbed| {
            let ask = Ask::get("/meshes/default/dataplane-insights");
            let answer = testbed.cluster.ask(NODE, &ask)?;
            let insights: InsightList =
                serde_json::from_slice(&answer.body).with_context(|| answer.error())?;

            for machine in &testbed.machines {
                let since = (&machine.booted_at).max(&testbed.node_started_at);
                let insight = insights.items.iter().find(|it| it.name == machine.name);
                let mut streams = insight.into_iter().flat_map(|it| &it.subscriptions);
                ensure!(
                    streams.any(|stream| {
                        stream.disconnect_time.is_none()
                            && stream.connect_time.as_ref() >= Some(since)
                    }),
                    "{} is not connected: {}",
                    machine.name,
                    machine.proxy.last_line()
                );
            }
            Ok(())
        })
    }

    /// Waits until each machine resolves a new service. Until then, a proxy may have only the
    /// configuration from before a restore.
    pub fn await_new_configuration(&mut self) -> Result<()> {
        let service = json!({
            "type": "MeshService",
            "mesh": "default",
            "name": NEW_SERVICE,
            "spec": {"ports": [{"port": PORT}]},
        });
        let path = format!("/meshes/default/meshservices/{NEW_SERVICE}");
        let ask = Ask::send(Method::PUT, path, &service);
        self.cluster
            .until(NODE, READY, &ask, |answer| answer.status.is_success())?;

        self.wait(CALL_LIMIT, |testbed| {
            for machine in &testbed.machines {
                let network = testbed.cluster.net.host(machine.proxy.host)?;
                let lookup = calls::resolve(network, NEW_SERVICE);
                let address = testbed.cluster.runtime.block_on(lookup);
                address.with_context(|| format!("{} gets no changes", machine.name))?;
            }
            Ok(())
        })
    }

    /// Waits until each machine can call each service.
    pub fn await_calls(&mut self) -> Result<()> {
        let since = Instant::now();
        self.wait(CALL_LIMIT, |testbed| {
            testbed.calls.record().require_success(since)
        })
    }
}

fn last_line(command: &Process) -> String {
    let output = command.output();
    output.lines().last().unwrap_or_default().to_owned()
}
