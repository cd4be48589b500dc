//! Networks from which something may be used.

use super::load::Values;
use anyhow::{Context, Result};
use std::net::IpAddr;

/// Addresses with a common beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    bits: u8,
}

impl Network {
    /// `10.0.0.0/8`, `fd00::/8`, or one address.
    pub fn parse(text: &str) -> Option<Network> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits.parse().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let all = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.unwrap_or(all);
        (bits <= all).then_some(Network { address, bits })
    }
    /// Whether an address is in it.
    pub fn contains(&self, ip: IpAddr) -> bool {
        match (self.address, ip.to_canonical()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                (a.to_bits() ^ b.to_bits())
                    .checked_shr(32 - u32::from(self.bits))
                    .unwrap_or(0)
                    == 0
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                (a.to_bits() ^ b.to_bits())
                    .checked_shr(128 - u32::from(self.bits))
                    .unwrap_or(0)
                    == 0
            }
            _ => false,
        }
    }
}

/// `/debug/pprof` on the diagnostics port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DebugEndpoints {
    /// Memory is sampled from the start.
    pub heap: bool,
    /// From where they may be used, besides this machine.
    pub peers: Vec<Network>,
}

impl DebugEndpoints {
    /// `None`: off.
    pub(super) fn read(v: &Values) -> Result<Option<DebugEndpoints>> {
        let peers = v.list("diagnostics.debugPeers").unwrap_or_default();
        let network = |text: &String| {
            Network::parse(text).with_context(|| {
                format!(
                    "diagnostics.debugPeers: {text:?} is neither an address nor a network such as \
                     \"10.0.0.0/8\""
                )
            })
        };
        let peers = peers.iter().map(network).collect::<Result<_>>()?;
        Ok(v.flag("diagnostics.debugEndpoints")
            .then(|| DebugEndpoints {
                heap: v.flag("diagnostics.heapProfiling"),
                peers,
            }))
    }
    /// Whether who asks from there is answered.
    pub fn allows(&self, ip: IpAddr) -> bool {
        ikada_model::forwarding::is_local_peer(ip) || self.peers.iter().any(|n| n.contains(ip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_that_a_sidecar_forwards_is_not_local() {
        let allows = |ip: &str| {
            DebugEndpoints {
                heap: false,
                peers: Vec::new(),
            }
            .allows(ip.parse().unwrap())
        };
        assert!(
            allows("127.0.0.1")
                && allows("::1")
                && !allows("127.0.0.6")
                && !allows("::ffff:127.0.0.6")
                && !allows("::6")
        );
    }

    #[test]
    fn networks_contain_addresses() {
        let contains = |network: &str, ip: &str| {
            Network::parse(network)
                .unwrap()
                .contains(ip.parse().unwrap())
        };
        assert!(
            contains("10.0.0.0/8", "10.255.1.2")
                && !contains("10.0.0.0/8", "11.0.0.1")
                && contains("10.0.0.0/8", "::ffff:10.1.1.1")
        );
        assert!(
            contains("0.0.0.0/0", "1.2.3.4")
                && !contains("0.0.0.0/0", "::1")
                && contains("::/0", "::1")
        );
        assert!(contains("192.168.1.7", "192.168.1.7") && !contains("192.168.1.7", "192.168.1.6"));
        assert!(contains("fd00::/8", "fd12::1") && !contains("fd00::/8", "fe80::1"));
        for bad in [
            "",
            "10.0.0.0/33",
            "10.0.0/8",
            "::/129",
            "10.0.0.0/-1",
            "10.0.0.0/8/8",
            "host/8",
        ] {
            assert_eq!(Network::parse(bad), None, "{bad}");
        }
    }
}
