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

pub use fifo::EnvoyReport;

use super::{PartContext, RelayDriver};
use crate::{
    envoy::{
        EnvoyBinary,
        bootstrap::EnvoyBootstrap,
        library::{Closer, Library, LibrarySettings},
    },
    host::sockets::listen_for_questions,
};
use anyhow::Context;
use ikada_dp_common::tasks::TaskSet;
use ikada_relay::EnvoyRole;
use reports::Reports;
use std::{io, path::Path, sync::Arc};

const SINK_SOCKET: &str = "kuma-denied";

/// It gets each report of both Envoys.
pub type ReportObserver = Arc<dyn Fn(&EnvoyReport) + Send + Sync>;

pub struct DenialConfig<'a> {
    pub epoch: u32,
    pub envoy: &'a EnvoyBinary<'a>,
    /// It is `None` if this Envoy cannot take the library.
    pub library: Option<&'a LibrarySettings>,
    pub observer: ReportObserver,
}

/// Starts the tasks for the Envoy of a sidecar, and for the one before it. Makes the `library`
/// close connections, and creates it if no other part has.
#[tracing::instrument(name = "denials", level = "debug", skip_all)]
pub async fn start(
    config: DenialConfig<'_>,
    bootstrap: &mut EnvoyBootstrap,
    library: &mut Option<Library>,
    context: &mut PartContext<'_>,
) -> anyhow::Result<()> {
    let PartContext { dir, driver, tasks } = context;
    let closer = read_reports(dir.path(), &config, driver, tasks)
        .context("cannot write to the work directory")?;

    let minor_version = config.envoy.version().await?.minor();
    sink::add_sink(bootstrap, &dir.socket(SINK_SOCKET), minor_version)?;
    tasks.spawn(sink::serve_sink(listen_for_questions(dir, SINK_SOCKET)?));

    if let Some(settings) = config.library {
        *library = closer.add_to(library.take(), settings);
    }
    Ok(())
}

/// Returns the closer of this epoch's Envoy.
fn read_reports(
    work_dir: &Path,
    config: &DenialConfig<'_>,
    driver: &Arc<RelayDriver>,
    tasks: &mut TaskSet,
) -> io::Result<Closer> {
    let own = Closer::open(work_dir, config.epoch)?;
    own.release_next_files();
    tasks.spawn(Reports::open(own.clone(), config.observer.clone())?.run(driver.clone()));
    driver.with_links(EnvoyRole::Own, |links| links.closer = Some(own.clone()));

    if let Some(earlier) = config.epoch.checked_sub(1) {
        let closer = Closer::open(work_dir, earlier)?;
        tasks.spawn(Reports::open(closer.clone(), config.observer.clone())?.run(driver.clone()));
        driver.with_links(EnvoyRole::Predecessor, |links| links.closer = Some(closer));
    }
    Ok(own)
}
