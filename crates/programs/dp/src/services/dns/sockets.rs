//! The sockets of the DNS server, and `ikada-dp dns-fallback`.
//!
//! The firewall redirects DNS queries whether a sidecar runs or not. The fallback binds the same
//! port on the wildcard address. The kernel prefers the sidecar's socket on the loopback address,
//! so the fallback gets a query exactly when no sidecar would. `SO_REUSEPORT` allows both binds,
//! and only to one user.

use super::{Server, Upstream};
use crate::host::descriptors;
use anyhow::Context;
use ikada_dp_common::host;
use ikada_dp_firewall::config::RESOLV_CONF;
use nix::{
    libc,
    sys::socket::{
        self, AddressFamily, Backlog, ControlMessage, MsgFlags, SockFlag, SockType,
        SockaddrStorage, setsockopt, sockopt,
    },
};
use std::{
    io::{self, IoSlice},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
    sync::Arc,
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
        // Other machines must not get an open resolver.
        setsockopt(&fd, sockopt::BindToDevice, &"lo".into())?;
    }
    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
    if kind == SockType::Stream {
        socket::listen(&fd, Backlog::MAXCONN)?;
    }
    Ok(fd)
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

/// Forwards queries until it is killed. Mesh names get SERVFAIL, which resolvers do not cache.
pub async fn fallback(port: u16, name_servers: Vec<SocketAddr>) -> anyhow::Result<()> {
    let at = |ip: IpAddr| SocketAddr::new(ip, port);
    let own = vec![
        at(Ipv4Addr::LOCALHOST.into()),
        at(Ipv6Addr::LOCALHOST.into()),
    ];
    let upstream = Upstream::new(name_servers, RESOLV_CONF.into());
    let server = Server::new(
        own,
        tokio::sync::watch::channel(None).1,
        upstream,
        Arc::default(),
        Arc::default(),
        false,
        false,
    );
    let mut served = Vec::new();
    for address in [at(Ipv4Addr::UNSPECIFIED.into())]
        .into_iter()
        .chain(host::has_ipv6().then(|| at(Ipv6Addr::UNSPECIFIED.into())))
    {
        let (udp, tcp) = bind(address, true).with_context(|| {
            format!("cannot serve DNS on {address}: run this as the sidecar's user")
        })?;
        served.push(server.clone().serve(udp, tcp));
    }
    tracing::info!(
        port,
        "forwarding DNS queries whenever no sidecar serves them"
    );
    ikada_dp_common::systemd::notify(sd_notify::NotifyState::Ready);
    futures::future::join_all(served).await;
    Ok(())
}
