//! Hosts on one machine: a network namespace and a file system of its own for each node.
//!
//! The runner is the first process of its own PID and mount namespaces. However it exits, the
//! kernel then kills the nodes, and removes the mounts, loop devices and network namespaces. For a
//! user other than root, all of this happens inside of a user namespace.

pub mod delay_line;
pub mod disk;
pub mod disk_delay;
pub mod machine;
pub mod nat;
pub mod net;
pub mod node;
pub mod proxy_clock;
pub mod sys;

use anyhow::{Context, Result, bail, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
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

/// The further programs that a run of the mesh needs.
const MESH_TOOLS: [(&str, &str); 4] = [
    ("nft", "nftables"),
    ("tc", "iproute2"),
    ("ss", "iproute2"),
    ("cc", "gcc"),
];

/// Debian's libfaketime; without it clocks are left alone.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// Finds a program in `PATH`.
pub fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

fn has(program: &str) -> bool {
    find(program).is_some()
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
pub fn prepare(is_mesh: bool) -> Result<()> {
    let mut tools = TOOLS.to_vec();
    if is_mesh {
        ensure!(is_real_root(), "--mesh needs root");
        tools.extend(MESH_TOOLS);
    }

    if let Some((program, package)) = tools.into_iter().find(|(program, _)| !has(program)) {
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
    output(Command::new(program).args(args)).map(drop)
}

/// Runs a command, and returns what it printed.
pub fn output(command: &mut Command) -> Result<String> {
    let out = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", command.get_program().display()))?;
    if !out.status.success() {
        // Scripts and tokens are too long to be shown.
        let args: Vec<_> = command.get_args().filter(|arg| arg.len() < 200).collect();
        bail!(
            "{} {args:?}: {}",
            command.get_program().display(),
            String::from_utf8_lossy(&out.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

/// Returns the state of a process as `ps` shows it, such as `T` for a stopped one.
pub fn process_state(pid: Pid) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Returns the lines of a program's log that report a panic.
pub fn panics(name: &str, log: &Path) -> Vec<String> {
    String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default())
        .lines()
        .filter(|line| line.contains("panicked at"))
        .map(|line| format!("{name}: {line}"))
        .collect()
}
