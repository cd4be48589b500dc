//! Connections: TCP from many source addresses, TLS, HTTP/2.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use ikada_net::reconnect::Reconnect;
use ikada_pki::tls::{Trust, client_config};
use rustls::pki_types::ServerName;
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    io::BufReader,
    net::{TcpSocket, TcpStream},
    task::JoinHandle,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Source addresses that connections to this machine come from: each has ports of its own.
const SOURCES: usize = 32;
/// rustls reads 4 KiB at a time, which would take hundreds of system calls for one catalogue.
const READ_BUFFER: usize = 32 << 10;
/// As Envoy has them: room is only taken by what is there.
const STREAM_WINDOW: u32 = 16 << 20;
const CONNECTION_WINDOW: u32 = 24 << 20;

/// The sending side of a connection.
pub struct Channel {
    /// Opens streams.
    pub send: h2::client::SendRequest<Bytes>,
    /// The node at its other end.
    pub node: SocketAddr,
}

/// An open connection: the way to make requests, and what drives it.
pub type Http2 = (
    Channel,
    h2::client::Connection<TlsStream<BufReader<TcpStream>>, Bytes>,
);

/// A connection for several streams, which a task of its own drives. It closes when it is dropped.
pub struct Shared {
    /// Opens streams.
    pub channel: Channel,
    driver: JoinHandle<()>,
}

impl Shared {
    /// The connection is open until `driver` ends.
    pub(crate) fn new(channel: Channel, driver: impl Future<Output = ()> + Send + 'static) -> Self {
        let driver = tokio::spawn(driver);
        Shared { channel, driver }
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.driver.is_finished()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// What the owner of a connection keeps from one to the next.
#[derive(Default)]
pub struct DialHistory {
    /// The attempts of an Envoy that dials by itself.
    attempts: usize,
    /// The backoff of `ikada-dp`.
    pub reconnect: Reconnect,
}

impl DialHistory {
    /// Counts an attempt of Envoy, and returns its number.
    pub(crate) fn next_attempt(&mut self) -> usize {
        self.attempts += 1;
        self.attempts - 1
    }
}

/// The proxies that share a connection.
#[derive(Default)]
pub struct Group {
    /// Their common dials.
    pub history: DialHistory,
    open: Weak<Shared>,
}

impl Group {
    /// Their connection, while it is open.
    pub fn connection(&self) -> Option<Arc<Shared>> {
        self.open.upgrade().filter(|open| open.is_open())
    }

    /// Makes this their connection.
    pub fn share(&mut self, (channel, connection): Http2) -> Arc<Shared> {
        // Its streams learn of an error by themselves.
        let open = Arc::new(Shared::new(channel, async move {
            connection.await.ok();
        }));
        self.open = Arc::downgrade(&open);
        open
    }
}

/// How to reach a DP server.
pub struct Transport {
    addresses: Vec<SocketAddr>,
    authority: String,
    server: ServerName<'static>,
    tls: TlsConnector,
}

impl Transport {
    /// To `host:port`, or to several nodes that are separated by commas. Their certificates are
    /// checked for the first host with a PEM bundle, or not at all.
    ///
    /// # Errors
    /// The address cannot be resolved, the bundle cannot be used.
    pub async fn new(nodes: &str, ca: Option<&str>) -> Result<Transport> {
        let mut addresses: Vec<SocketAddr> = Vec::new();
        for node in nodes.split(',').map(str::trim) {
            addresses.extend(
                tokio::net::lookup_host(node)
                    .await
                    .with_context(|| format!("cannot resolve {node}"))?,
            );
        }
        if addresses.is_empty() {
            bail!("{nodes} has no address");
        }
        let address = nodes.split(',').next().unwrap_or(nodes);
        let host = address
            .rsplit_once(':')
            .map_or(address, |(h, _)| h)
            .trim_matches(['[', ']']);
        let server = ServerName::try_from(host.to_owned())
            .with_context(|| format!("{host} is not a host name"))?;
        let mut config = client_config(ca.map_or(Trust::Anything, Trust::Bundle))
            .context("the CA certificate cannot be used")?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A restarted server knows no session; and what is measured is whole handshakes.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Transport {
            addresses,
            authority: address.to_owned(),
            server,
            tls: TlsConnector::from(Arc::new(config)),
        })
    }

    /// For `:authority`.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// A connection of its own for proxy `n`. Each `attempt` goes to another address, and the
    /// proxies of one node go to all the others, as with `ikada-dp`.
    ///
    /// # Errors
    /// Nobody answers, or not with TLS and HTTP/2 within `limit`.
    pub async fn connect(&self, n: usize, attempt: usize, limit: Duration) -> Result<Http2> {
        tokio::time::timeout(limit, self.open(n, self.address(n, attempt)))
            .await
            .context("no connection in time")?
    }

    /// All addresses, in the order in which proxy `n` dials them from this attempt on.
    pub(crate) fn in_order(&self, n: usize, attempt: usize) -> Vec<SocketAddr> {
        (0..self.addresses.len())
            .map(|next| self.address(n, attempt + next))
            .collect()
    }

    fn address(&self, n: usize, attempt: usize) -> SocketAddr {
        let nodes = self.addresses.len();
        let away = (attempt % nodes)
            .checked_sub(1)
            .map_or(0, |turn| 1 + (n / nodes + turn) % (nodes - 1));
        self.addresses[(n + away) % nodes]
    }

    pub(crate) async fn open(&self, n: usize, address: SocketAddr) -> Result<Http2> {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        if address.ip() == IpAddr::V4(Ipv4Addr::LOCALHOST) {
            // The kernel chooses the port when it knows the destination, so that ports of closed
            // connections are not in the way.
            nix::sys::socket::setsockopt(
                &socket,
                nix::sys::socket::sockopt::IpBindAddressNoPort,
                &true,
            )
            .ok();
            let last = u8::try_from(1 + n % SOURCES)?;
            socket.bind(SocketAddr::from(([127, 0, 10, last], 0)))?;
        }
        socket.set_nodelay(true)?;
        let tcp = BufReader::with_capacity(READ_BUFFER, socket.connect(address).await?);
        let stream = self
            .tls
            .connect(self.server.clone(), tcp)
            .await
            .context("TLS handshake")?;
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .enable_push(false);
        let (send, connection) = builder.handshake(stream).await?;
        let channel = Channel {
            send,
            node: address,
        };
        Ok((channel, connection))
    }
}
