//! Programs, and the child processes that run them.

use crate::{Wait, program};
use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

/// The time between SIGTERM and SIGKILL when a process is dropped.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The program of a node: `ikada-cp` of any version, or `kuma-cp`.
#[derive(Clone, Debug)]
pub struct Program {
    /// Its absolute path.
    pub path: PathBuf,
    /// A command line that starts it, such as valgrind's.
    pub wrapper: Vec<String>,
}

impl Program {
    /// Finds the `ikada-cp` of this build.
    pub fn built() -> Result<Program> {
        Ok(Program {
            path: std::path::absolute(program("ikada-cp")?)?,
            wrapper: Vec::new(),
        })
    }

    /// Finds the program in a file.
    pub fn at(path: &Path) -> Result<Program> {
        let path = fs::canonicalize(path)
            .with_context(|| format!("cannot find the program {}", path.display()))?;
        ensure!(path.is_file(), "{} is not a program", path.display());
        Ok(Program {
            path,
            wrapper: Vec::new(),
        })
    }

    /// Returns the first line that `PROGRAM version` prints.
    pub fn version(&self) -> Result<String> {
        let out = Command::new(&self.path)
            .arg("version")
            .output()
            .with_context(|| format!("cannot run {}", self.path.display()))?;
        ensure!(
            out.status.success(),
            "`{} version` failed: {}",
            self.path.display(),
            String::from_utf8_lossy(&out.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&out.stdout)
            .lines()
            .next()
            .unwrap_or_default()
            .trim()
            .to_owned())
    }

    pub(crate) fn command(&self) -> Command {
        let Some((first, rest)) = self.wrapper.split_first() else {
            return Command::new(&self.path);
        };
        let mut command = Command::new(first);
        command.args(rest).arg(&self.path);
        command
    }
}

/// A child process with its output in a file. Dropping it stops the process.
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a program; its output is appended to `log`.
    pub fn start(name: &str, command: &mut Command, log: &Path) -> Result<Process> {
        let out = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("log {}", log.display()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Process {
            name: name.to_owned(),
            child,
            log: log.to_path_buf(),
        })
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.child.id()).context("process id")?;
        kill(Pid::from_raw(pid), signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Returns whether the process has not exited yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits until the process exits. It fails when that takes longer than `limit`.
    pub async fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let wait = Wait::new(&format!("{} exits", self.name), limit).every(EXIT_POLL_INTERVAL);
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            wait.retry("").await.with_context(|| self.describe())?;
        }
    }

    /// Returns the name and the output, for an error message.
    pub(crate) fn describe(&self) -> String {
        format!("--- log of {} ---\n{}", self.name, self.output())
    }

    /// Returns everything that the process has written.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Kills it with SIGKILL and waits.
    pub fn kill(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() && self.signal(Signal::SIGTERM).is_ok() {
            let wait = Wait::new(&self.name, GRACE_PERIOD).every(EXIT_POLL_INTERVAL);
            while self.is_running() && wait.retry_blocking("").is_ok() {}
        }
        self.kill();
        if std::thread::panicking() {
            eprintln!("{}", self.describe());
        }
    }
}
