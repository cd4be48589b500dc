//! Runs the state machine of `ikada-relay` for every proxy with delta xDS.
//!
//! The `driver` gives it each event, and carries out its actions. The other files each turn one
//! source into events:
//!
//! | File | Source |
//! |---|---|
//! | `streams` | The delta ADS streams of Envoy and to a node |
//! | `first_use` | A DNS query, or a connection that waits in the `hold` or the `detour` |
//! | `warming`, `sweep` | Envoy's admin API |
//! | `fallback` | A node that does not answer a new Envoy |
//!
//! `denials` has the library close the connections that the relay finds denied.
//!
//! It may use Envoy's xDS socket and admin API, the library's sockets and files, and the file of
//! the addresses `in_use`. It reaches a node only through `control_plane`. It may delay an event,
//! but never writes, edits or withholds an xDS message itself.

pub mod denials;
mod detour;
mod driver;
mod fallback;
mod first_use;
mod hold;
mod in_use;
mod status;
mod streams;
mod sweep;
mod warming;

pub use detour::{HOLD_SOCKET, serve_detour, with_detour};
pub use driver::{DiskGuard, RelayDriver, SavingGuard};
pub use hold::ConnectionHolder;
pub use streams::{serve, serve_lingering};
pub use sweep::sweep;

use crate::host::workdir::WorkDir;
use ikada_relay::FIRST_USE_LOG_TARGET as LOG_TARGET;
use serde::Serialize;
use std::{path::PathBuf, sync::Once};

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

/// Whether the Envoy of this bootstrap configuration uses delta xDS, and so gets a session.
pub fn has_session(bootstrap: &str) -> bool {
    bootstrap.contains("DELTA_GRPC")
}

/// Whether the Envoy of this bootstrap configuration gets marked resources over delta xDS.
pub fn has_first_use(bootstrap: &str) -> bool {
    let is_announced = bootstrap.contains(ikada_first_use::FEATURE);
    let is_delta = has_session(bootstrap);
    if is_announced && !is_delta {
        say_all_is_loaded("the control plane does not use delta xDS");
    }
    is_announced && is_delta
}

/// Logs only the first reason.
pub fn say_all_is_loaded(reason: &str) {
    static SAID: Once = Once::new();
    SAID.call_once(
        || tracing::info!(target: LOG_TARGET, "all services are loaded at once: {reason}"),
    );
}
