//! Hosts on one machine: a network namespace and a file system of its own for each node.
//!
//! The runner is the first process of its own PID and mount namespaces. However it exits, the
//! kernel then kills the nodes, and removes the mounts, loop devices and network namespaces. For a
//! user other than root, all of this happens inside of a user namespace.

pub mod disk;
pub mod net;
pub mod node;
pub mod sys;

use anyhow::{Context, Result, bail};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use std::{
    ffi::OsStr,
    path::Path,
    process::{Command, ExitStatus, Stdio},
};
use tokio::signal::unix::{SignalKind, signal};

/// Set in the environment of the process inside, to the user id of the process outside.
const INSIDE: &str = "IKADA_CHAOS_INSIDE";

/// The programs that every run needs, each with its package in Debian.
const TOOLS: [(&str, &str); 6] = [
    ("ip", "iproute2"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("setpriv", "util-linux"),
    ("mount", "mount"),
    ("fallocate", "util-linux"),
];

/// Debian's libfaketime; without it clocks are left alone.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// Whether a program is in the path.
fn has(program: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .any(|dir| dir.join(program).is_file())
}

/// Whether root started the runner. In a user namespace it only appears to be root.
fn is_real_root() -> bool {
    std::env::var(INSIDE).map_or_else(|_| geteuid().is_root(), |outside| outside == "0")
}

/// The options of `unshare` for the runner's namespaces.
fn namespaces() -> Vec<&'static str> {
    let user: &[&str] = if geteuid().is_root() {
        &[]
    } else {
        &["--user", "--map-root-user"]
    };
    [
        user,
        &[
            "--mount",
            "--propagation",
            "private",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "--",
        ],
    ]
    .concat()
}

/// Checks that a run is possible. The error says what to install, or what the machine does not
/// allow.
pub fn prepare() -> Result<()> {
    if let Some((program, package)) = TOOLS.into_iter().find(|(program, _)| !has(program)) {
        bail!("{program} is missing: install the package {package}");
    }
    run("unshare", namespaces().into_iter().chain(["true"]))
        .context("this machine does not let this user create namespaces")
}

/// Puts the runner into namespaces of its own, by starting its program again in them. Returns when
/// it is there.
pub fn enter() -> Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        // libfaketime leaves shared memory behind under the process id, which another user's run
        // would find and could not open.
        if Path::new(FAKETIME).is_file()
            && !std::env::current_exe()
                .context("own path")?
                .starts_with("/dev/shm")
        {
            run("mount", ["-t", "tmpfs", "ikada-chaos", "/dev/shm"])?;
        }
        // Names of network namespaces live on a tmpfs that only this mount namespace has. Only root
        // may create its mount point.
        let mount_point = if std::fs::create_dir_all("/run/netns").is_ok() {
            "/run/netns"
        } else {
            "/run"
        };
        return run("mount", ["-t", "tmpfs", "ikada-chaos", mount_point]);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("runtime")?;
    let status = runtime.block_on(outside())?;
    std::process::exit(status.code().unwrap_or(137));
}

/// The process outside waits for the one inside. ^C reaches both, and SIGTERM is passed on.
/// When this process is killed, so is everything.
async fn outside() -> Result<ExitStatus> {
    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut child = tokio::process::Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare"])
        .args(namespaces())
        .arg(std::env::current_exe().context("own path")?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, geteuid().to_string())
        .spawn()
        .context("setpriv")?;
    let id = child.id().context("unshare ended at once")?;
    loop {
        tokio::select! {
            status = child.wait() => return status.context("unshare"),
            _ = interrupt.recv() => {}
            _ = term.recv() => {
                let path = format!("/proc/{id}/task/{id}/children");
                let children = std::fs::read_to_string(path).unwrap_or_default();
                for inside in children.split_whitespace().filter_map(|p| p.parse().ok()) {
                    kill(Pid::from_raw(inside), Signal::SIGTERM).ok();
                }
            }
        }
    }
}

/// Runs a program; errors with what it wrote when it fails.
pub fn run(program: &str, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<()> {
    let mut command = Command::new(program);
    command.args(args);
    let out = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    if !out.status.success() {
        bail!(
            "{command:?}: {}",
            String::from_utf8_lossy(&out.stderr).trim()
        );
    }
    Ok(())
}
