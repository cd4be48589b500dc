//! Finds out whether an application listens, without opening a connection to it.

use ikada_model::forwarding::{SOURCE_V4, SOURCE_V6};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// The kernel of this machine refuses a connection at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the kernel which socket would get a connection to `address`, as sock_diag(7) describes. It
/// looks up one socket, whereas `/proc/net/tcp` would list every connection of the machine.
fn look_up(address: SocketAddr) -> nix::Result<Option<u32>> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const REQUEST_BYTES: u32 = 72;
    // The offset of `idiag_rqueue` in the answer.
    const QUEUE_OFFSET: usize = 72;
    let (family, ip) = match address.ip() {
        IpAddr::V4(ip) => (AddressFamily::Inet, [&ip.octets()[..], &[0; 12]].concat()),
        IpAddr::V6(ip) => (AddressFamily::Inet6, ip.octets().to_vec()),
    };
    let any_state = [0xff; 4];
    // No connection has the remote port 0, so only a listener can match.
    let remote_port = [0; 2];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        &[family as u8, SockProtocol::Tcp as u8, 0, 0],
        &any_state,
        &address.port().to_be_bytes(),
        &remote_port,
        &ip,
        &ip,
        &any_interface,
        &no_cookie,
    ]
    .concat();
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    )?;
    send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut answer = [0; 1024];
    recv(netlink.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    let queue = u32::from_ne_bytes(std::array::from_fn(|i| answer[QUEUE_OFFSET + i]));
    Ok((answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then_some(queue))
}

/// How many connections the listener on `address` has yet to accept, if this machine has one.
pub fn accept_queue(address: SocketAddr) -> Option<u32> {
    look_up(address).ok().flatten()
}

/// Whether a socket of this machine listens on `address`. It is false if the kernel does not say.
pub fn is_open(address: SocketAddr) -> bool {
    accept_queue(address).is_some()
}

/// Connects to the application, and not through Envoy.
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let (socket, source) = match address {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, IpAddr::from(SOURCE_V4)),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, IpAddr::from(SOURCE_V6)),
    };
    if !address.ip().is_loopback() {
        // The firewall of a transparent proxy would redirect any other source to Envoy. A machine
        // without that firewall may lack the address.
        socket.bind(SocketAddr::new(source, 0)).ok();
    }
    socket.connect(address).await
}

/// Whether a connection to `address` is refused. Without a listener here, NAT or another machine
/// may still take it.
pub async fn is_refused(address: SocketAddr) -> bool {
    let outcome = timeout(CONNECT_TIMEOUT, connect(address)).await;
    matches!(outcome, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}
