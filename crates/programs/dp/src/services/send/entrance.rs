//! What Envoy needs for orders: a cluster that leads to this program, and a way to the listeners of
//! a transparent proxy.
//!
//! The firewall does not redirect the proxy's own user. So this program connects to a Unix socket
//! of Envoy and names the destination in a PROXY protocol header. Envoy then hands the connection
//! to that destination's listener, as it does with a redirected one.

use super::ORDER_SOCKET;
use crate::{
    envoy::bootstrap::{EnvoyBootstrap, pipe_cluster, proxy_protocol_listener},
    host::workdir::WorkDir,
};
use anyhow::Result;
use ikada_envoy::SEND_CLUSTER;
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};
use tokio::{io::AsyncWriteExt, net::UnixStream};

/// Envoy's socket.
pub(super) const SOCKET: &str = "entrance";

/// Adds the cluster and the listener. They have no statistics.
pub(super) fn add_to(bootstrap: &mut EnvoyBootstrap, dir: &WorkDir) -> Result<()> {
    let listener = proxy_protocol_listener(SEND_CLUSTER, &dir.socket(SOCKET));
    let cluster = pipe_cluster(SEND_CLUSTER, &dir.socket(ORDER_SOCKET), false);
    let hidden = ["cluster", "listener", "proxy_proto"].map(|of| format!("{of}.{SEND_CLUSTER}."));
    bootstrap.add_static(vec![cluster], vec![listener], hidden)
}

/// Connects to the listener of `destination`, as if from the proxy's own address. A call to a
/// loopback address comes from one.
pub(super) async fn connect(
    socket: &Path,
    own: Option<IpAddr>,
    destination: SocketAddr,
) -> Result<UnixStream> {
    let (family, loopback) = match destination {
        SocketAddr::V4(_) => ("TCP4", IpAddr::from(Ipv4Addr::LOCALHOST)),
        SocketAddr::V6(_) => ("TCP6", IpAddr::from(Ipv6Addr::LOCALHOST)),
    };
    let source = match own {
        Some(own) if own.is_ipv4() == destination.is_ipv4() && !destination.ip().is_loopback() => {
            own
        }
        _ => loopback,
    };
    let header = format!(
        "PROXY {family} {source} {} 1 {}\r\n",
        destination.ip(),
        destination.port()
    );
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(header.as_bytes()).await?;
    Ok(stream)
}
