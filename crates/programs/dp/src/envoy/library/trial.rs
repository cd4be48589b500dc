//! Tests whether an Envoy works with the library. A separate Envoy listens on loopback. The library
//! must pass one connection to this program, and Envoy must accept it after its release.

use super::{HandedConnection, Library, LibrarySettings, Lists, ReleaseQueue};
use crate::envoy::{Envoy, Launch};
use anyhow::{Context, anyhow, bail};
use ikada_dp_common::net::{listen_at, within};
use ikada_dp_hold::protocol::List;
use nix::sys::signal::Signal;
use serde_json::json;
use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    io::AsyncReadExt,
    net::{TcpSocket, TcpStream, UnixDatagram, UnixListener},
};

const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The kernel answers on loopback however busy Envoy is, unless a firewall drops the packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_INTERVAL: Duration = Duration::from_millis(20);

/// Kills Envoy also if the trial is cancelled.
struct TrialEnvoy(Envoy);

impl Drop for TrialEnvoy {
    fn drop(&mut self) {
        if !self.0.has_exited() {
            self.0.signal(Signal::SIGKILL);
        }
    }
}

/// Fails unless the library can hold and release a connection in this Envoy.
pub async fn check_library(
    binary: &Path,
    settings: &LibrarySettings,
    work_dir: &Path,
) -> anyhow::Result<()> {
    let library = Library::unconfigured(settings, work_dir)?;
    run_trial(binary, library, work_dir).await.with_context(|| {
        format!(
            "{} does not work with ikada-dp's library in LD_PRELOAD",
            binary.display()
        )
    })
}

async fn run_trial(binary: &Path, mut library: Library, work_dir: &Path) -> anyhow::Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("t")
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir_in(work_dir)?;
    let reservation = reserve_port().context("cannot bind a port on loopback")?;
    let address = reservation.local_addr()?;
    let config = write_files(dir.path(), address)?;

    let socket = dir.path().join("s");
    let listener = listen_at(&socket)?;
    let (sender, receiver) = UnixDatagram::pair()?;
    let receiver = receiver.into_std()?.into();
    let queue = ReleaseQueue { sender, receiver };
    library.add_trial(&queue, &socket, dir.path())?;

    let launch = Launch {
        binary,
        drain_time: Duration::ZERO,
        concurrency: 1,
        log_level: "error",
        component_log_level: None,
        library: Some(&library),
    };
    let mut envoy = TrialEnvoy(launch.start(&config, None)?);
    let outcome = tokio::select! {
        status = envoy.0.wait() => Err(anyhow!("it has exited in a trial ({})", status?)),
        outcome = within(TRIAL_TIMEOUT, hold_and_release(address, &listener, &queue)) => outcome,
    };
    envoy.0.kill().await;
    outcome
}

/// Returns a socket whose port Envoy can bind too, and which the kernel assigns to nobody else.
fn reserve_port() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    Ok(socket)
}

/// Makes the address both a passthrough listener and a service that is not loaded. Returns the path
/// of Envoy's configuration.
fn write_files(dir: &Path, address: SocketAddr) -> io::Result<PathBuf> {
    let mut lists = Lists::create(dir, 0)?;
    for list in [List::Passthrough, List::Known] {
        lists.write(list, std::iter::once(address))?;
    }

    // A chain without filters needs no extension, and closes each connection.
    let listener = json!({
        "address": {"socket_address": {"address": address.ip(), "port_value": address.port()}},
        "filter_chains": [{}],
    });
    let config = json!({"static_resources": {"listeners": [listener]}});
    let path = dir.join("trial.json");
    fs::write(&path, config.to_string())?;
    Ok(path)
}

async fn hold_and_release(
    address: SocketAddr,
    listener: &UnixListener,
    queue: &ReleaseQueue,
) -> anyhow::Result<()> {
    let mut client = loop {
        let attempt = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address));
        match attempt.await.context("cannot connect on loopback")? {
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => {
                tokio::time::sleep(CONNECT_INTERVAL).await;
            }
            connected => break connected.context("cannot connect on loopback")?,
        }
    };

    let handed = tokio::select! {
        accepted = listener.accept() => HandedConnection(accepted?.0),
        _ = client.read_u8() => bail!("it has accepted a connection without the library"),
    };
    handed.destination().await?;
    queue.push(&handed.connection()?).await?;
    drop(handed);

    // The queue keeps the connection open until Envoy has taken it.
    let _ = client.read_u8().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_envoy_that_holds_and_releases_a_connection_passes() {
        let dir = tempfile::tempdir().unwrap();
        let envoy = ikada_testkit::envoy();
        // The library is loaded and sees `epoll_ctl`, but lets every connection pass.
        let wrapper = dir.path().join("wrapper");
        let script = format!("#!/bin/sh\nunset IKADA_HOLD_KNOWN\nexec {envoy:?} \"$@\"\n");
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755)).unwrap();

        let settings = LibrarySettings {
            is_enabled: true,
            state_dir: None,
        };

        check_library(&envoy, &settings, dir.path()).await.unwrap();

        let error = check_library(&wrapper, &settings, dir.path())
            .await
            .unwrap_err();
        assert_eq!(
            error.root_cause().to_string(),
            "it has accepted a connection without the library"
        );
        // The wrapper and the copy of the library are left.
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
