//! Asks the kernel about the TCP sockets of this thread's network namespace, as sock_diag(7)
//! describes. Unlike `/proc/net/tcp`, that selects the sockets in the kernel.

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: u32 = 72;
/// The size of `inet_diag_msg`.
const SOCKET_BYTES: usize = 72;
/// The kernel sends no larger part of a list.
const DATAGRAM_BYTES: usize = 32 << 10;

/// The state of a TCP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpState {
    Established,
    SynReceived,
    Listen,
    /// It is connecting, or one side has closed it.
    Other,
}

impl TcpState {
    fn from_number(number: u8) -> TcpState {
        match number {
            1 => TcpState::Established,
            3 => TcpState::SynReceived,
            10 => TcpState::Listen,
            _ => TcpState::Other,
        }
    }
}

/// What the kernel knows of a socket. An IPv4 connection of an IPv6 socket has IPv4 addresses.
#[derive(Debug, Clone, Copy)]
pub struct SocketInfo {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub state: TcpState,
    /// Of a listener, the connections that it has yet to accept.
    pub receive_queue: u32,
    /// The user who has opened it.
    pub uid: u32,
    /// It is 0 before the process has accepted the socket, and after it has closed it.
    pub inode: u32,
}

impl SocketInfo {
    fn parse(body: &[u8; SOCKET_BYTES]) -> SocketInfo {
        let number = |at| u32::from_ne_bytes(bytes_at(body, at));
        let address = |port_at, ip_at| {
            let ip = if body[0] == AddressFamily::Inet as u8 {
                IpAddr::from(bytes_at::<4>(body, ip_at))
            } else {
                IpAddr::from(bytes_at::<16>(body, ip_at)).to_canonical()
            };
            SocketAddr::new(ip, u16::from_be_bytes(bytes_at(body, port_at)))
        };

        SocketInfo {
            local: address(4, 8),
            remote: address(6, 24),
            state: TcpState::from_number(body[1]),
            receive_queue: number(56),
            uid: number(64),
            inode: number(68),
        }
    }
}

/// Finds the socket with these ends. With the remote port 0, only a listener matches.
///
/// # Errors
/// There is no such socket, or the kernel does not answer.
pub fn look_up(local: SocketAddr, remote: SocketAddr) -> io::Result<SocketInfo> {
    let netlink = ask(NLM_F_REQUEST, u32::MAX, local, remote)?;
    let mut answer = [0; 1024];
    let length = recv(netlink.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;

    // If the connection is gone, the kernel answers with whatever listens on the local port.
    next_socket(&mut &answer[..length])?
        .filter(|socket| socket.remote.port() == remote.port())
        .ok_or(io::ErrorKind::NotFound.into())
}

/// Calls `visit` with each socket in one of these states. Its memory does not grow with their
/// number.
///
/// # Errors
/// The kernel lacks sock_diag, or this process may not use it.
pub fn for_each(states: &[TcpState], mut visit: impl FnMut(SocketInfo)) -> io::Result<()> {
    const TCP_CLOSING: u8 = 11;

    let state_bits = (1..=TCP_CLOSING)
        .filter(|number| states.contains(&TcpState::from_number(*number)))
        .fold(0, |bits, number| bits | (1_u32 << number));
    let mut buffer = vec![0; DATAGRAM_BYTES];

    'families: for any in [
        IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::from(Ipv6Addr::UNSPECIFIED),
    ] {
        let any = SocketAddr::new(any, 0);
        let netlink = ask(NLM_F_REQUEST | NLM_F_DUMP, state_bits, any, any)?;

        loop {
            // The kernel prepares each part while the previous one is read, so this never waits.
            let length = recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)?;
            let mut messages = &buffer[..length];
            while !messages.is_empty() {
                match next_socket(&mut messages)? {
                    Some(socket) => visit(socket),
                    None => continue 'families,
                }
            }
        }
    }
    Ok(())
}

/// Sends an `inet_diag_req_v2`, and returns the socket that has the answer.
fn ask(flags: u16, state_bits: u32, local: SocketAddr, remote: SocketAddr) -> io::Result<OwnedFd> {
    let address = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if local.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &[family as u8, SockProtocol::Tcp as u8, 0, 0],
        &state_bits.to_ne_bytes(),
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &address(local.ip()),
        &address(remote.ip()),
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
    Ok(netlink)
}

/// Takes the first of these netlink messages. `None` is the end of a list.
fn next_socket(messages: &mut &[u8]) -> io::Result<Option<SocketInfo>> {
    let invalid = || io::Error::from(io::ErrorKind::InvalidData);

    let header: &[u8; HEADER_BYTES] = messages.first_chunk().ok_or_else(invalid)?;
    let length = u32::from_ne_bytes(bytes_at(header, 0)) as usize;
    let kind = u16::from_ne_bytes(bytes_at(header, 4));
    let body = messages.get(HEADER_BYTES..length).ok_or_else(invalid)?;
    *messages = messages
        .get(length.next_multiple_of(4)..)
        .unwrap_or_default();

    if kind == SOCK_DIAG_BY_FAMILY {
        let body = body.first_chunk().ok_or_else(invalid)?;
        return Ok(Some(SocketInfo::parse(body)));
    }
    // Both an error and the end of a list begin with a negated errno.
    match i32::from_ne_bytes(*body.first_chunk().ok_or_else(invalid)?) {
        0 => Ok(None),
        code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
    }
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

/// What the kernel knows of a TCP socket of this process.
#[expect(unsafe_code, reason = "nix has no wrapper for TCP_INFO")]
pub fn tcp_info(socket: &impl std::os::fd::AsRawFd) -> Option<nix::libc::tcp_info> {
    use nix::libc;

    let mut length = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).ok()?;
    // SAFETY: `tcp_info` has only integers, so zeroes are valid. The kernel writes at most `length`
    // bytes, and the reference keeps the socket open.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let result = libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        );
        (result == 0).then_some(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    fn on_port(port: u16, state: TcpState) -> Vec<SocketInfo> {
        let mut found = Vec::new();
        for_each(&[state], |socket| {
            if socket.local.port() == port {
                found.push(socket);
            }
        })
        .unwrap();
        found
    }

    #[test]
    fn a_list_has_only_the_sockets_in_the_wanted_state() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let _accepted = listener.accept().unwrap();

        let listeners = on_port(address.port(), TcpState::Listen);
        let connections = on_port(address.port(), TcpState::Established);

        assert_eq!(listeners.len(), 1);
        assert_eq!(listeners[0].local, address);
        assert_eq!(listeners[0].uid, nix::unistd::geteuid().as_raw());
        assert_eq!(connections.len(), 1);
        assert_eq!(connections[0].remote, client.local_addr().unwrap());
    }

    #[test]
    fn an_ipv4_client_of_an_ipv6_socket_has_its_ipv4_address() {
        let mut body = [0; SOCKET_BYTES];
        body[0] = AddressFamily::Inet6 as u8;
        body[6..8].copy_from_slice(&40000_u16.to_be_bytes());
        body[24..40].copy_from_slice(&Ipv4Addr::new(192, 0, 2, 12).to_ipv6_mapped().octets());

        let remote = SocketInfo::parse(&body).remote;

        assert_eq!(remote.to_string(), "192.0.2.12:40000");
    }

    #[test]
    fn a_message_that_is_cut_short_is_an_error() {
        let mut message = [0; HEADER_BYTES + SOCKET_BYTES];
        message[..4].copy_from_slice(&88_u32.to_ne_bytes());
        message[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());

        assert!(next_socket(&mut &message[..]).unwrap().is_some());
        for length in 0..message.len() {
            assert!(next_socket(&mut &message[..length]).is_err());
        }
    }
}
