//! The sockets of the DNS server. Those of the fallback have the wildcard address.

use crate::host::descriptors;
use nix::{
    libc,
    sys::socket::{
        self, AddressFamily, Backlog, ControlMessage, MsgFlags, SockFlag, SockType,
        SockaddrStorage, setsockopt, sockopt,
    },
};
use socket2::{SockFilter, SockRef};
use std::{
    io::{self, IoSlice},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
};
use tokio::net::{TcpListener, UdpSocket};

fn open(address: SocketAddr, kind: SockType, shares_port: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let fd = socket::socket(
        family,
        kind,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        None,
    )?;
    setsockopt(&fd, sockopt::ReusePort, &shares_port)?;
    setsockopt(&fd, sockopt::ReuseAddr, &(kind == SockType::Stream))?;
    if address.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }
    if address.ip().is_unspecified() {
        keep_local(&fd, address, kind)?;
    }
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
    if kind == SockType::Stream {
        socket::listen(&fd, Backlog::MAXCONN)?;
    }
    Ok(fd)
}

/// Other machines must not get an open resolver. The rules lead a container's query to 127.0.0.1,
/// but it arrives by a bridge. So with IPv4 the destination decides, and not the interface.
///
/// That works only for UDP, because newer kernels let only `CAP_NET_ADMIN` filter a TCP socket.
fn keep_local(fd: &OwnedFd, address: SocketAddr, kind: SockType) -> io::Result<()> {
    const LOAD_WORD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const KEEP_BYTES: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
    const DESTINATION: u32 = (libc::SKF_NET_OFF + 16).cast_unsigned();

    if address.is_ipv6() || kind == SockType::Stream {
        return Ok(setsockopt(fd, sockopt::BindToDevice, &"lo".into())?);
    }
    SockRef::from(fd).attach_filter(&[
        SockFilter::new(LOAD_WORD, 0, 0, DESTINATION),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, Ipv4Addr::LOCALHOST.to_bits()),
        SockFilter::new(KEEP_BYTES, 0, 0, u32::MAX),
        SockFilter::new(KEEP_BYTES, 0, 0, 0),
    ])
}

/// Binds UDP and TCP. After a hot restart these are the previous program's sockets, with the
/// queries that have arrived since.
pub fn bind(address: SocketAddr, shares_port: bool) -> io::Result<(UdpSocket, TcpListener)> {
    let udp = descriptors::inherit_or_open(&format!("dns-udp-{address}"), || {
        open(address, SockType::Datagram, shares_port)
    })?;
    let udp = UdpSocket::from_std(udp.into())?;
    let tcp = descriptors::inherit_or_open(&format!("dns-tcp-{address}"), || {
        open(udp.local_addr()?, SockType::Stream, shares_port)
    })?;
    Ok((udp, TcpListener::from_std(tcp.into())?))
}

/// Sends an answer. Connection tracking expects it from the loopback address, which a wildcard
/// socket would not choose by itself.
pub async fn reply(socket: &UdpSocket, answer: &[u8], client: SocketAddr) -> io::Result<usize> {
    if !socket.local_addr()?.ip().is_unspecified() {
        return socket.send_to(answer, client).await;
    }
    let loopback = libc::in_addr {
        s_addr: Ipv4Addr::LOCALHOST.to_bits().to_be(),
    };
    let v4 = libc::in_pktinfo {
        ipi_ifindex: 0,
        ipi_spec_dst: loopback,
        ipi_addr: libc::in_addr { s_addr: 0 },
    };
    let v6 = libc::in6_pktinfo {
        ipi6_ifindex: 0,
        ipi6_addr: libc::in6_addr {
            s6_addr: Ipv6Addr::LOCALHOST.octets(),
        },
    };
    let source = if client.is_ipv4() {
        ControlMessage::Ipv4PacketInfo(&v4)
    } else {
        ControlMessage::Ipv6PacketInfo(&v6)
    };
    Ok(socket::sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(answer)],
        &[source],
        MsgFlags::empty(),
        Some(&SockaddrStorage::from(client)),
    )?)
}
