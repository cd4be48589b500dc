//! Asks the kernel about one TCP socket, as sock_diag(7) describes. `/proc/net/tcp` would list
//! every connection of the machine.

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
};

/// What the kernel knows of a socket.
pub struct SocketInfo {
    /// Of a listener, the connections that it has yet to accept.
    pub receive_queue: u32,
    /// The user who has opened it.
    pub uid: u32,
    /// It is 0 after the process has closed the socket.
    pub inode: u32,
    /// Whether it is connected, and neither side has closed it.
    pub is_established: bool,
}

/// Finds the socket with these ends. With the remote port 0, only a listener matches.
///
/// # Errors
/// There is no such socket, or the kernel does not answer.
pub fn look_up(local: SocketAddr, remote: SocketAddr) -> io::Result<SocketInfo> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const TCP_ESTABLISHED: u8 = 1;
    const REQUEST_BYTES: u32 = 72;

    let address = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if local.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let header = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
    ]
    .concat();
    let any_state = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let ends = [
        &local.port().to_be_bytes()[..],
        &remote.port().to_be_bytes(),
        &address(local.ip()),
        &address(remote.ip()),
    ]
    .concat();
    let request = [
        &header[..],
        &[family as u8, SockProtocol::Tcp as u8, 0, 0],
        &any_state,
        &ends,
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

    let number = |at: usize| {
        u32::from_ne_bytes([answer[at], answer[at + 1], answer[at + 2], answer[at + 3]])
    };
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(io::Error::from_raw_os_error(
            number(16).cast_signed().saturating_neg(),
        ));
    }
    // If the connection is gone, the kernel answers with whatever listens on the local port.
    if answer[22..24] != remote.port().to_be_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(SocketInfo {
        receive_queue: number(72),
        uid: number(80),
        inode: number(84),
        is_established: answer[17] == TCP_ESTABLISHED,
    })
}
