//! A node: `ikada-cp run` on a host of its own.

use super::{FAKETIME, disk::Disk, disk_delay::DiskDelay, machine, net};
use anyhow::{Context, Result};
use ikada_harness::{NodeConfig, Process, Program};
use nix::{sys::signal::Signal, unistd::Pid};
use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// Small, so that runs of a minute have snapshots, followers that need one, and disks that end. The
/// runner's own environment wins.
const SMALL: [(&str, &str); 3] = [
    ("IKADA_RAFT_SNAPSHOT_EVERY", "1000"),
    ("IKADA_RAFT_KEEP_ENTRIES", "200"),
    ("IKADA_RAFT_SEGMENT_BYTES", "131072"),
];

/// How a node joins the cluster at its first start.
#[derive(Clone, Debug)]
pub struct Join {
    /// Peer address of a member.
    pub address: String,
    /// Token.
    pub token: String,
}

/// A host with its disk and, when it runs, its process.
pub struct Node {
    /// Place among the hosts, from 0.
    pub host: usize,
    /// Its disk.
    pub disk: Disk,
    /// How often it was started.
    pub boot: i64,
    /// Whether the runner means it to run.
    pub wanted: bool,
    /// How to join when the disk is empty; `None` creates the cluster.
    pub join: Option<Join>,
    /// Settings beside those of every node.
    pub settings: Vec<(&'static str, String)>,
    /// Only an installed node has it.
    pub disk_delay: Option<DiskDelay>,
    /// While it is set, no other fault may continue the process.
    pub is_paused: Arc<AtomicBool>,
    /// What `init` or `join` has written.
    config_file: Option<PathBuf>,
    process: Option<Process>,
    program: PathBuf,
    log: PathBuf,
    clock: PathBuf,
    fake_clock: bool,
    preload: Option<PathBuf>,
}

impl Node {
    /// A node that was not started yet. `run` is the directory of the run, `preload` a library that
    /// breaks the node on purpose.
    pub fn new(host: usize, run: &Path, program: &Path, preload: Option<&Path>) -> Result<Node> {
        let name = net::name(host);
        let clock = run.join(format!("{name}.clock"));
        fs::write(&clock, "+0\n")?;
        Ok(Node {
            host,
            disk: Disk::create(run, &name)?,
            boot: 0,
            wanted: false,
            join: None,
            settings: Vec::new(),
            disk_delay: None,
            is_paused: Arc::default(),
            config_file: None,
            process: None,
            program: program.to_owned(),
            log: run.join(format!("{name}.log")),
            clock,
            fake_clock: Path::new(FAKETIME).is_file(),
            preload: preload.map(Path::to_owned),
        })
    }
    /// Name of its host.
    pub fn name(&self) -> String {
        net::name(self.host)
    }
    /// File that its output goes to.
    pub fn log(&self) -> &Path {
        &self.log
    }
    /// Its data directory.
    pub fn data(&self) -> PathBuf {
        self.disk.path().join("data")
    }
    /// Copies the data directory of a node that has got SIGSTOP.
    pub fn copy_data(&self, to: &Path) -> Result<()> {
        // A thread stops only when its system call has ended.
        std::thread::sleep(Duration::from_millis(200));
        super::run("cp", [Path::new("-a"), &self.data(), to])
    }
    /// Runs `ikada-cp init` or `join`, and ends the process that it has started. From then on
    /// [`Node::start`] takes the place of the unit.
    pub fn install(&mut self, args: &[&str]) -> Result<()> {
        let root = machine::root(self.host);
        fs::create_dir_all(root.join("var/lib"))?;
        fs::create_dir(self.data())?;
        std::os::unix::fs::symlink(self.data(), root.join("var/lib/ikada-cp"))?;

        self.run_installer(args)?;
        fs::copy(root.join("var/log/ikada-cp.service.log"), &self.log)?;

        let run = self.log.parent().context("the run has no directory")?;
        self.disk_delay = Some(DiskDelay::create(run, &self.name())?);
        self.config_file = Some(root.join("etc/ikada/cp.yaml"));
        Ok(())
    }
    /// Gives an installed node that is down an empty disk.
    pub fn replace_disk(&self) -> Result<()> {
        self.disk.wipe()?;
        Ok(fs::create_dir(self.data())?)
    }
    /// Runs `ikada-cp init --restore`, and ends the process that it has started.
    pub fn restore(&self, backup: &Path) -> Result<()> {
        self.run_installer(&["init", "--restore", &backup.to_string_lossy()])
    }
    fn run_installer(&self, args: &[&str]) -> Result<()> {
        let mut command = machine::command(self.host, &self.program);
        command
            .args(args)
            .env("IKADA_RAFT_NAME", self.name())
            .envs(SMALL)
            .envs(self.settings.clone());
        super::output(&mut command)?;
        machine::kill_service(machine::service_pid(self.host, "ikada-cp")?);
        Ok(())
    }
    fn config(&self) -> Result<NodeConfig> {
        let namespace = format!("--net={}", net::namespace(self.host).display());
        let program = Program {
            path: self.program.clone(),
            wrapper: vec!["nsenter".to_owned(), namespace, "--".to_owned()],
        };
        let mut config = NodeConfig::bare(program, self.disk.path())
            .flag("--data-dir", self.data())
            .env("IKADA_RAFT_NAME", self.name())
            .env(
                "IKADA_RAFT_ADVERTISE",
                format!("{}:5690", net::address(self.host)),
            );
        config = match &self.config_file {
            Some(file) => config.flag("--config-file", file),
            None => config.env("KUMA_API_SERVER_HTTPS_ENABLED", "false"),
        };
        if let Some(join) = &self.join {
            config = config
                .flag("--join", &join.address)
                .flag("--join-token", &join.token);
        }
        for (setting, value) in SMALL {
            if std::env::var_os(setting).is_none() {
                config = config.env(setting, value);
            }
        }
        let mut libraries = Vec::from_iter(self.preload.as_deref());
        if let Some(delay) = &self.disk_delay {
            libraries.push(&delay.library);
            config = config
                .env("DISK_DELAY_CONTROL", &delay.control)
                .env("DISK_DELAY_MOUNT", self.disk.path());
        }
        if self.fake_clock {
            libraries.push(Path::new(FAKETIME));
            config = config
                .env("FAKETIME_TIMESTAMP_FILE", &self.clock)
                .env("FAKETIME_CACHE_DURATION", "1")
                // That fix ends each wait of jemalloc's threads at once, so they would spin.
                .env("FAKETIME_FORCE_MONOTONIC_FIX", "0")
                .env("DONT_FAKE_MONOTONIC", "1");
        }
        if !libraries.is_empty() {
            config = config.env(
                "LD_PRELOAD",
                std::env::join_paths(libraries).context("LD_PRELOAD")?,
            );
        }
        Ok(config.envs(&self.settings))
    }
    /// Starts it.
    pub fn start(&mut self) -> Result<()> {
        let mut command = self.config()?.command();
        self.process = Some(Process::start(&self.name(), &mut command, &self.log)?);
        self.boot += 1;
        self.wanted = true;
        Ok(())
    }
    /// Sends a signal, when it runs.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process
            .as_ref()
            .map_or(Ok(()), |process| process.signal(signal))
    }
    /// Returns `None` while it is down.
    pub fn pid(&self) -> Option<Pid> {
        Some(Pid::from_raw(self.process.as_ref()?.id().cast_signed()))
    }
    pub fn pause(&self) -> Result<()> {
        self.is_paused.store(true, Ordering::SeqCst);
        self.signal(Signal::SIGSTOP)
    }
    pub fn resume(&self) -> Result<()> {
        self.is_paused.store(false, Ordering::SeqCst);
        self.signal(Signal::SIGCONT)
    }
    /// Whether the kernel shows its process as stopped.
    pub fn is_stopped(&self) -> bool {
        self.pid().and_then(super::process_state) == Some('T')
    }
    /// SIGKILL, and waits for its end.
    pub fn kill(&mut self) {
        self.wanted = false;
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }
    /// How it ended, when it did so without having been told.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.exit_status()?;
        self.process = None;
        Some(status)
    }
    /// Stopped, disk dead, killed: what a power loss is to a process.
    pub fn cut_power(&mut self) -> Result<()> {
        self.signal(Signal::SIGSTOP)?;
        self.disk.cut_power()?;
        self.kill();
        Ok(())
    }
    /// Moves its wall clock by so many seconds from the true time.
    pub fn set_clock(&self, seconds: i64) -> Result<()> {
        // Written whole: the library reads it at any time.
        let aside = self.clock.with_extension("new");
        fs::write(&aside, format!("{seconds:+}\n"))?;
        fs::rename(&aside, &self.clock).context("clock")
    }
    /// The last lines of its output.
    pub fn last_lines(&self, count: usize) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines
            .get(lines.len().saturating_sub(count)..)
            .unwrap_or_default()
            .join("\n")
    }
}
