//! Opens one connection to an open ingress, and names the cause if that fails.

use crate::{
    message::Message,
    report::LinkStatus,
    transport::{Socket, Transport},
    tunnel::Tunnel,
};
use ikada_model::tunnel::{LinkState, OpenIngress};
use ikada_net::{
    lookup,
    proxy::{Proxies, Proxy},
    tcp,
};
use rustls::pki_types::ServerName;
use std::{fmt::Display, io, time::Duration};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};
use tokio_rustls::TlsConnector;

/// The time for all steps, up to the answer to the first message.
const DIAL_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Route {
    pub own_zone: String,
    /// An IPv6 address has no brackets.
    host: String,
    port: u16,
}

impl Route {
    pub fn new(own_zone: &str, ingress: &OpenIngress) -> Route {
        Route {
            own_zone: own_zone.to_owned(),
            host: ingress.host.trim_matches(['[', ']']).to_owned(),
            port: ingress.port,
        }
    }

    fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

pub(super) struct Dialled {
    pub tunnel: Tunnel,
    /// The answer to the first message.
    pub answer: Message,
    pub proxy: Option<String>,
}

pub(super) async fn dial(
    route: &Route,
    proxies: &Proxies,
    connector: &TlsConnector,
    greeting: &Message,
) -> Result<Dialled, LinkStatus> {
    let deadline = Instant::now() + DIAL_TIMEOUT;
    let authority = route.authority();
    let url = format!("https://{authority}");
    let (Ok(name), Ok(parsed)) = (ServerName::try_from(route.host.clone()), url.parse()) else {
        let detail = format!("{authority} is not a valid address");
        return Err(LinkStatus::new(LinkState::Unresolved, detail));
    };

    let proxy = proxies
        .select(&parsed)
        .map_err(|error| LinkStatus::new(LinkState::ProxyFailed, error.to_string()))?;
    let stream = match &proxy {
        Some(proxy) => connect_through(proxy, &url, deadline).await?,
        None => connect(&route.host, route.port, deadline).await?,
    };

    let greet = async {
        stream.set_nodelay(true)?;
        let tls = connector
            .connect(name, Transport::new(Socket::Tcp(stream)))
            .await?;
        let mut tunnel = Tunnel::new(tls);
        tunnel.mark_authenticated();
        tunnel.send(greeting)?;
        Ok(Dialled {
            answer: tunnel.receive().await?,
            tunnel,
            proxy: proxy.as_ref().map(Proxy::to_string),
        })
    };
    until(deadline, greet).await.map_err(|error| {
        let peer = match &proxy {
            Some(proxy) => format!("{authority}, through the proxy {proxy},"),
            None => authority,
        };
        explain_handshake(&error, &peer)
    })
}

async fn until<T>(deadline: Instant, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(deadline, step).await?
}

async fn connect(host: &str, port: u16, deadline: Instant) -> Result<TcpStream, LinkStatus> {
    let addresses = until(deadline, lookup::resolve(host, port))
        .await
        .map_err(|error| {
            LinkStatus::new(
                LinkState::Unresolved,
                format!("cannot resolve {host}: {error}"),
            )
        })?;
    until(deadline, tcp::connect_to_first(addresses))
        .await
        .map_err(|error| {
            let state = match error.kind() {
                io::ErrorKind::ConnectionRefused => LinkState::Refused,
                _ => LinkState::Silent,
            };
            LinkStatus::new(
                state,
                format!("cannot connect to port {port} of {host}: {error}"),
            )
        })
}

async fn connect_through(
    proxy: &Proxy,
    url: &str,
    deadline: Instant,
) -> Result<TcpStream, LinkStatus> {
    let failed = |reason: &dyn Display| {
        LinkStatus::new(
            LinkState::ProxyFailed,
            format!("the proxy {proxy}: {reason}"),
        )
    };
    let destination = url.parse().map_err(|error| failed(&error))?;

    let (host, port) = proxy.host_and_port();
    let stream = connect(host, port, deadline)
        .await
        .map_err(|it| failed(&it.detail))?;
    let request = proxy
        .connect(stream, destination)
        .map_err(|error| failed(&error))?;
    timeout_at(deadline, request)
        .await
        .map_err(|_| failed(&"it does not answer CONNECT"))?
        .map_err(|error| failed(&error))
}

fn explain_handshake(error: &io::Error, peer: &str) -> LinkStatus {
    match error.kind() {
        io::ErrorKind::TimedOut => LinkStatus::new(
            LinkState::Silent,
            format!("{peer} does not answer the handshake"),
        ),
        io::ErrorKind::InvalidData => {
            let detail = format!("{peer} has not proven the key of the ingress: {error}");
            LinkStatus::new(LinkState::WrongPeer, detail)
        }
        // Envoy does that until it has a plan, and so does a load balancer without an ingress.
        _ => LinkStatus::new(LinkState::Refused, format!("{peer} closes the connection")),
    }
}
