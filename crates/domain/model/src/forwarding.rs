//! The source addresses from which a sidecar passes the traffic of other machines on to a port of
//! its own machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The feature of a sidecar whose firewall redirects only the mesh's own traffic (`scope: mesh`).
/// It connects to its application from the client's address.
pub const MESH_SCOPE_FEATURE: &str = "feature-ikada-mesh-scope";

/// The source of forwarded IPv4 connections. The transparent proxy's rules do not redirect it.
pub const SOURCE_V4: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);
/// The source of forwarded IPv6 connections.
pub const SOURCE_V6: Ipv6Addr = Ipv6Addr::from_bits(6);

/// The loopback addresses at which the workloads of one machine call each other with mTLS. Debian
/// gives the second one to the host's own name.
pub const LOOPBACK_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1)),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// The source of a forwarded connection to this address.
pub fn source_for(destination: IpAddr) -> IpAddr {
    match destination {
        IpAddr::V4(_) => SOURCE_V4.into(),
        IpAddr::V6(_) => SOURCE_V6.into(),
    }
}

/// Whether a connection from this address was made by a program on this machine on its own behalf.
/// Every check that grants something to local callers must use this, because [`SOURCE_V4`] is a
/// loopback address too.
pub fn is_local_peer(peer: IpAddr) -> bool {
    let peer = peer.to_canonical();
    peer.is_loopback() && peer != SOURCE_V4 && peer != SOURCE_V6
}
