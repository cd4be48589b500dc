//! The files of a host that `init` or `join` sets up. It has no systemd, so those commands put
//! their files below a directory, and start a background process.

use super::net;
use anyhow::{Context, Result};
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::waitpid,
    },
    unistd::Pid,
};
use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Hides the real `/run` from the runner, to make room for the hosts' directories. Their paths must
/// be short enough for Unix sockets, and open to the proxies' user.
pub fn mount_roots() -> Result<()> {
    super::run(
        "mount",
        ["-t", "tmpfs", "-o", "mode=755", "ikada-chaos", "/run"],
    )
}

/// The directory that Ikada's programs take for the root of a host.
pub fn root(host: usize) -> PathBuf {
    Path::new("/run").join(net::name(host))
}

/// Returns a command that runs on a host.
pub fn command(host: usize, program: impl AsRef<OsStr>) -> Command {
    let mut command = net::command(&net::name(host), program);
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", root(host))
        .env("IKADA_ROOT", root(host))
        .current_dir("/");
    command
}

/// Runs `ikadactl enroll` on a node, and returns the token.
pub fn enroll(host: usize, ikadactl: &Path, args: &[&str]) -> Result<String> {
    let printed = super::output(command(host, ikadactl).arg("enroll").args(args))?;
    let token = printed
        .split_whitespace()
        .find(|word| word.starts_with("ikada1-"));
    Ok(token
        .context("`ikadactl enroll` printed no token")?
        .to_owned())
}

/// Finds the background process that stands for a unit.
pub fn service_pid(host: usize, unit: &str) -> Result<Pid> {
    let text = fs::read_to_string(root(host).join(format!("run/{unit}.service.pid")))?;
    Ok(Pid::from_raw(
        text.lines().next().unwrap_or_default().parse()?,
    ))
}

/// Kills a background process. The runner has adopted it, as the first process of its namespace.
pub fn kill_service(pid: Pid) {
    kill(pid, Signal::SIGKILL).ok();
    waitpid(pid, None).ok();
}
