//! Starts the relay, and serves the xDS socket of each Envoy that runs.

use super::{PartContext, RelayDriver, relay_socket, streams};
use crate::{
    control_plane::{self, StreamForwarder, forwarding::Forwarders},
    envoy::{self, bootstrap::XdsMode},
    host::sockets::listen_privately,
};
use ikada_relay::{EnvoyRole, RelayStart, SavedConfiguration};
use std::{path::Path, sync::Arc};
use tokio::{net::UnixListener, sync::oneshot};

pub struct RelayConfig<'a> {
    pub mode: XdsMode,
    pub epoch: u32,
    pub is_sidecar: bool,
    /// What an earlier relay has passed on.
    pub saved: Option<&'a SavedConfiguration>,
    /// The addresses in use are kept here.
    pub state_dir: &'a Path,
}

/// Is sent the process ids of the earlier Envoys when the new one has taken over. Until then the
/// previous Envoy can reach the control plane.
pub type TakeoverNotice = oneshot::Sender<Vec<i32>>;

/// Without delta xDS the relay stays off, and the forwarders get all streams.
#[tracing::instrument(name = "relay", level = "debug", skip_all)]
pub fn start(
    config: RelayConfig<'_>,
    forwarders: Forwarders,
    context: &mut PartContext<'_>,
) -> anyhow::Result<TakeoverNotice> {
    let PartContext { dir, driver, tasks } = context;
    if config.mode.has_relay() {
        let start = RelayStart {
            epoch: config.epoch,
            is_sidecar: config.is_sidecar,
            is_on_first_use: config.mode == XdsMode::FirstUse,
            saved: config.saved,
            ..RelayStart::default()
        };
        driver.start(config.state_dir, start);
        tasks.spawn(driver.clone().keep_time());
    }

    let listener = listen_privately(&relay_socket(dir, config.epoch))?;
    tasks.spawn(serve_own_envoy(listener, forwarders.own, driver.clone()));

    let earlier_socket = |by| Some(relay_socket(dir, config.epoch.checked_sub(by)?));
    let (notice, replaced) = oneshot::channel();
    if let Some((socket, forwarder)) = earlier_socket(1).zip(forwarders.predecessor) {
        let listener = listen_privately(&socket)?;
        tasks.spawn(serve_old_envoy(
            listener,
            forwarder,
            driver.clone(),
            replaced,
        ));
    }
    // That Envoy stops only when this one has taken over.
    if let Some(socket) = earlier_socket(2) {
        tasks.spawn(control_plane::park(listen_privately(&socket)?));
    }
    if let Some(socket) = earlier_socket(3) {
        let _ = std::fs::remove_file(socket);
    }
    Ok(notice)
}

async fn serve_own_envoy(
    listener: UnixListener,
    forwarder: Arc<StreamForwarder>,
    driver: Arc<RelayDriver>,
) {
    streams::serve(&listener, forwarder, &driver, EnvoyRole::Own).await;
}

/// Serves the old Envoy of a reload: in full until it is `replaced`, and then only its permissions
/// until it has exited.
async fn serve_old_envoy(
    listener: UnixListener,
    forwarder: Arc<StreamForwarder>,
    driver: Arc<RelayDriver>,
    replaced: oneshot::Receiver<Vec<i32>>,
) {
    let earlier_envoys = tokio::select! {
        biased;
        pids = replaced => pids.unwrap_or_default(),
        () = streams::serve(&listener, forwarder, &driver, EnvoyRole::Predecessor) => Vec::new(),
    };

    if driver.on_took_over() {
        tokio::select! {
            () = envoy::until_exited(earlier_envoys) => {}
            () = streams::serve_lingering(&listener, &driver) => {}
        }
        driver.on_lingering_exited();
    }
    control_plane::park(listener).await;
}
