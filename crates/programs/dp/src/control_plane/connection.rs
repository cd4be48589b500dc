//! One HTTP/2 connection to a node, which carries all streams of a proxy.

use super::{forwarder::body, incarnations::Incarnations, nodes::NodeAddress, token::Token};
use anyhow::{Context, bail, ensure};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header::AUTHORIZATION};
use http_body_util::{BodyExt, Limited};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use ikada_api_types::incarnation::{self, Incarnation};
use ikada_dp_common::{grpc::Body, net::within};
use ikada_enroll::check_in::{
    CA_PATH, KEYS_HEADER, NodeState, RETURN_HEADER, STATE_HEADER, return_after,
};
use ikada_net::reconnect::PING;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use std::{
    net::{IpAddr, Shutdown, SocketAddr},
    os::fd::AsFd,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::{
    net::TcpSocket,
    sync::{Notify, watch},
};
use tokio_rustls::TlsConnector;

/// The most bytes of a node's reason for not serving this proxy.
const MAX_REASON: usize = 4096;

/// The values of [`KEYS_HEADER`] on one connection.
#[derive(Default)]
pub struct KeyNotices {
    pub latest: Option<HeaderValue>,
    /// The node has recorded what the proxy holds since this one.
    pub answered: Option<HeaderValue>,
}

pub struct NodeConnection {
    pub address: NodeAddress,
    /// The id of the node's cluster. It is empty for Kuma.
    pub cluster: String,
    /// What the node said when the connection was opened. Kuma says nothing.
    pub first_state: Option<NodeState>,
    /// The node had no room then, and asked the proxy to return after this long.
    pub return_after: Option<Duration>,
    /// The latest xDS stream has brought configuration.
    pub has_served: AtomicBool,
    /// Signals configuration that may have a denial.
    pub policies_received: Notify,
    /// The node was told that the proxy stops.
    pub knows_of_stop: AtomicBool,
    pub keys: Mutex<KeyNotices>,
    sender: http2::SendRequest<Body>,
    /// hyper keeps a connection open while it has streams, so it is closed through this duplicate.
    socket: std::net::TcpStream,
    /// The task of the connection holds the only receiver.
    task: watch::Sender<()>,
}

fn state_in(headers: &HeaderMap) -> Option<NodeState> {
    NodeState::from_header(headers.get(STATE_HEADER)?.as_bytes())
}

impl NodeConnection {
    /// Connects from `source`, or from the address that the kernel chooses.
    pub async fn dial(
        address: NodeAddress,
        source: Option<IpAddr>,
        tls: &TlsConnector,
    ) -> anyhow::Result<NodeConnection> {
        let tcp = if address.socket.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        if let Some(source) = source {
            tcp.bind(SocketAddr::new(source, 0))?;
        }
        // The kernel of a slow node answers at once.
        let tcp = within(PING, async { Ok(tcp.connect(address.socket).await?) }).await?;
        tcp.set_nodelay(true)?;
        let socket = tcp.as_fd().try_clone_to_owned()?.into();
        let name = ServerName::try_from(address.server_name().to_owned())?;
        let stream = tls.connect(name, tcp).await?;

        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(PING)
            .keep_alive_timeout(PING);
        let (sender, driver) = builder.handshake::<_, Body>(TokioIo::new(stream)).await?;
        let (task, running) = watch::channel(());
        tokio::spawn(async move {
            let _running = running;
            driver.await
        });
        Ok(NodeConnection {
            address,
            cluster: String::new(),
            first_state: None,
            return_after: None,
            has_served: AtomicBool::new(false),
            policies_received: Notify::new(),
            knows_of_stop: AtomicBool::new(false),
            keys: Mutex::default(),
            sender,
            socket,
            task,
        })
    }

    /// Connects, and fails unless the node is ready and belongs to the proxy's cluster.
    pub async fn open(
        address: NodeAddress,
        tls: &TlsConnector,
        incarnations: &Incarnations,
        token: Option<&Token>,
    ) -> anyhow::Result<Arc<NodeConnection>> {
        let mut connection = NodeConnection::dial(address, None, tls).await?;

        // A node that has not caught up answers every request with 503. Kuma answers this with 404.
        let mut probe = Request::get(CA_PATH)
            .header(RETURN_HEADER, "1")
            .body(body(Vec::new()))?;
        let token = token.map(Token::current);
        let own_cluster = incarnations.request_headers(token.as_deref());
        probe.headers_mut().extend(own_cluster);
        let answer = connection.send(probe, None).await?;
        if answer.status() == StatusCode::MISDIRECTED_REQUEST {
            let reason = Limited::new(answer.into_body(), MAX_REASON).collect().await;
            let reason = reason.unwrap_or_default().to_bytes();
            bail!("{}", String::from_utf8_lossy(&reason).trim());
        }
        ensure!(
            answer.status() != StatusCode::SERVICE_UNAVAILABLE,
            "the node is not ready"
        );
        connection.first_state = state_in(answer.headers());
        let pause = answer.headers().get(RETURN_HEADER);
        connection.return_after = pause.and_then(|value| return_after(value.as_bytes()));
        if let Some(value) = answer.headers().get(incarnation::HEADER)
            && let Some(offered) = Incarnation::from_header(value.as_bytes())
        {
            connection.cluster.clone_from(&offered.cluster);
            incarnations.admit(offered)?;
        }
        Ok(Arc::new(connection))
    }

    pub async fn send(
        &self,
        mut request: Request<Body>,
        token: Option<&Token>,
    ) -> anyhow::Result<Response<Incoming>> {
        *request.uri_mut() = (self.address.url() + request.uri().path()).parse()?;
        if let Some(token) = token {
            let mut value = HeaderValue::from_str(&token.current())
                .context("the token has characters that a header cannot have")?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        Ok(self.sender.clone().send_request(request).await?)
    }

    /// Asks the node for its state.
    pub async fn poll(&self) -> Option<NodeState> {
        self.first_state?;
        let request = Request::head(CA_PATH).body(body(Vec::new())).ok()?;
        let answer = self.send(request, None).await.ok()?;
        self.keys.lock().latest = answer.headers().get(KEYS_HEADER).cloned();
        state_in(answer.headers())
    }

    /// The node's notice of new keys, if the proxy has yet to answer it.
    pub fn unanswered_keys(&self) -> Option<HeaderValue> {
        let keys = self.keys.lock();
        keys.latest.clone().filter(|_| keys.latest != keys.answered)
    }

    pub fn is_closed(&self) -> bool {
        self.task.is_closed()
    }

    pub async fn closed(&self) {
        self.task.closed().await;
    }

    /// Ends all streams.
    pub fn close(&self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Drop for NodeConnection {
    fn drop(&mut self) {
        self.close();
    }
}
