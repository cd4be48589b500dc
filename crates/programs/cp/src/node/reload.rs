//! SIGHUP: reads the settings again, applies the log level and the server certificates, and names
//! the changes that need a restart. Invalid settings change nothing.

use super::{
    load_config,
    settings_trial::{certificate_files, try_config},
};
use crate::{RunArgs, cluster::ReloadError, logging, tls::CertificateFiles};
use anyhow::Result;
use ikada_config::Config;
use std::sync::Arc;
use tokio::signal::unix::Signal;

const LOG_LEVEL: &str = "log.level";
/// `init` and `join` change these after the node's start, which is all that they are for.
const JOIN_SETTINGS: &str = "raft.join.";

/// What a node was started with.
pub(super) struct Reload {
    pub args: RunArgs,
    /// A process cannot see later changes of its variables.
    pub variables: Vec<(String, String)>,
    pub config: Config,
    pub certificates: CertificateFiles,
    /// `ikadactl check` reports it.
    pub error: ReloadError,
}

impl Reload {
    /// Reloads at each signal.
    pub async fn run(self, mut hangups: Signal) {
        let reload = Arc::new(self);
        while hangups.recv().await.is_some() {
            let reload = reload.clone();
            tokio::task::spawn_blocking(move || reload.report(reload.apply()))
                .await
                .ok();
        }
    }

    /// Returns the keys of the settings that need a restart.
    fn apply(&self) -> Result<Vec<&'static str>> {
        let (config, warnings) = load_config(&self.args, self.variables.clone())?;
        try_config(&config)?;

        let is_renewed = self.certificates.reload(&certificate_files(&config))?;
        logging::set_level(config.log_level)?;

        for warning in warnings {
            tracing::warn!("{warning}");
        }
        if is_renewed {
            tracing::info!("new connections get the new server certificate");
        }

        let mut changed = self.config.changed_settings(&config);
        changed.retain(|key| *key != LOG_LEVEL && !key.starts_with(JOIN_SETTINGS));
        Ok(changed)
    }

    /// Tells the log, `systemctl status` and the checks.
    fn report(&self, outcome: Result<Vec<&'static str>>) {
        *self.error.lock() = outcome.as_ref().err().map(|error| format!("{error:#}"));

        let status = match outcome {
            Ok(pending) if pending.is_empty() => {
                let status =
                    "reloaded the settings; only a change of variables would need a restart";
                tracing::info!("{status}");
                status.to_owned()
            }
            Ok(pending) => {
                let keys = pending.join(", ");
                let status = format!("reloaded the settings; these changes need a restart: {keys}");
                tracing::warn!("{status}");
                status
            }
            Err(error) => {
                let status = "the settings are invalid, so the node keeps its former ones";
                tracing::error!("{status}: {error:#}");
                status.to_owned()
            }
        };

        sd_notify::notify(&[sd_notify::NotifyState::Status(&status)]).ok();
    }
}
