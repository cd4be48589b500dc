//! Finds out what the next Envoy is started from.
//!
//! `proxy`, `resource`, `workload`, `own_address` and `clone` say who the proxy is. `envoy_plan`
//! adds the `bootstrap` configuration of a node, and `outage` takes the saved one if none answers.
//!
//! It may read the user's files and the machine, write the state directory, ask a node, and run an
//! Envoy for a check. It never disturbs an Envoy that serves.

pub mod bootstrap;
pub mod clone;
mod envoy_plan;
mod exclusions;
mod first_use;
pub mod outage;
pub mod own_address;
mod proxy;
mod resource;
mod workload;

pub use bootstrap::BootstrapSettings;
pub use envoy_plan::Plan;
pub use proxy::{Proxy, ProxySettings};
pub use resource::DefinitionSettings;
pub use workload::{describe_members, describe_processes};

use crate::{
    control_plane::{ControlPlaneSettings, login::Auth, token::TokenSettings},
    envoy::library::LibrarySettings,
};
use ikada_model::ProxyKind;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

#[derive(Clone)]
pub struct PlanSettings {
    pub control_plane: ControlPlaneSettings,
    pub token: TokenSettings,
    pub auth: Auth,
    pub proxy: ProxySettings,
    pub bootstrap: BootstrapSettings,
    pub library: LibrarySettings,
    pub machine_id_file: PathBuf,
    pub save_configuration: bool,
}

impl PlanSettings {
    pub fn kind(&self) -> ProxyKind {
        self.proxy.definition.kind
    }

    pub fn state_dir(&self) -> Option<&Path> {
        self.control_plane.state_dir.as_deref()
    }

    /// The same settings, but the control plane and the network are awaited only for this long.
    pub fn retrying_for(&self, limit: Duration) -> PlanSettings {
        let mut settings = self.clone();
        settings.control_plane.retry_max_duration = limit;
        settings
    }
}
