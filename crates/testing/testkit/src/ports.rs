//! Ports that no other test gets, whether it runs in this process or in another.

use anyhow::{Result, bail};
use std::{
    net::{Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket},
    sync::atomic::{AtomicU32, Ordering},
};

/// The range lies below the kernel's ephemeral ports, so that no outgoing connection takes a port
/// before the test binds it. `tests/system/harness/ports.py` uses the same range and claims.
/// It starts above the fixed ports of the load generator's topology and of Kuma's recordings, which
/// proxies bind beside a control plane.
const FIRST: u32 = 24_000;
const COUNT: u32 = 8_000;

/// Claims a port until this process exits, by binding an abstract socket with its number in the
/// name.
#[cfg(target_os = "linux")]
fn claim(port: u16) -> bool {
    use std::os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    };
    SocketAddr::from_abstract_name(format!("ikada-test-port-{port}"))
        .and_then(|name| UnixDatagram::bind_addr(&name))
        .map(std::mem::forget)
        .is_ok()
}

/// Other systems have no abstract sockets, so a port is unique only within the process there.
#[cfg(not(target_os = "linux"))]
fn claim(_: u16) -> bool {
    true
}

fn is_free(port: u16) -> bool {
    let has_ipv6 = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    (!has_ipv6 || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).is_ok())
        && TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok()
        && UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok()
}

/// Returns a port that is free on all addresses, and that no other call in any process returns
/// while this process runs.
pub fn free_port() -> Result<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let start = std::process::id().wrapping_mul(7919);
    for _ in 0..COUNT {
        let port = u16::try_from(
            FIRST + start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT,
        )?;
        if claim(port) && is_free(port) {
            return Ok(port);
        }
    }
    bail!("no port between {FIRST} and {} is free", FIRST + COUNT)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_port_stays_claimed_although_nothing_listens_on_it() {
        let port = free_port().unwrap();
        assert!(!claim(port));
        assert_ne!(free_port().unwrap(), port);
    }
}
