//! `install cni`: keeps the plugin on a node. The chart's DaemonSet runs it, and mounts the node's
//! directories under their own paths.

use crate::{PLUGIN, POD_ANNOTATIONS, api::Credentials, network, remove, replace};
use anyhow::{Context, ensure};
use clap::Args;
use ikada_dp_common::{flags::Switch, logging::ThrottledWarning, signals::Signals};
use serde_json::{Value, json};
use std::{fs, path::PathBuf, time::Duration};

const LOG_TARGET: &str = "ikada_dp::cni::installer";

/// The network's own plugin may rewrite its configuration at any time. Pods that start before the
/// next check get no rules.
const INTERVAL: Duration = Duration::from_millis(250);
const DAEMON_SET: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets/ikada-cni";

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
    fn repair(&self) -> anyhow::Result<()> {
        if !self.bin_dir.join(PLUGIN).exists() {
            self.copy_program()?;
        }
        let credentials = serde_json::to_vec(&Credentials::of_pod()?)?;
        if !fs::read(self.credentials()).is_ok_and(|written| written == credentials) {
            replace(&self.credentials(), credentials.as_slice(), 0o600)?;
        }
        network::check_programs(&self.conf_dir, &self.entry(), &self.bin_dir)?;
        if let Some(file) = network::chain(&self.conf_dir, &self.entry())? {
            tracing::info!(target: LOG_TARGET, "the CNI plugin was added to {}", file.display());
        }
        Ok(())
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
        loop {
            if let Err(e) = self.repair() {
                warning.log(format_args!("the CNI plugin is not installed: {e:#}"));
            }
            if tokio::time::timeout(INTERVAL, signals.exit.received())
                .await
                .is_ok()
            {
                return self.stop().await;
            }
        }
    }

    /// The plugin stays through an upgrade or a reboot, so that the Pods that start before the next
    /// installer get their rules.
    async fn stop(&self) -> anyhow::Result<()> {
        let daemon_set = Credentials::of_pod()?
            .get(DAEMON_SET)
            .await
            .context("the CNI plugin stays, because the API server does not answer")?;
        if daemon_set.is_some_and(|found| found.metadata.deletion_timestamp.is_none()) {
            tracing::info!(target: LOG_TARGET, "the CNI plugin stays, because its DaemonSet does");
            return Ok(());
        }
        // The program stays, because a runtime may remove a Pod's network with the configuration
        // that created it.
        network::unchain(&self.conf_dir, None)?;
        remove(&self.credentials())?;
        tracing::info!(
            target: LOG_TARGET,
            "the CNI plugin was removed from the network configuration"
        );
        Ok(())
    }
}
