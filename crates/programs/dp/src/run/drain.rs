//! Drains the inbounds of a machine's sidecar, while its outbounds keep working.
//!
//! systemd stops units in the reverse order of their start, so one unit cannot both start and drain
//! before the application. At a shutdown the unit `ikada-dp-drain@` therefore asks for the drain.
//! The application stops next, and the sidecar last.

use super::{RunSettings, prepare::Prepared, supervise};
use crate::host::{sockets::listen_privately, workdir::WorkDir};
use anyhow::Context;
use ikada_dp_common::net::within;
use std::{io::ErrorKind, path::Path, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

const SOCKET: &str = "ikada-drain";
/// How long the proxy may take to answer, and to finish after its drain time.
const MARGIN: Duration = Duration::from_secs(10);

/// Returns when a [`request`] has come, and the drain time has passed. The requester is told that
/// time in seconds, and learns of its end from the end of the connection.
pub async fn serve(
    dir: &WorkDir,
    prepared: &Prepared,
    settings: &RunSettings,
) -> anyhow::Result<()> {
    let listener = listen_privately(&dir.socket(SOCKET))?;
    let (mut requester, _) = listener.accept().await?;
    let drain_time = prepared.drain_time(settings);
    // The drain does not depend on a requester that waits for it.
    let _ = requester.write_u64(drain_time.as_secs()).await;

    tracing::info!(
        seconds = drain_time.as_secs_f64(),
        "draining the inbounds before the application stops"
    );
    prepared.readiness.terminate();
    prepared.drain_tunnels();
    supervise::order(prepared.admin(), "/healthcheck/fail").await;

    let unlisted = tokio::time::timeout(drain_time, prepared.unlist_if_leaving(dir));
    let _ = tokio::join!(unlisted, tokio::time::sleep(drain_time));
    Ok(())
}

/// The drain of another process.
pub struct Drain {
    proxy: UnixStream,
    pub time: Duration,
}

impl Drain {
    /// Returns `None` if no proxy runs, or if it has drained before.
    pub async fn begin(work_dir: &Path) -> anyhow::Result<Option<Drain>> {
        let socket = WorkDir::socket_in(work_dir, SOCKET);
        let mut proxy = match UnixStream::connect(&socket).await {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Ok(None);
            }
            connected => connected.with_context(|| format!("cannot use {}", socket.display()))?,
        };

        let seconds = within(MARGIN, async { Ok(proxy.read_u64().await?) })
            .await
            .context("the proxy has not begun to drain")?;
        let time = Duration::from_secs(seconds);
        Ok(Some(Drain { proxy, time }))
    }

    pub async fn finish(mut self) -> anyhow::Result<()> {
        let limit = self.time.saturating_add(MARGIN);
        within(limit, async {
            Ok(self.proxy.read(&mut [0]).await.map(drop)?)
        })
        .await
        .context("the proxy has not finished its drain")
    }
}

/// `ikada-dp drain --work-dir`. It returns when the proxy has drained, or if none runs.
pub async fn request(work_dir: &Path) -> anyhow::Result<()> {
    let Some(drain) = Drain::begin(work_dir).await? else {
        tracing::info!("no proxy waits for a drain");
        return Ok(());
    };
    drain.finish().await
}
