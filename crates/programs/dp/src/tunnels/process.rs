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
use std::{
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

/// The tunnel processes that were not collected yet. So no other process can have their ids.
#[derive(Clone, Default)]
pub struct TunnelProcesses(Arc<Mutex<Vec<Pid>>>);

impl TunnelProcesses {
    /// Takes over the children of the previous program.
    pub fn adopt(ids: &[i32]) -> TunnelProcesses {
        let pids = ids.iter().filter(|id| **id > 0).copied().map(Pid::from_raw);
        TunnelProcesses(Arc::new(Mutex::new(pids.collect())))
    }

    /// What the next program needs for [`TunnelProcesses::adopt`].
    pub fn ids(&self) -> Vec<i32> {
        self.0.lock().iter().map(|pid| pid.as_raw()).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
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
        self.0.lock().push(pid);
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
        self.0.lock().retain(|known| *known != pid);
        Some(end)
    }

    /// Collects those that have ended, apart from the `current` one.
    pub(super) fn collect_earlier(&self, current: Option<Pid>) {
        let all = self.0.lock().clone();
        for pid in all.into_iter().filter(|pid| Some(*pid) != current) {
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
        let all = self.0.lock().clone();
        futures::future::join_all(all.into_iter().map(|pid| self.end(pid, Duration::ZERO))).await;
    }
}
