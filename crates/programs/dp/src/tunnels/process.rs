//! Starts, collects and kills tunnel processes. They are known by their ids, because an earlier
//! program of this process may have started them.

use anyhow::Context;
use ikada_dp_tunnel::WorkerConfig;
use ikada_log::{LogArgs, LogFormat};
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    io,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::unix::pipe,
    time::{Instant, sleep},
};

/// How often a process that is expected to end is looked at.
const EXIT_POLL: Duration = Duration::from_millis(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// `ikada-dp carry-tunnels`, which is the tunnel process.
pub async fn carry(config: &str) -> anyhow::Result<()> {
    // `ps` would otherwise show "exe".
    let _ = nix::sys::prctl::set_name(c"ikada-dp-tunnel");
    let config = serde_json::from_str(config).context("the configuration cannot be read")?;
    tokio::task::spawn_blocking(move || ikada_dp_tunnel::run_worker(config)).await?
}

#[derive(Clone)]
pub struct TunnelLaunch {
    pub worker: WorkerConfig,
    pub log: LogArgs,
}

impl TunnelLaunch {
    /// Runs this very program, even if a package has replaced its file. It logs to standard error,
    /// because only one process can rotate a file.
    pub fn command(&self) -> io::Result<Command> {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("ikada-dp")
            .arg("carry-tunnels")
            .arg(serde_json::to_string(&self.worker)?)
            .args(["--log-level", self.log.log_level.name()]);

        if self.log.log_format == LogFormat::Json {
            command.arg("--log-format=json");
        }
        if let Some(filter) = &self.log.log_filter {
            command.arg(format!("--log-filter={filter}"));
        }
        Ok(command)
    }
}

/// A tunnel process that this program has started. It goes on when this is dropped.
pub struct TunnelProcess {
    pub pid: Pid,
    pub orders: pipe::Sender,
    pub events: pipe::Receiver,
}

/// What one program tells the next about its tunnel processes.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RunningTunnels {
    /// They were not collected yet, so no other process can have these ids.
    ids: Vec<i32>,
    /// The keys of other ingresses that any of them may accept.
    accepted_keys: BTreeSet<String>,
}

#[derive(Clone, Default)]
pub struct TunnelProcesses(Arc<Mutex<RunningTunnels>>);

impl TunnelProcesses {
    /// Takes over the children of the previous program.
    pub fn adopt(mut running: RunningTunnels) -> TunnelProcesses {
        running.ids.retain(|id| *id > 0);
        TunnelProcesses(Arc::new(Mutex::new(running)))
    }

    /// What the next program needs for [`TunnelProcesses::adopt`].
    pub fn running(&self) -> RunningTunnels {
        self.0.lock().clone()
    }

    pub(super) fn ids(&self) -> Vec<i32> {
        self.0.lock().ids.clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().ids.is_empty()
    }

    pub(super) fn set_accepted_keys(&self, keys: BTreeSet<String>) {
        self.0.lock().accepted_keys = keys;
    }

    pub(super) fn add_accepted_keys(&self, keys: BTreeSet<String>) {
        self.0.lock().accepted_keys.extend(keys);
    }

    pub(super) fn accept_only(&self, keys: &BTreeSet<String>) -> bool {
        self.0.lock().accepted_keys.is_subset(keys)
    }

    /// The process gets a group of its own, so that it still carries calls while the proxy drains
    /// after Ctrl-C.
    pub(super) fn spawn(&self, mut command: Command) -> io::Result<TunnelProcess> {
        let (orders, stdin) = pipe::pipe()?;
        let (stdout, events) = pipe::pipe()?;
        let child = command
            .stdin(Stdio::from(stdin.into_blocking_fd()?))
            .stdout(Stdio::from(stdout.into_blocking_fd()?))
            .process_group(0)
            .spawn()?;

        let pid = Pid::from_raw(child.id().cast_signed());
        self.0.lock().ids.push(pid.as_raw());
        Ok(TunnelProcess {
            pid,
            orders,
            events,
        })
    }

    /// Says how a process has ended, or returns `None` if it runs.
    fn collect(&self, pid: Pid) -> Option<String> {
        let end = match waitpid(pid, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(_, code)) => format!("exit status {code}"),
            Ok(WaitStatus::Signaled(_, signal, _)) => signal.to_string(),
            Ok(_) => return None,
            Err(error) => error.to_string(),
        };
        self.0.lock().ids.retain(|id| *id != pid.as_raw());
        Some(end)
    }

    /// Collects those that have ended, apart from the `current` one.
    pub(super) fn collect_earlier(&self, current: Option<Pid>) {
        let all = self.ids().into_iter().map(Pid::from_raw);
        for pid in all.filter(|pid| Some(*pid) != current) {
            if let Some(end) = self.collect(pid) {
                tracing::info!(%pid, end, "the previous tunnel process has exited");
            }
        }
    }

    /// Gives a process this long to end by itself, then kills it. Says how it has ended.
    pub(super) async fn end(&self, pid: Pid, grace: Duration) -> String {
        let start = Instant::now();
        while start.elapsed() < grace + KILL_TIMEOUT {
            if let Some(end) = self.collect(pid) {
                return end;
            }
            if start.elapsed() >= grace {
                let _ = kill(pid, Signal::SIGKILL);
            }
            sleep(EXIT_POLL).await;
        }
        "it hangs".to_owned()
    }

    /// Ends all tunnels at once.
    pub async fn kill_all(&self) {
        let all = self.ids().into_iter().map(Pid::from_raw);
        futures::future::join_all(all.map(|pid| self.end(pid, Duration::ZERO))).await;
    }
}
