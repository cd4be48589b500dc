//! `ikada-dp refresh-firewall`, and the drop-in by which a unit runs it before each start.
//!
//! systemd has created the unit's cgroup by then, and has run none of the unit's own commands. It
//! ignores a failure of the hook, after which the guard finds the unit at its next listing.

use crate::{
    args::RefreshFirewall,
    interception::{
        GUARD_DIRECTORY, REFRESH_SOCKET,
        protocol::{GuardAnswer, MessageStream},
    },
};
use anyhow::{Context, anyhow, bail};
use std::{
    io::{self, IsTerminal},
    path::Path,
    time::Duration,
};
use tokio::{net::UnixStream, time::sleep};

/// A unit that starts late is better than one whose calls fail, and a busy guard can take seconds.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const PACKAGED_PROGRAM: &str = "/usr/bin/ikada-dp";

/// The hook needs no privileges. `as_root` is systemd's only way out of a unit's sandbox.
pub fn drop_in(as_root: bool, timeout: Duration) -> anyhow::Result<String> {
    let program = if Path::new(PACKAGED_PROGRAM).exists() {
        PACKAGED_PROGRAM.into()
    } else {
        std::env::current_exe().context("cannot find this program")?
    };
    let prefix = if as_root { "-+" } else { "-" };

    Ok(format!(
        "# `ikada-dp join` wrote this file, and `ikada-dp leave` removes it.\n\
         # It gives the unit its identity before each start. The unit also starts if that fails.\n\
         [Unit]\nAfter=ikada-dp-firewall.service\n\n\
         [Service]\nExecCondition={prefix}{} refresh-firewall --timeout-millis {}\n",
        program.display(),
        timeout.as_millis()
    ))
}

pub async fn refresh(args: &RefreshFirewall) -> anyhow::Result<()> {
    let timeout = args.timeout_millis.map(Duration::from_millis);
    let result = ask_guard(timeout.unwrap_or(DEFAULT_TIMEOUT)).await;

    if result.is_err() && is_output_of_the_application() {
        std::process::exit(1);
    }
    result.context("units that have just started may have no identity yet")
}

/// A unit can have its client's connection, or a file of data, as standard error.
fn is_output_of_the_application() -> bool {
    let has = |variable| std::env::var_os(variable).is_some_and(|it| !it.is_empty());
    has("INVOCATION_ID") && !has("JOURNAL_STREAM") && !io::stderr().is_terminal()
}

/// Returns when the kernel has the present members. It waits for a guard that restarts, but not for
/// one that is stopped: systemd removes the directory only then.
pub async fn ask_guard(timeout: Duration) -> anyhow::Result<()> {
    let answer = async {
        loop {
            match exchange().await {
                Ok(GuardAnswer::Done) => return Ok(()),
                Ok(GuardAnswer::Failed(reason)) => {
                    bail!("`ikada-dp firewall` has failed: {reason}")
                }
                Err(_) if Path::new(GUARD_DIRECTORY).exists() => sleep(RETRY_INTERVAL).await,
                Err(_) => bail!("the unit ikada-dp-firewall does not run"),
            }
        }
    };

    let answer = tokio::time::timeout(timeout, answer).await;
    answer.map_err(|_| anyhow!("`ikada-dp firewall` has not answered within {timeout:?}"))?
}

/// The connection is the request.
async fn exchange() -> io::Result<GuardAnswer> {
    let stream = UnixStream::connect(REFRESH_SOCKET).await?;
    MessageStream::new(stream).receive().await
}
