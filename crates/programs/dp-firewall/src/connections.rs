//! Finds the connections that an application has accepted without its proxy.

use crate::rules::Machine;
use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

/// A connection to an enrolled port that was open before the port was redirected.
///
/// The proxy connects from the same address, and would reset it by choosing the same port.
/// Connection tracking prevents that only for connections whose start it has seen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct OpenConnection {
    pub client: SocketAddr,
    pub local_port: u16,
}

/// Returns the open connections to the inbound ports of the machine's interception.
pub fn accepted(machine: &Machine) -> Vec<OpenConnection> {
    let Some(interception) = &machine.interception else {
        return Vec::new();
    };
    let mut connections = Vec::new();

    // A kernel without IPv6 lacks the second file.
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let table = fs::read_to_string(path).unwrap_or_default();
        let established = table.lines().filter_map(established);
        connections
            .extend(established.filter(|it| interception.inbound_ports.contains(&it.local_port)));
    }
    connections
}

/// Reads a line of /proc/net/tcp or /proc/net/tcp6.
fn established(line: &str) -> Option<OpenConnection> {
    const ESTABLISHED: &str = "01";

    let mut columns = line.split_whitespace().skip(1);
    let local = columns.next()?;
    let remote = columns.next()?;
    if columns.next()? != ESTABLISHED {
        return None;
    }
    Some(OpenConnection {
        client: socket_address(remote)?,
        local_port: socket_address(local)?.port(),
    })
}

/// The kernel prints each 32 bits of an address as a number in its own byte order.
fn socket_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => IpAddr::from(Ipv4Addr::from(octets)),
        Err(bytes) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interception::Interception;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn only_connections_to_an_inbound_port_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let _accepted = listener.accept().unwrap();
        let machine = Machine {
            interception: Some(Interception {
                inbound_ports: [server.port()].into(),
                ..Interception::default()
            }),
            ..Machine::default()
        };

        let expected = OpenConnection {
            client: client.local_addr().unwrap(),
            local_port: server.port(),
        };
        assert_eq!(accepted(&machine), [expected]);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn an_ipv4_client_of_an_ipv6_socket_has_its_ipv4_address() {
        assert_eq!(
            socket_address("0000000000000000FFFF00000C0200C0:9C40"),
            "192.0.2.12:40000".parse().ok()
        );
    }
}
