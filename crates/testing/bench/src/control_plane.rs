//! A real control plane, as a process.

use crate::http::Connection;
use anyhow::{Context, Result, bail, ensure};
use hyper::{Method, body::Bytes};
use ikada_tests::process::{Process, free_port, program};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

/// Longest start. It allows for a program under valgrind.
const START: Duration = Duration::from_secs(180);

/// A program that is measured: `ikada-cp` of any version, or `kuma-cp`.
#[derive(Clone, Debug)]
pub struct Program {
    /// Its absolute path.
    pub path: PathBuf,
    /// A command line that starts it, such as valgrind's.
    pub wrapper: Vec<String>,
}

impl Program {
    /// The `ikada-cp` that was built with this benchmark.
    pub fn built() -> Result<Program> {
        Program::at(&program("ikada-cp")?)
    }

    /// The program in a file.
    pub fn at(path: &Path) -> Result<Program> {
        let path = fs::canonicalize(path)
            .with_context(|| format!("cannot find the program {}", path.display()))?;
        ensure!(path.is_file(), "{} is not a program", path.display());
        Ok(Program {
            path,
            wrapper: Vec::new(),
        })
    }

    /// The first line that `PROGRAM version` prints.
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

    fn command(&self) -> Command {
        let Some((first, rest)) = self.wrapper.split_first() else {
            return Command::new(&self.path);
        };
        let mut command = Command::new(first);
        command.args(rest).arg(&self.path);
        command
    }
}

/// How a node joins a cluster.
#[derive(Clone)]
pub struct Join {
    /// The peer address of a member.
    pub peer: String,
    /// The file with the join token.
    pub token_file: PathBuf,
    /// Whether the node stays a learner.
    pub learner: bool,
}

/// What is needed to start a node again.
struct Launch {
    program: Program,
    dir: PathBuf,
    log: PathBuf,
    ports: [u16; 7],
    join: Option<Join>,
}

impl Launch {
    /// Without `join` it passes only what both Ikada and Kuma accept. Ikada then keeps its data in
    /// the working directory, and Kuma in memory.
    fn spawn(&self) -> Result<Process> {
        let [api, api_tls, dp, diagnostics, peer, mads, inter_cp] = self.ports;
        let mut command = self.program.command();
        command.arg("run").current_dir(&self.dir);
        if let Some(join) = &self.join {
            command
                .args(["--join", &join.peer])
                .arg("--join-token-file")
                .arg(std::path::absolute(&join.token_file)?);
            command.env("IKADA_RAFT_LEARNER", join.learner.to_string());
        }
        command.env("HOME", &self.dir).envs([
            ("KUMA_API_SERVER_HTTP_PORT", api.to_string()),
            ("KUMA_API_SERVER_HTTPS_PORT", api_tls.to_string()),
            ("KUMA_DP_SERVER_PORT", dp.to_string()),
            ("KUMA_DIAGNOSTICS_SERVER_PORT", diagnostics.to_string()),
            ("KUMA_MONITORING_ASSIGNMENT_SERVER_PORT", mads.to_string()),
            ("KUMA_INTER_CP_SERVER_PORT", inter_cp.to_string()),
            ("KUMA_REPORTS_ENABLED", "false".to_owned()),
            ("IKADA_RAFT_LISTEN", format!("127.0.0.1:{peer}")),
            ("IKADA_RAFT_ADVERTISE", format!("127.0.0.1:{peer}")),
        ]);
        Process::start("the control plane", &mut command, &self.log)
    }
}

/// One real control plane.
pub struct ControlPlane {
    /// The process.
    pub process: Process,
    /// REST address, `host:port`.
    pub api: String,
    /// DP server, `host:port`.
    pub dp: String,
    /// Diagnostics server, `host:port`.
    pub diagnostics: String,
    /// Address for peers, `host:port`.
    pub peer: String,
    launch: Launch,
}

impl ControlPlane {
    /// Starts a control plane in the directory `dir/name`.
    pub fn start(
        program: &Program,
        dir: &Path,
        name: &str,
        join: Option<Join>,
    ) -> Result<ControlPlane> {
        let ports = [
            free_port()?,
            free_port()?,
            free_port()?,
            free_port()?,
            free_port()?,
            free_port()?,
            free_port()?,
        ];
        let own = std::path::absolute(dir.join(name))?;
        let log = dir.join(format!("{name}.log"));
        fs::create_dir_all(&own).with_context(|| format!("cannot create {}", own.display()))?;
        let launch = Launch {
            program: program.clone(),
            dir: own,
            log,
            ports,
            join,
        };
        let at = |i: usize| format!("127.0.0.1:{}", ports[i]);
        Ok(ControlPlane {
            process: launch.spawn()?,
            api: at(0),
            dp: at(2),
            diagnostics: at(3),
            peer: at(4),
            launch,
        })
    }

    /// Its working directory.
    pub fn dir(&self) -> &Path {
        &self.launch.dir
    }

    /// Starts it again after it ended, as a unit file would.
    pub fn restart(&mut self) -> Result<()> {
        self.process = self.launch.spawn()?;
        Ok(())
    }

    /// The number of proxies that are connected to it.
    pub async fn proxies(&self) -> Result<usize> {
        let (_, page) = Connection::open(&self.diagnostics)
            .await?
            .ask(Method::GET, "/metrics", &[], Bytes::new())
            .await?;
        let page = String::from_utf8_lossy(&page);
        let value = page
            .lines()
            .find(|line| line.starts_with("xds_streams_active"))
            .and_then(|line| line.rsplit(' ').next()?.parse().ok());
        value.context("the metrics lack xds_streams_active")
    }

    /// Waits until it answers a linearizable read of what a new control plane makes.
    pub async fn serves(&self) -> Result<()> {
        let end = Instant::now() + START;
        loop {
            if let Ok(mut c) = Connection::open(&self.api).await
                && let Ok((200, _)) = c
                    .ask(Method::GET, "/meshes/default", &[], Bytes::new())
                    .await
            {
                return Ok(());
            }
            if Instant::now() > end {
                bail!(
                    "{} does not serve: see {}",
                    self.api,
                    self.launch.log.display()
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Resident memory in bytes.
    pub fn resident(&self) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let kib = status.lines().find_map(|l| {
            l.strip_prefix("VmRSS:")?
                .trim()
                .strip_suffix(" kB")?
                .trim()
                .parse::<u64>()
                .ok()
        });
        Ok(kib.context("VmRSS")? * 1024)
    }
}
