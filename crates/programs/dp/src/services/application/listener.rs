//! Finds out whether an application listens, without opening a connection to it.

use ikada_model::forwarding;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// The kernel of this machine refuses a connection at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the kernel which socket would get a connection to `address`, as sock_diag(7) describes. It
/// looks up one socket, whereas `/proc/net/tcp` would list every connection of the machine.
fn look_up(address: SocketAddr) -> nix::Result<Option<u32>> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const REQUEST_BYTES: u32 = 72;
    // The offset of `idiag_rqueue` in the answer.
    const QUEUE_OFFSET: usize = 72;
    let (family, ip) = match address.ip() {
        IpAddr::V4(ip) => (AddressFamily::Inet, [&ip.octets()[..], &[0; 12]].concat()),
        IpAddr::V6(ip) => (AddressFamily::Inet6, ip.octets().to_vec()),
    };
    let any_state = [0xff; 4];
    // No connection has the remote port 0, so only a listener can match.
    let remote_port = [0; 2];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        &[family as u8, SockProtocol::Tcp as u8, 0, 0],
        &any_state,
        &address.port().to_be_bytes(),
        &remote_port,
        &ip,
        &ip,
        &any_interface,
        &no_cookie,
    ]
    .concat();
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    )?;
    send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut answer = [0; 1024];
    recv(netlink.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    let queue = u32::from_ne_bytes(std::array::from_fn(|i| answer[QUEUE_OFFSET + i]));
    Ok((answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then_some(queue))
}

/// How many connections the listener on `address` has yet to accept, if this machine has one.
pub fn accept_queue(address: SocketAddr) -> Option<u32> {
    look_up(address).ok().flatten()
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
