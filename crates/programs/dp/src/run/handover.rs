//! Hot restart: `ikada-dp` and Envoy are replaced by the programs that are installed now, while
//! connections stay open.
//!
//! 1. `ikada-dp reload` sends SIGHUP, and waits for a file with the outcome.
//! 2. The running process starts the new program with `--reload-step=check`. That fetches a
//!    bootstrap configuration and has the new Envoy validate it. If it fails, nothing changes.
//! 3. The running process executes the new program with `--reload-step=resume`. It keeps its
//!    process id, its children, and its sockets.
//! 4. The new program starts an Envoy with the next restart epoch. If its `takeover` fails, the new
//!    program goes on with the old Envoy. Otherwise the new Envoy stops the old one after
//!    `--hot-restart-linger`. Nobody else may: it aborts if its predecessor does not answer.

use super::{metrics_certificate::MetricsCertificate, prepare::Prepared};
use crate::{
    host::{descriptors, workdir::write_secret},
    plan::Plan,
    tunnels::{RunningTunnels, TunnelProcesses},
};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::input::read_file;
use ikada_relay::{SavedConfiguration, SidecarRelay};
use nix::{
    fcntl::FdFlag,
    sys::{
        memfd::{MFdFlags, memfd_create},
        signal::{SigSet, Signal, kill, killpg},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use prost::Message;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    ffi::{CString, OsString},
    fs,
    io::{self, Read, Seek, Write},
    os::{fd::RawFd, unix::ffi::OsStringExt},
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant, SystemTime},
};
use tokio::time::timeout;

const STATE_FILE: &str = "handover.json";
/// The check creates this file if the new plan has services on first use. The new program then
/// reads a saved catalogue, and takes over the held connections.
pub const READS_CATALOGUE: &str = "checked-catalogue";
/// It creates this one if the new program takes over the held connections, with first use or not.
pub const HOLDS_CONNECTIONS: &str = "checked-holding";
/// The name under which the next program finds the configuration.
const CONFIGURATION: &str = "services";
const OUTCOME_FILE: &str = "reload.outcome";
/// It has the time at which `ikada-dp reload` gives up.
const DEADLINE_FILE: &str = "reload.deadline";
const PID_FILE: &str = "ikada-dp.pid";
const STEP_FLAG: &str = "--reload-step=";
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for a reload that no command waits for.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// After its deadline, `ikada-dp reload` waits this long for the proxy to return to the old Envoy.
const RETURN_TIMEOUT: Duration = Duration::from_secs(90);

/// Why a running `ikada-dp` has started this program.
#[derive(Debug, Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum ReloadStep {
    Check,
    Resume,
}

/// What one program tells the next. Versions differ across a reload, so fields may only be added.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    /// The restart epoch of the Envoy that the reader of this state starts.
    pub epoch: u32,
    /// What `envoy --hot-restart-version` printed for the running Envoy.
    pub hot_restart_version: String,
    /// The process ids of earlier Envoys.
    pub predecessors: Vec<i32>,
    tunnels: RunningTunnels,
    descriptors: BTreeMap<String, RawFd>,
    /// The plan of the Envoy that serves. A program that cannot read it does without.
    serving: serde_json::Value,
}

impl State {
    pub fn serving(&self) -> Option<Plan> {
        Plan::deserialize(&self.serving).ok()
    }
}

/// Passes it on to the next program in memory, because it has private keys.
fn pass_on_configuration(saved: &SavedConfiguration) -> io::Result<()> {
    let mut memory = match memfd_create(CONFIGURATION, MFdFlags::MFD_CLOEXEC) {
        Ok(memory) => fs::File::from(memory),
        // A security policy may forbid that call. Envoy's hot restart needs this directory too.
        Err(_) => tempfile::tempfile_in("/dev/shm")?,
    };
    memory.write_all(&saved.encode_to_vec())?;
    memory.rewind()?;
    descriptors::keep(CONFIGURATION, memory.into());
    Ok(())
}

/// Takes what the previous program has passed on.
pub fn inherit_configuration() -> Option<SavedConfiguration> {
    let mut bytes = Vec::new();
    fs::File::from(descriptors::release(CONFIGURATION)?)
        .read_to_end(&mut bytes)
        .ok()?;
    SavedConfiguration::decode(bytes::Bytes::from(bytes)).ok()
}

fn handled_signals() -> SigSet {
    SigSet::from_iter([
        Signal::SIGHUP,
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGUSR1,
        Signal::SIGUSR2,
    ])
}

/// A process that can be reloaded.
pub struct Handover {
    dir: PathBuf,
    /// The path is taken at the start, because `/proc/self/exe` names the old file after an
    /// upgrade.
    program: PathBuf,
    metrics_certificate: Option<MetricsCertificate>,
    /// They outlast the reload.
    pub tunnel_processes: TunnelProcesses,
    pub state: State,
}

impl Handover {
    /// Call this once, after the signal handlers are installed.
    pub fn begin(
        dir: &Path,
        step: Option<ReloadStep>,
        metrics_cert_path: Option<&str>,
    ) -> anyhow::Result<Handover> {
        let state: State = match step {
            Some(_) => {
                serde_json::from_str(&read_file(&dir.join(STATE_FILE), "state of the reload")?)?
            }
            None => State::default(),
        };
        let none = BTreeMap::new();
        descriptors::take_inherited(match step {
            Some(ReloadStep::Resume) => &state.descriptors,
            Some(ReloadStep::Check) | None => &none,
        })?;
        handled_signals().thread_unblock()?;
        let called_as = std::env::args_os()
            .next()
            .map(PathBuf::from)
            .filter(|path| path.is_absolute());
        Ok(Handover {
            dir: dir.to_owned(),
            program: called_as.map_or_else(std::env::current_exe, Ok)?,
            metrics_certificate: metrics_cert_path.map(MetricsCertificate::read),
            tunnel_processes: TunnelProcesses::adopt(state.tunnels.clone()),
            state,
        })
    }

    /// The new Envoy has failed, so its predecessor is the present one again.
    pub fn step_back(&mut self) {
        self.state.epoch = self.state.epoch.saturating_sub(1);
        self.state.predecessors.pop();
    }

    /// The present Envoy has stopped, and the next one has no predecessors.
    pub fn start_over(&mut self) {
        self.state.epoch = 0;
        for pid in self
            .state
            .predecessors
            .drain(..)
            .map(Pid::from_raw)
            .filter(|pid| is_running(*pid))
        {
            let _ = killpg(pid, Signal::SIGKILL);
        }
    }

    /// Tells `ikada-dp reload` which process to signal.
    pub fn announce(&self) -> anyhow::Result<()> {
        write_secret(
            &self.dir.join(PID_FILE),
            std::process::id().to_string().as_bytes(),
        )
    }

    /// Tells `ikada-dp reload` the outcome. An empty file means success.
    pub fn report(dir: &Path, outcome: anyhow::Result<()>) {
        let error = outcome
            .err()
            .map(|error| format!("{error:#}"))
            .inspect(|error| tracing::error!("nothing was reloaded: {error}"))
            .unwrap_or_default();
        let _ = fs::remove_file(dir.join(DEADLINE_FILE));
        if let Err(e) = write_secret(&dir.join(OUTCOME_FILE), error.as_bytes()) {
            tracing::warn!("cannot report the outcome of the reload: {e:#}");
        }
    }

    fn arguments(step: &str) -> impl Iterator<Item = OsString> {
        let own = std::env::args_os()
            .skip(1)
            .filter(|arg| !arg.to_string_lossy().starts_with(STEP_FLAG));
        own.chain([format!("{STEP_FLAG}{step}").into()])
    }

    fn write_state(&self, envoy: Pid, serving: &Plan) -> anyhow::Result<()> {
        let state = State {
            epoch: self.state.epoch + 1,
            hot_restart_version: self.state.hot_restart_version.clone(),
            predecessors: self
                .state
                .predecessors
                .iter()
                .copied()
                .filter(|pid| is_running(Pid::from_raw(*pid)))
                .chain([envoy.as_raw()])
                .collect(),
            tunnels: self.tunnel_processes.running(),
            descriptors: descriptors::numbers(),
            serving: serde_json::to_value(serving)?,
        };
        write_secret(&self.dir.join(STATE_FILE), &serde_json::to_vec(&state)?)
    }

    /// Has the new program try everything that can fail. Then replaces this process, and returns
    /// only if that did not happen.
    pub async fn reload(&self, envoy: Pid, prepared: &Prepared) -> anyhow::Result<!> {
        let serving = &prepared.plan;
        let driver = &prepared.driver;
        if let Some(certificate) = &self.metrics_certificate {
            certificate.check_file()?;
        }
        self.write_state(envoy, serving)?;
        let reads_catalogue = self.dir.join(READS_CATALOGUE);
        let holds_connections = self.dir.join(HOLDS_CONNECTIONS);
        let _ = std::fs::remove_file(&reads_catalogue);
        let _ = std::fs::remove_file(&holds_connections);

        let mut check = tokio::process::Command::new(&self.program);
        check
            .args(Handover::arguments("check"))
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let step_limit = || CHECK_TIMEOUT.min(time_left(&self.dir));
        let output = timeout(step_limit(), check.output())
            .await
            .context("the new program did not finish its check")?;
        let output = output.with_context(|| format!("cannot run {}", self.program.display()))?;
        if !output.status.success() {
            let log = String::from_utf8_lossy(&output.stderr);
            let reason = log
                .split_once("Error: ")
                .map_or(&*log, |(_, reason)| reason)
                .trim();
            bail!(
                "{}",
                if reason.is_empty() {
                    format!("the new program failed its check ({})", output.status)
                } else {
                    reason.to_owned()
                }
            );
        }
        let _without_first_use = if reads_catalogue.exists() {
            None
        } else {
            let without_catalogue = timeout(step_limit(), driver.leave_catalogue())
                .await
                .context(
                    "the control plane has not sent all services, which the new program needs",
                )?;
            let on_detour = if holds_connections.exists() {
                None
            } else {
                timeout(step_limit(), driver.switch_to_detour())
                    .await
                    .context("Envoy does not yet hold connections as the new program expects")?
            };
            Some((on_detour, without_catalogue))
        };
        // The next program replaces the file only after its takeover.
        prepared.flush().await;
        if let Some(saved) = driver.read(SidecarRelay::save_for_reload).flatten() {
            pass_on_configuration(&saved)
                .context("cannot pass the configuration on to the new program")?;
        }
        self.write_state(envoy, serving)?;

        let arguments = [self.program.clone().into_os_string()]
            .into_iter()
            .chain(Handover::arguments("resume"));
        let arguments = arguments
            .map(|arg| CString::new(arg.into_vec()))
            .collect::<Result<Vec<_>, _>>()?;
        tracing::info!(
            program = %self.program.display(),
            "handing over to the new program"
        );
        ikada_log::drain();
        let _suspension = ikada_rego_workers::suspend_workers();
        // Signals stay pending until the new program has its handlers.
        handled_signals().thread_block()?;
        let Err(error) = descriptors::set_flags(FdFlag::empty())
            .and_then(|()| nix::unistd::execv(&arguments[0], &arguments));
        handled_signals().thread_unblock()?;
        // It would be out of date at the next reload.
        drop(descriptors::release(CONFIGURATION));
        descriptors::set_flags(FdFlag::FD_CLOEXEC)?;
        Err(error).with_context(|| format!("cannot execute {}", self.program.display()))
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        let file = self.dir.join(PID_FILE);
        if fs::read_to_string(&file).is_ok_and(|pid| pid == std::process::id().to_string()) {
            let _ = fs::remove_file(file);
        }
    }
}

/// Whether a child of this process still runs. If it has exited, this collects it.
pub fn is_running(child: Pid) -> bool {
    waitpid(child, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive)
}

/// How long the present reload may still take.
pub fn time_left(dir: &Path) -> Duration {
    let deadline = fs::read(dir.join(DEADLINE_FILE))
        .ok()
        .and_then(|text| serde_json::from_slice::<SystemTime>(&text).ok());
    deadline.map_or(DEFAULT_TIMEOUT, |deadline| {
        deadline
            .duration_since(SystemTime::now())
            .unwrap_or_default()
    })
}

/// The command may run as another user than the proxy, who must be able to read the file.
fn write_deadline(dir: &Path, timeout: Duration) -> anyhow::Result<()> {
    let deadline = serde_json::to_vec(&SystemTime::now().checked_add(timeout))?;
    Ok(ikada_fs::atomic::write_with_mode(
        &dir.join(DEADLINE_FILE),
        &deadline,
        0o644,
    )?)
}

/// Collects the exit status of earlier Envoys, which would otherwise stay as zombies.
pub async fn reap(mut predecessors: Vec<i32>) {
    while !predecessors.is_empty() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        predecessors.retain(|pid| {
            let is_running = is_running(Pid::from_raw(*pid));
            if !is_running {
                tracing::info!(pid, "the previous Envoy has exited");
            }
            is_running
        });
    }
}

/// `ikada-dp reload`.
pub async fn request(dir: &Path, timeout: Duration) -> anyhow::Result<()> {
    let is_running = || {
        fs::File::open(dir.join(crate::host::workdir::LOCK_FILE))
            .is_ok_and(|lock| lock.try_lock_shared().is_err())
    };
    ensure!(
        is_running(),
        "no ikada-dp runs with the work directory {}",
        dir.display()
    );
    let pid = fs::read_to_string(dir.join(PID_FILE))
        .ok()
        .and_then(|pid| pid.parse::<i32>().ok())
        .filter(|pid| *pid > 0);
    let pid = pid.context(
        "the proxy is still starting, or runs without --hot-restart: restart it instead",
    )?;
    let _ = fs::remove_file(dir.join(OUTCOME_FILE));
    write_deadline(dir, timeout)
        .with_context(|| format!("cannot write to the work directory {}", dir.display()))?;
    kill(Pid::from_raw(pid), Signal::SIGHUP)
        .with_context(|| format!("cannot signal process {pid}"))?;
    let start = Instant::now();
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        if let Ok(error) = fs::read_to_string(dir.join(OUTCOME_FILE)) {
            ensure!(
                error.is_empty(),
                "nothing was reloaded, and the proxy runs as before: {error}"
            );
            return Ok(());
        }
        ensure!(
            is_running(),
            "the proxy exited during the reload: see its log"
        );
        ensure!(
            start.elapsed() < timeout.saturating_add(RETURN_TIMEOUT),
            "the proxy has not reported the outcome of the reload: see its log"
        );
    }
}
