//! Opens listeners, and accepts their connections.

use ikada_net::backoff::Backoff;
use nix::sys::stat::{Mode, fchmod};
use socket2::{Domain, SockAddr, Socket, TcpKeepalive, Type};
use std::{fs, io, net::SocketAddr, path::Path, time::Duration};
use tokio::net::{TcpListener, UnixListener};

/// The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 16_384;

/// Replaces the file with a socket to which only this user can connect.
pub(crate) fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    // Linux creates the file with the socket's mode.
    fchmod(&socket, Mode::S_IRUSR | Mode::S_IWUSR)?;
    fs::remove_file(path).ok();
    socket.bind(&SockAddr::unix(path)?)?;
    socket.listen(BACKLOG)?;
    UnixListener::from_std(socket.into())
}

/// Binds a port without listening. It refuses connections, and no outgoing one can take it.
pub(crate) fn reserve_port(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// It succeeds beside a reservation.
pub(crate) fn bind_port(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = reserve_port(address)?;

    // Its connections inherit these. A dead client's is closed after 30 s, as in Envoy.
    let probes = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5))
        .with_retries(4);
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_nodelay(true)?;

    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Returns the next connection. It pauses after an error, which lasts while no descriptor is free.
pub(crate) async fn accept<S, A, F>(mut attempt: impl FnMut() -> F) -> S
where
    F: Future<Output = io::Result<(S, A)>>,
{
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
    loop {
        match attempt().await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!(%error, "the tunnel process cannot accept a connection"),
        }
        backoff.wait().await;
    }
}
