//! Opens the socket of a zone to one address of its global, directly or through an HTTP proxy.
//!
//! The direct path always comes first, because `HTTPS_PROXY` may be set only for other services,
//! such as Vault. The proxy is tried too when that path has failed or is slow. The first TLS
//! handshake that succeeds decides, so a firewall that accepts every connection does not.

use super::{
    activity::{Activity, Metered},
    diagnosis,
};
use crate::machine::LinkError;
use http::Uri;
use ikada_config_types::kds::GlobalAddress;
use ikada_net::{
    lookup,
    outgoing::Route,
    proxy::{Proxy, ProxyError},
};
use ikada_pki::tls::{Trust, client_config};
use ikada_zone_state::zones::GlobalAccess;
use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};
use tokio::{
    net::TcpStream,
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};
use tokio_util::either::Either;

/// How long a zone with a token tries the direct path alone.
const HEAD_START: Duration = Duration::from_secs(1);

/// An open socket to the global, after the TLS handshake if the address has one.
pub(super) struct GlobalSocket {
    pub stream: Either<TlsStream<Metered<TcpStream>>, Metered<TcpStream>>,
    /// The socket to which the address has led. Through a proxy it is unknown.
    pub peer: Option<SocketAddr>,
    pub activity: Activity,
}

/// The CAs by which the zone verifies its global.
pub(super) fn trusted_bundle(access: &GlobalAccess) -> String {
    if !access.ca_pem.is_empty() || access.skip_verify {
        return access.ca_pem.clone();
    }

    ikada_net::http_client::system_cas().unwrap_or_default()
}

/// Tries the addresses of a name in a random order, because an unfit node still accepts TCP.
/// `explain` gives the reason for a connection that fails.
async fn connect_to_any(
    host: &str,
    port: u16,
    limit: Duration,
    explain: fn(&io::Error) -> LinkError,
) -> Result<TcpStream, LinkError> {
    let deadline = Instant::now() + limit;
    let host = host.trim_matches(['[', ']']);
    let mut addresses = timeout_at(deadline, lookup::resolve(host, port))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|error| LinkError(format!("cannot resolve {host}: {error}")))?;

    // The resolver's choice of a family stays, because the global may know the zone by its address.
    let prefers_ipv4 = addresses.first().is_some_and(|first| first.is_ipv4());
    addresses.sort_by_cached_key(|at| (at.is_ipv4() != prefers_ipv4, uuid::Uuid::new_v4()));

    let tcp = timeout_at(deadline, ikada_net::tcp::connect_to_first(addresses))
        .await
        .map_err(|_| diagnosis::NO_TCP_ANSWER)?
        .map_err(|error| explain(&error))?;
    tcp.set_nodelay(true).ok();
    Ok(tcp)
}

/// Dials one address of the global.
pub(super) struct GlobalDialer<'a> {
    pub address: &'a GlobalAddress,
    pub access: &'a GlobalAccess,
    /// How long each step may be silent.
    pub limit: Duration,
}

impl GlobalDialer<'_> {
    /// Opens a socket, with the proxy that the variables of this process name for the address.
    pub async fn open(&self) -> Result<GlobalSocket, LinkError> {
        let selected = match self.https_url().parse() {
            Ok(url) => Route::Outside.proxies().select(&url),
            Err(_) => Ok(None),
        };

        match selected.transpose() {
            Some(proxy) => self.open_either(proxy).await,
            None => self.open_directly().await,
        }
    }

    fn https_url(&self) -> String {
        format!("https://{}:{}", self.address.host, self.address.port)
    }

    async fn open_either(
        &self,
        proxy: Result<Proxy, ProxyError>,
    ) -> Result<GlobalSocket, LinkError> {
        let direct_has_failed = Notify::new();
        let mut direct = pin!(async {
            let opened = self.open_directly().await;
            direct_has_failed.notify_one();
            opened.map_err(|why| format!("directly: {why}"))
        });
        let mut proxied = pin!(async {
            if self.access.token.is_empty() {
                // The global may admit this zone by its address, which the proxy would hide.
                direct_has_failed.notified().await;
            } else {
                timeout(HEAD_START, direct_has_failed.notified()).await.ok();
            }
            let proxy = proxy.map_err(|error| error.to_string())?;
            let opened = self.open_through(&proxy).await;
            opened.map_err(|why| format!("through the proxy {proxy}: {why}"))
        });

        let both = |proxied: String, direct: String| LinkError(format!("{proxied}; {direct}"));
        tokio::select! {
            biased;
            opened = &mut direct => match opened {
                Ok(socket) => Ok(socket),
                Err(why) => proxied.await.map_err(|other| both(other, why)),
            },
            opened = &mut proxied => match opened {
                Ok(socket) => Ok(socket),
                Err(why) => direct.await.map_err(|other| both(why, other)),
            },
        }
    }

    pub async fn open_directly(&self) -> Result<GlobalSocket, LinkError> {
        let GlobalAddress { host, port, .. } = self.address;
        let tcp = connect_to_any(host, *port, self.limit, diagnosis::of_tcp).await?;
        let peer = tcp.peer_addr().map_err(|error| diagnosis::of_tcp(&error))?;

        self.secure(tcp, Some(peer)).await
    }

    async fn open_through(&self, proxy: &Proxy) -> Result<GlobalSocket, LinkError> {
        if !self.address.is_secure || self.access.skip_verify {
            return Err(diagnosis::PROXY_NEEDS_TLS.into());
        }
        let unusable = |error: ProxyError| LinkError(error.to_string());
        let destination: Uri = self
            .https_url()
            .parse()
            .map_err(|_| "the address is no URL")?;

        let (host, port) = proxy.host_and_port();
        let tcp = connect_to_any(host, port, self.limit, diagnosis::of_tcp_to_proxy).await?;

        let tunnel = proxy.connect(tcp, destination).map_err(unusable)?;
        let tcp = timeout(self.limit, tunnel)
            .await
            .map_err(|_| diagnosis::NO_PROXY_ANSWER)?
            .map_err(|error| LinkError(error.to_string()))?;

        let socket = self.secure(tcp, None).await?;
        tracing::debug!(%proxy, "opened a tunnel to the global");
        Ok(socket)
    }

    async fn secure(
        &self,
        tcp: TcpStream,
        peer: Option<SocketAddr>,
    ) -> Result<GlobalSocket, LinkError> {
        let activity = Activity::default();
        let tcp = activity.meter(tcp);

        let stream = if self.address.is_secure {
            let tls = activity.unless_silent(self.limit, self.handshake(tcp));
            Either::Left(tls.await.ok_or(diagnosis::NO_TLS_ANSWER)??)
        } else {
            Either::Right(tcp)
        };
        Ok(GlobalSocket {
            stream,
            peer,
            activity,
        })
    }

    async fn handshake(
        &self,
        tcp: Metered<TcpStream>,
    ) -> Result<TlsStream<Metered<TcpStream>>, LinkError> {
        let bundle = trusted_bundle(self.access);
        let unusable = |e| {
            LinkError(format!(
                "the zone has no usable CA for the global's certificate: see \
                 multizone.zone.kds.rootCaFile ({e})"
            ))
        };
        let mut config = client_config(if self.access.skip_verify {
            Trust::Anything
        } else {
            Trust::Bundle(&bundle)
        })
        .map_err(unusable)?;
        config.alpn_protocols = vec![b"h2".to_vec()];

        let host = self.address.host.trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|e| LinkError(format!("{host:?} is not a host name: {e}")))?;
        TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await
            .map_err(|e| diagnosis::of_tls(&e, host, !self.access.ca_pem.is_empty()))
    }
}

#[cfg(test)]
mod tests;
