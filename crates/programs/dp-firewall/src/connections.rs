//! Finds the connections that an application has accepted without its proxy.

use crate::rules::Machine;
use ikada_net::socket_info::{self, TcpState};
use std::{collections::BTreeSet, net::SocketAddr};

/// A connection to an enrolled port that was open before the port was redirected.
///
/// The proxy connects from the same address, and would reset it by choosing the same port.
/// Connection tracking prevents that only for connections whose start it has seen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct OpenConnection {
    pub client: SocketAddr,
    pub local_port: u16,
}

/// Returns the open connections to the inbound ports of the machine's workloads.
pub fn accepted(machine: &Machine) -> Vec<OpenConnection> {
    let ports: BTreeSet<u16> = machine
        .interceptions
        .values()
        .flat_map(|interception| interception.inbound_ports.iter().copied())
        .collect();
    let mut connections = Vec::new();
    if ports.is_empty() {
        return connections;
    }

    let listed = socket_info::for_each(&[TcpState::Established], |socket| {
        if ports.contains(&socket.local.port()) {
            connections.push(OpenConnection {
                client: socket.remote,
                local_port: socket.local.port(),
            });
        }
    });
    if let Err(error) = listed {
        tracing::warn!(%error, "cannot list the open connections");
    }
    connections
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
        let interception = Interception {
            inbound_ports: [server.port()].into(),
            ..Interception::default()
        };
        let machine = Machine {
            interceptions: [("web".to_owned(), interception)].into(),
            ..Machine::default()
        };

        let expected = OpenConnection {
            client: client.local_addr().unwrap(),
            local_port: server.port(),
        };
        assert_eq!(accepted(&machine), [expected]);
    }
}
