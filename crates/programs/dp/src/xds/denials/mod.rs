//! Ends the open connections of a denied client. `ikada-relay` takes the permissions to Envoy, and
//! decides when the control plane gets their ACK.
//!
//! An inbound's permissions travel apart from its listener, by RDS for HTTP and by ECDS for TCP. So
//! they also reach draining filter chains, and the old Envoy of a reload.
//!
//! - `fifo` reads which streams are open.
//! - `reports` has the library close those that are denied, and tells the relay of what it cannot.
//! - `sink` takes the TCP connections that Envoy keeps from the application.

mod fifo;
mod reports;
mod sink;

pub use sink::{add_sink, serve_sink};

use super::RelayDriver;
use crate::envoy::library::Closer;
use ikada_dp_common::tasks::TaskSet;
use ikada_relay::EnvoyRole;
use reports::Reports;
use std::{io, path::Path, sync::Arc};

/// The socket of the sink.
pub const SINK_SOCKET: &str = "kuma-denied";

/// Starts the tasks for the Envoy of this restart epoch, and for the one before it.
pub fn start(
    driver: &Arc<RelayDriver>,
    work_dir: &Path,
    epoch: u32,
    tasks: &mut TaskSet,
) -> io::Result<()> {
    let closer = Closer::open(work_dir, epoch)?;
    closer.release_next_files();
    tasks.spawn(Reports::open(closer.clone())?.run(driver.clone()));
    driver.with_links(EnvoyRole::Own, |links| links.closer = Some(closer));

    if let Some(earlier) = epoch.checked_sub(1) {
        let closer = Closer::open(work_dir, earlier)?;
        tasks.spawn(Reports::open(closer.clone())?.run(driver.clone()));
        driver.with_links(EnvoyRole::Predecessor, |links| links.closer = Some(closer));
    }
    Ok(())
}
