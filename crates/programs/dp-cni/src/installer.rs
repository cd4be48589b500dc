//! `install cni`: keeps the plugin on a node. The chart's DaemonSet runs it, and mounts the node's
//! directories under their own paths.

use crate::{
    PLUGIN, POD_ANNOTATIONS,
    api::{Credentials, Object},
    network, remove, replace, stuck_pods,
};
use anyhow::{Context, ensure};
use clap::Args;
use ikada_dp_common::{flags::Switch, logging::ThrottledWarning, signals::Signals};
use serde_json::{Value, json};
use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};
use tokio::{sync::watch, task::JoinHandle};

/// The network's own plugin may rewrite its configuration at any time. Pods that start before the
/// next check get no rules.
const INTERVAL: Duration = Duration::from_millis(250);
const DAEMON_SETS: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets";
const DAEMON_SET: &str = "ikada-cni";
/// After this many repairs in a row, each within [`CONTEST`] of the last, another program is taken
/// to undo them.
const CONTESTED_REPAIRS: u32 = 5;
/// The installer then pauses for half of this time between two repairs.
const CONTEST: Duration = Duration::from_secs(60);

/// Counts the repairs that follow each other closely.
#[derive(Default)]
struct Repairs {
    last: Option<Instant>,
    in_a_row: u32,
}

impl Repairs {
    /// Records a repair, and returns whether another program keeps undoing them.
    fn is_contested(&mut self, now: Instant) -> bool {
        let previous = self.last.replace(now);
        if previous.is_none_or(|previous| now - previous > CONTEST) {
            self.in_a_row = 0;
        }
        self.in_a_row = self.in_a_row.saturating_add(1);
        self.in_a_row >= CONTESTED_REPAIRS
    }
}

/// Keeps `is_deleted` current. An uninstallation deletes the installer's account together with its
/// DaemonSet, so only a watch that is already open learns of it.
async fn follow_daemon_set(is_deleted: watch::Sender<bool>) {
    loop {
        let report = |deleted| _ = is_deleted.send_replace(deleted);
        let watched = async {
            Credentials::of_pod()?
                .watch_deletion(DAEMON_SETS, DAEMON_SET, report)
                .await
        };
        let pause = match watched.await {
            Ok(()) => INTERVAL,
            Err(error) => {
                tracing::debug!("cannot watch the DaemonSet: {error:#}");
                Duration::from_secs(5)
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// `install cni`.
#[derive(Debug, Args)]
pub struct Installer {
    /// Copy the plugin into this directory
    #[arg(long, value_name = "DIR")]
    bin_dir: PathBuf,
    /// Add the plugin to the network configuration in this directory
    #[arg(long, value_name = "DIR")]
    conf_dir: PathBuf,
    /// Change nothing, and fail unless the plugin is installed
    #[arg(long, switch = false)]
    check: bool,
}

impl Installer {
    fn credentials(&self) -> PathBuf {
        self.conf_dir.join("ikada-cni.credentials")
    }

    fn entry(&self) -> Value {
        json!({
            "type": PLUGIN,
            "capabilities": {POD_ANNOTATIONS: true},
            "credentials": self.credentials().to_string_lossy(),
        })
    }

    fn copy_program(&self) -> anyhow::Result<()> {
        replace(
            &self.bin_dir.join(PLUGIN),
            fs::File::open("/proc/self/exe").context("cannot read this program")?,
            0o755,
        )
    }

    /// The configuration comes last, because a runtime that cannot find a plugin starts no Pod.
    /// Returns whether it had to be written.
    fn repair(&self) -> anyhow::Result<bool> {
        if !self.bin_dir.join(PLUGIN).exists() {
            self.copy_program()?;
        }
        let credentials = serde_json::to_vec(&Credentials::of_pod()?)?;
        if !fs::read(self.credentials()).is_ok_and(|written| written == credentials) {
            replace(&self.credentials(), credentials.as_slice(), 0o600)?;
        }
        network::check_programs(&self.conf_dir, &self.entry(), &self.bin_dir)?;
        let written = network::chain(&self.conf_dir, &self.entry())?;
        if let Some(file) = &written {
            tracing::info!("the CNI plugin was added to {}", file.display());
        }
        Ok(written.is_some())
    }

    /// Runs until a signal comes.
    pub async fn run(&self) -> anyhow::Result<()> {
        if self.check {
            network::check_programs(&self.conf_dir, &self.entry(), &self.bin_dir)?;
            ensure!(
                self.bin_dir.join(PLUGIN).exists()
                    && network::is_chained(&self.conf_dir, &self.entry())?,
                "the CNI plugin is not installed"
            );
            return Ok(());
        }
        let mut signals = Signals::listen(false)?;
        let warning = ThrottledWarning::default();
        self.copy_program()?;
        let (sender, is_deleted) = watch::channel(false);
        tokio::spawn(follow_daemon_set(sender));
        let mut repairs = Repairs::default();
        let mut evictions: Option<JoinHandle<()>> = None;
        loop {
            let mut pause = INTERVAL;
            match self.repair() {
                Ok(true) if repairs.is_contested(Instant::now()) => {
                    warning.log(format_args!(
                        "another program keeps removing the CNI plugin from the network \
                         configuration; with Cilium, set its chart's cni.exclusive to false"
                    ));
                    pause = CONTEST / 2;
                }
                Ok(is_written) if is_written || evictions.is_none() => {
                    if let Some(earlier) = evictions.replace(tokio::spawn(stuck_pods::evict())) {
                        earlier.abort();
                    }
                }
                Ok(_) => {}
                Err(e) => warning.log(format_args!("the CNI plugin is not installed: {e:#}")),
            }
            if tokio::time::timeout(pause, signals.exit.received())
                .await
                .is_ok()
            {
                return self.stop(is_deleted).await;
            }
        }
    }

    /// The plugin stays through an upgrade or a reboot, so that the Pods that start before the next
    /// installer get their rules.
    async fn stop(&self, mut is_deleted: watch::Receiver<bool>) -> anyhow::Result<()> {
        let path = format!("{DAEMON_SETS}/{DAEMON_SET}");
        let stays = match Credentials::of_pod()?.get::<Object>(&path).await {
            Ok(found) => found.is_some_and(|found| found.metadata.deletion_timestamp.is_none()),
            Err(error) => {
                let deletion = is_deleted.wait_for(|is_deleted| *is_deleted);
                let seen = tokio::time::timeout(Duration::from_secs(2), deletion).await;
                if !seen.is_ok_and(|seen| seen.is_ok()) {
                    let outcome = "the CNI plugin stays, because its DaemonSet cannot be read";
                    return Err(error.context(outcome));
                }
                false
            }
        };
        if stays {
            tracing::info!("the CNI plugin stays, because its DaemonSet does");
            return Ok(());
        }
        // The program stays, because a runtime may remove a Pod's network with the configuration
        // that created it.
        network::unchain(&self.conf_dir, None)?;
        remove(&self.credentials())?;
        tracing::info!("the CNI plugin was removed from the network configuration");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repairs_that_follow_each_other_closely_are_a_contest() {
        let start = Instant::now();
        let mut repairs = Repairs::default();
        let contested = [0, 1, 2, 3, 4, 34, 200, 201]
            .map(|seconds| repairs.is_contested(start + Duration::from_secs(seconds)));
        let expected = [false, false, false, false, true, true, false, false];
        assert_eq!(contested, expected);
    }
}
