//! Runs the state machine of `ikada-relay` for every proxy with delta xDS.
//!
//! `relay` starts it. The `driver` gives it each event, and carries out its actions. The other
//! files each turn one source into events:
//!
//! | File | Source |
//! |---|---|
//! | `streams` | The delta ADS streams of Envoy and to a node |
//! | `first_use` | A DNS query, or a connection that waits in the `hold` or the `detour` |
//! | `warming`, `sweep` | Envoy's admin API |
//! | `fallback` | A node that does not answer a new Envoy |
//!
//! `denials` has the library close the connections that the relay finds denied. The
//! `interceptor` has the firewall redirect what Envoy serves.
//!
//! It may use Envoy's xDS socket and admin API, the library's sockets and files, and the file of
//! the addresses `in_use`. It reaches a node only through `control_plane`. It may delay an event,
//! but never writes, edits or withholds an xDS message itself.

pub mod denials;
mod detour;
mod driver;
mod fallback;
pub mod first_use;
mod hold;
mod in_use;
pub mod interceptor;
mod memory;
pub mod relay;
mod status;
mod streams;
mod sweep;
mod warming;

pub use detour::add_detour;
pub use driver::{DiskGuard, RelayDriver, SavingGuard};
pub use interceptor::{FirewallFault, Interceptor};
pub use sweep::sweep;

use crate::host::workdir::WorkDir;
use ikada_dp_common::tasks::TaskSet;
use ikada_relay::FIRST_USE_LOG_TARGET as LOG_TARGET;
use serde::Serialize;
use std::{
    path::PathBuf,
    sync::{Arc, Once},
};

/// What the parts beside one Envoy share while they start.
pub struct PartContext<'a> {
    pub dir: &'a WorkDir,
    /// It ignores all events until the relay starts.
    pub driver: Arc<RelayDriver>,
    /// They end with that Envoy.
    pub tasks: TaskSet,
}

/// When Envoy gets the listeners and clusters of services.
#[derive(Debug, Clone, Copy, Default, PartialEq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoadServices {
    OnFirstUse,
    #[default]
    All,
}

/// Each Envoy has its own socket, so that the two of a hot restart do not replace each other's xDS
/// stream.
pub fn relay_socket(dir: &WorkDir, epoch: u32) -> PathBuf {
    dir.socket(&format!("kuma-xds-{epoch}"))
}

/// Logs only the first reason.
pub fn say_all_is_loaded(reason: &str) {
    static SAID: Once = Once::new();
    SAID.call_once(
        || tracing::info!(target: LOG_TARGET, "all services are loaded at once: {reason}"),
    );
}
