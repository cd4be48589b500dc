//! Which sockets and links belong to which workload.
//!
//! A process has the identity of its own workload or none. So the kernel is given only numbers that
//! it does not reuse: the id of a cgroup, and the index of a link. A stale one matches nothing, and
//! none is stored across a reboot.
//!
//! The guard looks members up by itself, and believes no caller. Anybody may ask it to look again:
//! the `hook` does that before each start of a unit, and a `follower` after each start of a
//! container. `checks` and `trial` tell `join` whether that can work.

mod cgroups;
mod checks;
mod endpoints;
mod engines;
mod finder;
mod follower;
mod hook;
mod links;
mod trial;

pub use checks::{CheckedContainer, CheckedUnit, check_container, check_unit, check_user};
pub use engines::ContainerEngine;
pub(crate) use finder::{MemberFinder, runs_as_sidecar, sidecar_unit};
pub use follower::follow_containers;
pub use hook::refresh;
pub use trial::{check_kernel, try_units};

use anyhow::{Context, bail};
use std::process::{Command, Stdio};

const COMMAND_TIMEOUT_SECONDS: &str = "20";
/// The exit code of timeout(1) after it has ended the command.
const TIMED_OUT: i32 = 124;

/// Returns the output of a program that may hang, such as the client of a daemon.
fn output_of(words: &[&str]) -> anyhow::Result<String> {
    let text = words.join(" ");
    let output = Command::new("timeout")
        .args(["--kill-after=1", COMMAND_TIMEOUT_SECONDS])
        .args(words)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run `timeout {text}`"))?;

    match output.status.code() {
        Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Some(TIMED_OUT) => bail!("`{text}` has not ended after {COMMAND_TIMEOUT_SECONDS} seconds"),
        _ => bail!(
            "`{text}` failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ),
    }
}
