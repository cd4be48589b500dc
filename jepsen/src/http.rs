//! A client that knows whether a request was sent: the difference between *failed* and *nobody
//! knows*.

use crate::{bed::sys::NetNs, remote::shell::Shell};
use anyhow::{Context, Result};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpSocket,
    process::Child,
    time::timeout,
};

/// Port of the REST API.
pub const PORT: u16 = 5681;
/// How long a connection may take; the node is on the same machine.
const CONNECT: Duration = Duration::from_secs(1);
/// Largest answer that is read, in bytes.
const MAX_BODY: usize = 64 * 1024 * 1024;

/// What came back.
#[derive(Debug)]
pub enum Reply {
    /// An answer.
    Answer(Answer),
    /// The request did not leave this process: it has no effect.
    NotSent(String),
    /// It was sent, and no answer came.
    Lost(String),
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    /// Status.
    pub status: StatusCode,
    /// Headers.
    pub headers: HeaderMap,
    /// Body.
    pub body: Bytes,
}

impl Answer {
    /// A header that is a number; quotes around it do not count.
    pub fn number(&self, header: &str) -> Option<i64> {
        self.headers
            .get(header)?
            .to_str()
            .ok()?
            .trim_matches('"')
            .parse()
            .ok()
    }
    /// Status and the detail of an error, in one line.
    pub fn error(&self) -> String {
        let body: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let detail = body
            .get("detail")
            .and_then(serde_json::Value::as_str)
            .unwrap_or("");
        format!("{} {detail}", self.status.as_u16())
    }
}

/// A request.
#[derive(Clone, Debug)]
pub struct Ask {
    /// Method.
    pub method: Method,
    /// Path and query.
    pub path: String,
    /// Headers.
    pub headers: Vec<(&'static str, String)>,
    /// Body, JSON.
    pub body: Bytes,
}

impl Ask {
    /// GET.
    pub fn get(path: impl Into<String>) -> Ask {
        Ask {
            method: Method::GET,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
        }
    }
    /// With a body.
    pub fn send(method: Method, path: impl Into<String>, body: &serde_json::Value) -> Ask {
        let headers = vec![("content-type", "application/json".to_owned())];
        Ask {
            method,
            path: path.into(),
            headers,
            body: Bytes::from(body.to_string()),
        }
    }
    /// With a further header.
    pub fn with(mut self, header: &'static str, value: impl Into<String>) -> Ask {
        self.headers.push((header, value.into()));
        self
    }
    fn request(&self, route: &Route) -> Result<Request<Full<Bytes>>> {
        let mut r = Request::builder()
            .method(&self.method)
            .uri(&self.path)
            .header("host", format!("localhost:{PORT}"));
        for (k, v) in &self.headers {
            r = r.header(*k, v);
        }
        if let Route::Relay { token, .. } = route
            && !token.is_empty()
        {
            r = r.header("authorization", format!("Bearer {token}"));
        }
        r.body(Full::new(self.body.clone())).context("request")
    }
}

/// The way to a node's API.
pub enum Route {
    /// A port of the runner's own loopback interface.
    Local(u16),
    /// The loopback interface of a network namespace of this machine.
    Namespace(NetNs),
    /// A relay on the node's machine, through the standard input and output of the operator's
    /// command.
    Relay {
        /// Runs the relay.
        shell: Shell,
        /// The API's HTTP port on that machine.
        port: u16,
        /// An administrator's user token.
        token: String,
    },
}

/// A connection of any [`Route`].
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

impl Route {
    /// Connects to a port of the host's loopback interface. A relayed connection lasts as long as
    /// the returned process.
    pub async fn connect(&self, port: u16) -> Result<(Box<dyn ByteStream>, Option<Child>)> {
        let socket = match self {
            Route::Local(_) => TcpSocket::new_v4(),
            Route::Namespace(net) => net.visit(TcpSocket::new_v4).context("network namespace")?,
            Route::Relay { shell, .. } => {
                let (stream, relay) = shell.connect(port).await?;
                return Ok((Box::new(stream), Some(relay)));
            }
        };

        let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let stream = timeout(CONNECT, socket.context("socket")?.connect(to))
            .await
            .context("connect: timeout")?
            .context("connect")?;
        stream.set_nodelay(true).ok();
        Ok((Box::new(stream), None))
    }
}

/// Speaks HTTP on a stream, and drops `owner` when the connection closes.
async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    owner: Option<Child>,
) -> Result<http1::SendRequest<Full<Bytes>>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .context("handshake")?;
    tokio::spawn(async move {
        connection.await.ok();
        drop(owner);
    });
    Ok(sender)
}

/// One connection to one node, from the node's own host, so that a cut network does not cut off the
/// client. It reconnects after a failure.
pub struct Client {
    route: Arc<Route>,
    sender: Option<http1::SendRequest<Full<Bytes>>>,
}

impl Client {
    /// To the node on a host.
    pub fn new(route: Arc<Route>) -> Client {
        Client {
            route,
            sender: None,
        }
    }
    async fn connect(&mut self) -> Result<http1::SendRequest<Full<Bytes>>> {
        if let Some(mut sender) = self.sender.take()
            && matches!(timeout(CONNECT, sender.ready()).await, Ok(Ok(())))
        {
            return Ok(sender);
        }
        let port = match *self.route {
            Route::Namespace(_) => PORT,
            Route::Local(port) | Route::Relay { port, .. } => port,
        };
        let (stream, relay) = self.route.connect(port).await?;
        handshake(stream, relay).await
    }
    /// One request with its whole answer.
    pub async fn ask(&mut self, ask: &Ask, limit: Duration) -> Reply {
        let (request, mut sender) = match (ask.request(&self.route), self.connect().await) {
            (Ok(r), Ok(s)) => (r, s),
            (Err(e), _) | (_, Err(e)) => return Reply::NotSent(format!("{e:#}")),
        };
        let answer = async {
            let response = sender.send_request(request).await?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, MAX_BODY)
                .collect()
                .await
                .map_err(|e| anyhow::anyhow!("{e}"))?
                .to_bytes();
            anyhow::Ok(Answer {
                status: parts.status,
                headers: parts.headers,
                body,
            })
        };
        match timeout(limit, answer).await {
            Ok(Ok(answer)) => {
                self.sender = Some(sender);
                Reply::Answer(answer)
            }
            Ok(Err(e)) => Reply::Lost(format!("{e:#}")),
            Err(_) => Reply::Lost("no answer in time".into()),
        }
    }
    /// One request whose answer goes on; errors when its head does not come in time.
    pub async fn open(
        &mut self,
        ask: &Ask,
        limit: Duration,
    ) -> Result<(StatusCode, HeaderMap, Incoming)> {
        let mut sender = self.connect().await?;
        let response = timeout(limit, sender.send_request(ask.request(&self.route)?))
            .await
            .context("no answer in time")??;
        let (parts, body) = response.into_parts();
        Ok((parts.status, parts.headers, body))
    }
}
