//! Keeps the promise of a denial. Once the control plane has the ACK of new permissions, no new
//! request or connection of a denied client reaches the application, and its open ones end.
//!
//! - `listeners` gives the permissions to each chain of one Envoy.
//! - `confirm` delays the ACK until the old Envoy of a reload and the saved configuration have
//!   them too.
//! - `reports` reads which streams are open, and has the `closer` end those that are denied.
//! - `sink` takes the TCP connections that Envoy keeps from the application.

mod closer;
mod confirm;
mod reports;
mod sink;

pub use closer::Closer;
pub use confirm::Confirmer;
pub use sink::{add_sink, serve_sink};

use crate::delta_relay::RelaySession;
use ikada_dp_common::tasks::TaskSet;
use reports::Reports;
use std::{io, path::Path, sync::Arc};

/// The socket of the sink.
pub const SINK_SOCKET: &str = "kuma-denied";

/// Starts the tasks for the Envoy of this restart epoch, and for its predecessor.
pub fn start(
    (own, predecessor): (Arc<RelaySession>, Option<Arc<RelaySession>>),
    work_dir: &Path,
    epoch: u32,
    tasks: &mut TaskSet,
) -> io::Result<Arc<Confirmer>> {
    let closer = Closer::open(work_dir, epoch)?;
    closer.release_next_files();
    tasks.spawn(Reports::open(closer.clone())?.run(own.clone()));
    own.close_connections_with(closer);

    if let Some(earlier) = epoch.checked_sub(1) {
        let closer = Closer::open(work_dir, earlier)?;
        tasks.spawn(Reports::open(closer.clone())?.run(own.clone()));
        if let Some(predecessor) = &predecessor {
            predecessor.close_connections_with(closer);
        }
    }

    let confirmer = Confirmer::new(own, predecessor);
    tasks.spawn(confirmer.clone().run());
    Ok(confirmer)
}
