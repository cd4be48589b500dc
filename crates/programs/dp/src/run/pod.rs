//! What `ikada-dp` does only in a Pod: it listens on all addresses, and drains when the kubelet's
//! preStop hook asks for it.
//!
//! The kubelet runs that hook as soon as the Pod is to end, and sends SIGTERM to a native sidecar
//! only after the application has ended. In between, the inbounds drain and the outbounds work.

use crate::host::sockets::listen_privately;
use anyhow::Context;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    net::accept_all,
};
use nix::sys::signal::{Signal, kill};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};
use tokio::io::AsyncReadExt;

/// The longest wait for the responses that the application has left in Envoy's buffers. An idle
/// connection looks the same.
const LAST_RESPONSES: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);
const OPEN_CONNECTIONS: &str = "/stats?filter=%5Elistener%5C..*%5C.downstream_cx_active$";

pub struct PodSettings {
    pub ip: Option<IpAddr>,
    /// The port of the probe proxy.
    pub probe_port: Option<u16>,
    /// The only paths that the probe proxy serves.
    pub probes: Vec<String>,
}

/// All addresses, of both families where there is IPv6.
pub fn everywhere(port: u16) -> SocketAddr {
    let has_ipv6 = std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    SocketAddr::new(
        if has_ipv6 {
            IpAddr::from(Ipv6Addr::UNSPECIFIED)
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        },
        port,
    )
}

/// The temporary directory is the sidecar's own volume, so the application cannot reach it.
fn drain_socket() -> PathBuf {
    std::env::temp_dir().join("ikada-dp-drain.sock")
}

/// Turns each call of [`drain`] into the SIGUSR2 that `kuma-dp` gets from `killall`.
pub fn listen_for_drain() -> anyhow::Result<impl Future<Output = ()>> {
    let listener = listen_privately(&drain_socket())?;
    Ok(async move {
        accept_all(
            || listener.accept(),
            |_stream| {
                std::future::ready(kill(nix::unistd::getpid(), Signal::SIGUSR2).map_err(Into::into))
            },
        )
        .await
    })
}

/// `ikada-dp drain`. It returns when the proxy has taken the order.
pub async fn drain() -> anyhow::Result<()> {
    let socket = drain_socket();
    let mut stream = tokio::net::UnixStream::connect(&socket)
        .await
        .with_context(|| format!("no proxy listens on {}", socket.display()))?;
    ikada_dp_common::net::within(LAST_RESPONSES, async {
        Ok(stream.read(&mut [0]).await.map(drop)?)
    })
    .await
}

/// Waits a little for Envoy's connections to close.
pub async fn finish_responses(admin: &AdminAddress) {
    let is_open = |line: &str| !line.starts_with("listener.admin.") && !line.ends_with(": 0");
    let closed = async {
        while let Ok(answer) =
            admin::fetch(admin, http::Request::get(OPEN_CONNECTIONS), LAST_RESPONSES).await
            && String::from_utf8_lossy(answer.body()).lines().any(is_open)
        {
            tokio::time::sleep(POLL).await;
        }
    };
    let _ = tokio::time::timeout(LAST_RESPONSES, closed).await;
}
