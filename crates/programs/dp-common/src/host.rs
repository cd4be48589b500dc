//! Reads this machine's name, addresses, name servers and limits.

use anyhow::Context;
use ikada_model::forwarding::{SOURCE_V4, SOURCE_V6};
use ikada_net::socket_info::{self, SocketInfo, TcpState};
use ikada_pki::tls::SYSTEM_CA_PATHS;
use ipnet::IpNet;
use nix::{
    libc::{RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR, RTMGRP_LINK},
    net::if_::{InterfaceFlags, if_nametoindex},
    sys::socket::{self, AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType},
};
use std::{
    fs,
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};
use tokio::net::UdpSocket;

/// Returns whether any interface has an IPv6 address.
pub fn has_ipv6() -> bool {
    fs::read_to_string("/proc/net/if_inet6").is_ok_and(|text| !text.trim().is_empty())
}

/// The operating system's CA bundle.
pub fn system_ca_path() -> Option<PathBuf> {
    SYSTEM_CA_PATHS
        .iter()
        .map(PathBuf::from)
        .find(|p| p.exists())
}

/// Memory limit of this process's control group in bytes (v2, else v1); `None` without one.
pub fn memory_limit() -> Option<u64> {
    // v1 writes "no limit" as a number near 2^63.
    const NO_LIMIT: u64 = 1 << 62;
    [
        "/sys/fs/cgroup/memory.max",
        "/sys/fs/cgroup/memory/memory.limit_in_bytes",
    ]
    .iter()
    .find_map(|p| fs::read_to_string(p).ok())
    .and_then(|text| text.trim().parse().ok())
    .filter(|limit| *limit < NO_LIMIT)
}

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub fn of(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::V4 } else { Family::V6 }
    }
    fn choose(self, v4: Ipv4Addr, v6: Ipv6Addr) -> IpAddr {
        if self == Family::V4 {
            v4.into()
        } else {
            v6.into()
        }
    }
    /// Any address and any port.
    pub fn anywhere(self) -> SocketAddr {
        SocketAddr::new(self.choose(Ipv4Addr::UNSPECIFIED, Ipv6Addr::UNSPECIFIED), 0)
    }
    pub fn loopback(self) -> IpNet {
        IpNet::new_assert(
            self.choose(Ipv4Addr::new(127, 0, 0, 0), Ipv6Addr::LOCALHOST),
            if self == Family::V4 { 8 } else { 128 },
        )
    }
    /// Connections from this address reach an application of this machine without being redirected.
    pub fn passing_source(self) -> IpAddr {
        self.choose(SOURCE_V4, SOURCE_V6)
    }
}

/// The addresses of all interfaces that are up.
pub fn addresses() -> Vec<IpAddr> {
    addresses_of(|_| true)
}

/// Those that are on no loopback or dummy device, where machines keep an address that they share
/// by anycast or direct server return.
pub fn unshared_addresses() -> Vec<IpAddr> {
    addresses_of(|flags| {
        let is_dummy = flags.contains(InterfaceFlags::IFF_NOARP)
            && !flags.contains(InterfaceFlags::IFF_POINTOPOINT);
        !is_dummy && !flags.contains(InterfaceFlags::IFF_LOOPBACK)
    })
}

fn addresses_of(is_wanted: impl Fn(InterfaceFlags) -> bool) -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter(|i| i.flags.contains(InterfaceFlags::IFF_UP) && is_wanted(i.flags));
    interfaces
        .filter_map(|i| i.address)
        .filter_map(|a| {
            a.as_sockaddr_in()
                .map(|a| a.ip().into())
                .or(a.as_sockaddr_in6().map(|a| a.ip().into()))
        })
        .collect()
}

/// The kernel's notices of what can change [`addresses`].
pub struct AddressChanges(UdpSocket);

impl AddressChanges {
    pub fn open() -> io::Result<AddressChanges> {
        let netlink = socket::socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            SockProtocol::NetlinkRoute,
        )?;
        let groups = RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR;
        socket::bind(
            netlink.as_raw_fd(),
            &NetlinkAddr::new(0, groups.cast_unsigned()),
        )?;

        // Its `recv` works on any socket of datagrams.
        UdpSocket::from_std(netlink.into()).map(AddressChanges)
    }

    /// Waits for a notice, and discards all that have arrived.
    pub async fn next(&self) {
        // An error says that the socket has overflowed, which is a notice too.
        let _ = self.0.recv(&mut [0]).await;
        while self.0.try_recv(&mut [0]).is_ok() {}
    }
}

/// Whether this is an address of the machine.
pub fn has_address(ip: IpAddr) -> bool {
    ip.is_loopback() || addresses().contains(&ip)
}

/// The host's name, in lower case.
pub fn name() -> anyhow::Result<String> {
    Ok(nix::unistd::gethostname()
        .context("the host's name cannot be read")?
        .to_string_lossy()
        .trim_end_matches('.')
        .to_lowercase())
}

fn count_sockets(states: &[TcpState], is_wanted: impl Fn(SocketInfo) -> bool) -> usize {
    let mut count = 0;
    let listed = socket_info::for_each(states, |socket| count += usize::from(is_wanted(socket)));
    if let Err(error) = listed {
        tracing::warn!(%error, "cannot list the TCP sockets");
    }
    count
}

/// Whether something takes TCP connections on a port.
pub fn listens_on(port: u16) -> bool {
    count_sockets(&[TcpState::Listen], |socket| socket.local.port() == port) > 0
}

/// The number of TCP connections to these local ports that their server has not closed.
pub fn accepted_connections(ports: &[u16]) -> usize {
    let states = [
        TcpState::Established,
        TcpState::SynReceived,
        TcpState::Other,
    ];
    count_sockets(&states, |socket| {
        let is_open = socket.state != TcpState::Other || socket.inode != 0;
        is_open && ports.contains(&socket.local.port())
    })
}

/// The servers that a `resolv.conf` names.
pub fn name_servers(path: &Path) -> anyhow::Result<Vec<SocketAddr>> {
    // Comments may be in any encoding.
    let mut bytes = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(1 << 20).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read the name servers in {}", path.display()))?;
    Ok(ikada_text::encoding::decode_lossy(&bytes)
        .split(['\n', '\r'])
        .filter_map(name_server)
        .collect())
}

fn name_server(line: &str) -> Option<SocketAddr> {
    let mut words = line.split(['#', ';']).next()?.split_whitespace();
    let address = words
        .next()
        .filter(|word| *word == "nameserver")
        .and(words.next())?;
    let Some((ip, interface)) = address.split_once('%') else {
        return Some(SocketAddr::new(address.parse().ok()?, 53));
    };
    let scope = interface
        .parse()
        .ok()
        .or_else(|| if_nametoindex(interface).ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, 53, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_until_its_server_has_closed_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(listens_on(address.port()));
        assert_eq!(accepted_connections(&[address.port()]), 0);

        let client = std::net::TcpStream::connect(address).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        assert_eq!(accepted_connections(&[address.port()]), 1);

        server.shutdown(std::net::Shutdown::Both).ok();
        drop(server);
        assert_eq!(accepted_connections(&[address.port()]), 0);
    }

    #[test]
    fn a_listener_is_seen() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(listens_on(listener.local_addr().unwrap().port()) && !listens_on(0));
    }

    #[test]
    fn lines_of_resolv_conf() {
        let lines = [
            "nameserver\t10.0.0.2# ours",
            "#nameserver 10.0.0.3",
            "search 10.0.0.4",
            "nameserver",
            "nameserver x",
            "nameserver fe80::1%2",
        ];
        assert_eq!(
            format!(
                "{:?}",
                lines
                    .into_iter()
                    .filter_map(name_server)
                    .collect::<Vec<_>>()
            ),
            "[10.0.0.2:53, [fe80::1%2]:53]"
        );
    }
}
