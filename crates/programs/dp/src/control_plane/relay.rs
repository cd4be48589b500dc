//! Forwards Envoy's gRPC streams to one node of the control plane at a time. It does not read the
//! messages.

use super::Nodes;
use crate::token::Token;
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header::AUTHORIZATION};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use ikada_api_types::incarnation::{self, Incarnation};
use ikada_dp_common::{
    grpc::{self, Body, Code},
    logging::ThrottledWarning,
    net::within,
};
use ikada_enroll::check_in::CA_PATH;
use ikada_pki::tls::{Trust, client_config};
use rustls::pki_types::ServerName;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{TcpStream, UnixListener},
    sync::{Mutex, Notify, watch},
    time::Instant,
};
use tokio_rustls::TlsConnector;

/// The time for a lookup, and for the handshakes and the first answer of one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A node is pinged at this interval, and given up when a ping has no answer for as long.
const PING: Duration = Duration::from_secs(10);
/// The new Envoy of a hot restart usually has its stream within this time, so that the previous one
/// needs none.
const HEAD_START: Duration = Duration::from_secs(3);

pub fn body(bytes: Vec<u8>) -> Body {
    Full::from(bytes).map_err(|never| match never {}).boxed()
}

struct Connection {
    sender: http2::SendRequest<Body>,
    authority: String,
    has_carried_xds: bool,
}

#[derive(Default)]
struct Upstream {
    connection: Option<Connection>,
    turn: usize,
}

pub struct Relay {
    pub nodes: Nodes,
    pub token: Option<Token>,
    /// Signals each new connection.
    pub connected: Notify,
    /// Each open xDS stream holds a receiver.
    xds_streams: watch::Sender<()>,
    /// The relay of the next Envoy, and the end of its head start.
    successor: Option<(Arc<Relay>, Instant)>,
    tls: TlsConnector,
    upstream: Mutex<Upstream>,
    warning: ThrottledWarning,
}

fn uri(authority: &str, path: &str) -> anyhow::Result<Uri> {
    Ok(format!("https://{authority}{path}").parse()?)
}

fn is_xds<B>(request: &Request<B>) -> bool {
    request.uri().path().contains("AggregatedDiscoveryService")
}

/// Accepts the streams of the previous Envoy of a hot restart, and never answers them. It would
/// otherwise log each retry for as long as it lingers.
pub async fn park(listener: UnixListener) {
    let never_answer = |request: grpc::Request| async move {
        let _open = request;
        std::future::pending().await
    };
    grpc::Server::default().serve(&listener, never_answer).await;
}

impl Relay {
    pub fn new(nodes: Nodes, token: Option<Token>, ca_pem: &str) -> anyhow::Result<Relay> {
        let mut tls = client_config(Trust::Bundle(ca_pem))
            .context("the control plane's CA cannot be used")?;
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tls = Arc::new(tls).into();
        let connected = Notify::new();
        Ok(Relay {
            nodes,
            token,
            connected,
            xds_streams: watch::channel(()).0,
            successor: None,
            tls,
            upstream: Mutex::default(),
            warning: ThrottledWarning::default(),
        })
    }

    /// Makes this the relay of the previous Envoy of a hot restart. The control plane would
    /// deregister a proxy without a stream, but it keeps only one. So this Envoy may open one only
    /// while its `successor` has none.
    pub fn yielding_to(self, successor: Arc<Relay>) -> Relay {
        Relay {
            successor: Some((successor, Instant::now() + HEAD_START)),
            ..self
        }
    }

    /// Waits until this relay's Envoy may open a stream.
    pub async fn turn(&self) {
        if let Some((successor, from)) = &self.successor {
            tokio::time::sleep_until(*from).await;
            successor.xds_streams.closed().await;
        }
    }

    /// Serves Envoy until dropped.
    pub async fn serve(self: Arc<Self>, listener: &UnixListener) {
        grpc::Server::default()
            .serve(listener, move |request| self.clone().forward(request))
            .await;
    }

    /// Opens a stream for Envoy, or in its place.
    pub async fn open(&self, request: Request<Body>) -> anyhow::Result<Response<Body>> {
        let open = is_xds(&request).then(|| self.xds_streams.subscribe());
        let while_open = move |frame: hyper::body::Frame<Bytes>| {
            let _open = &open;
            frame
        };
        Ok(self
            .send(request)
            .await?
            .map(|body| body.map_frame(while_open).boxed()))
    }

    pub async fn forward(self: Arc<Self>, request: grpc::Request) -> grpc::Response {
        self.turn().await;
        match self.open(request.map(BodyExt::boxed)).await {
            Ok(response) => response,
            Err(e) => {
                self.warning.log(format_args!(
                    "cannot reach the control plane, so the proxy keeps its configuration: {e:#}"
                ));
                grpc::trailers_only(Code::Unavailable, "see the log of ikada-dp")
            }
        }
    }

    /// Sends a request with the current token. Envoy opens a second xDS stream only after the first
    /// has failed, so that one goes to the next node.
    pub async fn send(&self, mut request: Request<Body>) -> anyhow::Result<Response<Incoming>> {
        // A node would reject the proxy, although only its cloud may be down.
        ensure!(
            !self.token.as_ref().is_some_and(Token::is_missing),
            "the proxy has not logged in yet"
        );
        let is_xds = is_xds(&request);
        let mut sender = {
            let mut upstream = self.upstream.lock().await;
            let usable = upstream
                .connection
                .take()
                .filter(|open| !(open.sender.is_closed() || is_xds && open.has_carried_xds));
            let mut connection = match usable {
                Some(connection) => connection,
                None => self.connect_to_any(&mut upstream.turn).await?,
            };
            connection.has_carried_xds |= is_xds;
            *request.uri_mut() = uri(&connection.authority, request.uri().path())?;
            upstream.connection.insert(connection).sender.clone()
        };
        if let Some(token) = &self.token {
            let mut value = HeaderValue::from_str(&token.current())
                .context("the token has characters that a header cannot have")?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        Ok(sender.send_request(request).await?)
    }

    async fn connect_to_any(&self, turn: &mut usize) -> anyhow::Result<Connection> {
        *turn = turn.wrapping_add(1);
        let mut reasons = Vec::new();
        for url in self.nodes.in_order(*turn) {
            match self.connect_to(&url, *turn).await {
                Ok(connection) => {
                    tracing::info!(node = url, "connected to the control plane");
                    self.connected.notify_one();
                    return Ok(connection);
                }
                Err(e) => reasons.push(format!("{url}: {e:#}")),
            }
        }
        Err(anyhow!(reasons.join("; ")))
    }

    async fn connect_to(&self, url: &str, turn: usize) -> anyhow::Result<Connection> {
        let url = reqwest::Url::parse(url)?;
        let (host, port) = url
            .host_str()
            .zip(url.port_or_known_default())
            .context("the address has no host")?;
        let authority = format!("{host}:{port}");
        let host = host.trim_matches(['[', ']']);
        let addresses = within(CONNECT_TIMEOUT, async {
            Ok(tokio::net::lookup_host((host, port))
                .await?
                .collect::<Vec<_>>())
        })
        .await?;
        let mut last_error = anyhow!("the name has no address");
        for address in ikada_net::http_client::rotated(addresses, turn) {
            match within(CONNECT_TIMEOUT, self.handshake(address, host, &authority)).await {
                Ok(sender) => {
                    return Ok(Connection {
                        sender,
                        authority,
                        has_carried_xds: false,
                    });
                }
                Err(e) => last_error = e,
            }
        }
        Err(last_error)
    }

    async fn handshake(
        &self,
        address: SocketAddr,
        host: &str,
        authority: &str,
    ) -> anyhow::Result<http2::SendRequest<Body>> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let tls = self
            .tls
            .connect(ServerName::try_from(host.to_owned())?, tcp)
            .await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(PING)
            .keep_alive_timeout(PING);
        let (mut sender, connection) = builder.handshake::<_, Body>(TokioIo::new(tls)).await?;
        // It ends when the sender and all streams are gone.
        tokio::spawn(connection);
        // A node that has not caught up answers every request with 503. Kuma and earlier versions
        // answer this one with 404.
        let probe = Request::get(uri(authority, CA_PATH)?).body(body(Vec::new()))?;
        let answer = sender.send_request(probe).await?;
        ensure!(
            answer.status() != StatusCode::SERVICE_UNAVAILABLE,
            "the node is not ready"
        );
        if let Some(offered) = answer
            .headers()
            .get(incarnation::HEADER)
            .and_then(|value| Incarnation::from_header(value.as_bytes()))
        {
            self.nodes.incarnations.admit(offered)?;
        }
        Ok(sender)
    }
}
