//! Where the control plane is, and how it is verified.

use super::{FollowedCas, Incarnations};
use ikada_cli::ServerTrust;
use ikada_dp_common::input::read_file;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

#[derive(Clone)]
pub struct ControlPlaneSettings {
    /// URLs with commas between them.
    pub addresses: String,
    pub follow_nodes: bool,
    pub ca_cert_file: Option<PathBuf>,
    pub ca_cert: Option<String>,
    pub skip_verify: bool,
    pub retry_backoff: Duration,
    pub retry_max_duration: Duration,
    pub state_dir: Option<PathBuf>,
    /// New CAs are saved here instead of the state directory.
    pub ca_dir: Option<PathBuf>,
    /// It is `None` if the work directory is temporary.
    pub work_dir: Option<PathBuf>,
    /// All parts of the proxy that call a node share it.
    pub incarnations: Arc<Incarnations>,
}

impl ControlPlaneSettings {
    /// The CA that the user gave. It names the control plane, also after that has replaced it.
    pub fn configured_ca(&self) -> anyhow::Result<Option<String>> {
        Ok(match (&self.ca_cert_file, &self.ca_cert) {
            (Some(path), _) => Some(read_file(path, "CA certificate")?),
            (None, pem) => pem.clone().filter(|p| !p.trim().is_empty()),
        })
    }

    pub fn trust(&self) -> anyhow::Result<ServerTrust> {
        let configured = self.configured_ca()?;
        Ok(ServerTrust {
            ca_pem: configured.map(|pem| FollowedCas::load(self).apply_to(&pem)),
            skip_verify: self.skip_verify,
        })
    }

    /// A directory that outlasts this process, if there is one.
    pub(super) fn lasting_dir(&self) -> Option<&Path> {
        self.state_dir.as_deref().or(self.work_dir.as_deref())
    }
}
