//! Reads this machine's name, addresses, name servers and limits.

use anyhow::Context;
use ikada_model::forwarding::{SOURCE_V4, SOURCE_V6};
use ikada_pki::tls::SYSTEM_CA_PATHS;
use ipnet::IpNet;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use std::{
    fs,
    io::Read,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    path::{Path, PathBuf},
};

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
    let interfaces = nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter(|i| i.flags.contains(InterfaceFlags::IFF_UP));
    interfaces
        .filter_map(|i| i.address)
        .filter_map(|a| {
            a.as_sockaddr_in()
                .map(|a| a.ip().into())
                .or(a.as_sockaddr_in6().map(|a| a.ip().into()))
        })
        .collect()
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

/// Whether something takes TCP connections on a port.
pub fn listens_on(port: u16) -> bool {
    let end = format!(":{port:04X}");
    let listens = |line: &str| {
        matches!(
            line.split_whitespace().collect::<Vec<_>>()[..],
            [_, local, _, "0A", ..] if local.ends_with(&end)
        )
    };
    ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .any(|table| fs::read_to_string(table).is_ok_and(|text| text.lines().any(listens)))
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
