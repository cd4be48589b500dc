//! Finds out whether an application listens, without opening a connection to it.

use ikada_model::forwarding;
use ikada_net::socket_info;
use std::{io, net::SocketAddr, time::Duration};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// The kernel of this machine refuses a connection at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How many connections the listener on `address` has yet to accept, if this machine has one.
pub fn accept_queue(address: SocketAddr) -> Option<u32> {
    let listener = socket_info::look_up(address, SocketAddr::new(address.ip(), 0)).ok()?;
    Some(listener.receive_queue)
}

/// Connects to the application, and not through Envoy.
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if !address.ip().is_loopback() {
        // The firewall of a transparent proxy would redirect any other source to Envoy. A machine
        // without that firewall may lack the address.
        let source = forwarding::source_for(address.ip());
        socket.bind(SocketAddr::new(source, 0)).ok();
    }
    let stream = socket.connect(address).await?;

    // A free port in the ephemeral range can be chosen as the source, and connects to itself.
    if stream.local_addr()? == address {
        // In TIME_WAIT, it would keep the application from its port.
        stream.set_zero_linger()?;
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(stream)
}

/// Follows whether one port refuses connections.
pub struct PortListener {
    address: SocketAddr,
    /// NAT or another machine has taken a connection, although no socket listens here. It gets no
    /// second one.
    is_elsewhere: bool,
}

impl PortListener {
    pub fn new(address: SocketAddr) -> PortListener {
        PortListener {
            address,
            is_elsewhere: false,
        }
    }

    pub async fn is_closed(&mut self) -> bool {
        if accept_queue(self.address).is_some() {
            self.is_elsewhere = false;
            return false;
        }
        if self.is_elsewhere {
            return false;
        }

        let outcome = timeout(CONNECT_TIMEOUT, connect(self.address)).await;
        let is_refused =
            matches!(outcome, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused);
        self.is_elsewhere = !is_refused;
        is_refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_closed_until_it_listens_and_then_gets_no_connection() {
        for ip in [[127, 0, 0, 1], [0, 0, 0, 0]] {
            // A bound socket keeps the port from other tests.
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((ip, 0).into()).unwrap();
            let number = socket.local_addr().unwrap().port();
            let address = SocketAddr::from(([127, 0, 0, 1], number));
            let mut port = PortListener::new(address);
            assert!(port.is_closed().await);

            let listener = socket.listen(8).unwrap();
            assert!(!port.is_closed().await);
            assert_eq!(accept_queue(address), Some(0));

            // A process that another test forks holds the socket for a moment.
            drop(listener);
            let closes = async {
                while !port.is_closed().await {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            timeout(Duration::from_secs(30), closes).await.unwrap();
        }
    }
}
