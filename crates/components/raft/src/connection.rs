//! The seam between a node and its peers: how a connection is made, and how an accepted one is
//! served.
//!
//! Who is at the other end is proved by the connection: the implementation of [`Net`] checks it
//! when it connects, whoever accepts one hands its [`PeerIdentity`] to [`serve_connection`]. What
//! is said is in `proto/ikada/peer/v1/peer.proto`.

use crate::peer::transfer::{PROGRESS_PATH, ReceiveProgress};
use async_trait::async_trait;
use futures::future::BoxFuture;
use hyper::server::conn::http2;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use ikada_request_budget::{Load, grpc::Intake};
use std::{io, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::ServiceExt;

/// A connected byte stream.
pub trait IoStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> IoStream for T {}

/// Any connection.
pub type Io = Box<dyn IoStream>;

/// How peers are reached.
#[async_trait]
pub trait Net: Send + Sync + 'static {
    /// Connects to `address` ("host:port") and proves that node `node` of this cluster answers. The
    /// caller sets the deadline by dropping the future.
    async fn connect(&self, address: &str, node: u64) -> io::Result<Io>;
}

/// The node that an authenticated connection belongs to; in the extensions of its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Id of the node.
    pub node: u64,
}

/// Reaches nobody: for a node that has no peers.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoNet;

#[async_trait]
impl Net for NoNet {
    async fn connect(&self, address: &str, node: u64) -> io::Result<Io> {
        let what = format!(
            "node {node} at {address:?} cannot be reached: this node has no network to peers"
        );
        Err(io::Error::new(io::ErrorKind::NotConnected, what))
    }
}

/// Calls that one peer may have open on one connection.
const MAX_STREAMS: u32 = 256;
/// Calls that a caller without a member's certificate may have open on one connection. A joining
/// node makes one at a time.
const MAX_ANONYMOUS_STREAMS: u32 = 4;
/// The largest message of such a caller, in bytes.
const MAX_ANONYMOUS_MESSAGE: usize = 64 << 10;
/// Lists are at most this deep in the messages between nodes. Entries and records below that are
/// opaque bytes.
const MESSAGE_DEPTH: usize = 2;
/// Bytes of one stream, and of one connection, that a sender may be ahead of the receiver.
pub(crate) const STREAM_WINDOW: u32 = 2 << 20;
pub(crate) const CONNECTION_WINDOW: u32 = 4 << 20;
/// Largest frame in bytes: few frames per message.
pub(crate) const MAX_FRAME: u32 = 256 << 10;
/// Most bytes of one connection that wait to be written.
pub(crate) const SEND_BUFFER: usize = 4 << 20;
/// A silent connection is asked this often whether it lives, and given this long to answer.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(5);
pub(crate) const KEEPALIVE_ANSWER: Duration = Duration::from_secs(5);
/// Replaces [`KEEPALIVE_ANSWER`] where a ping or its answer may wait behind a large transfer. The
/// progress of the transfer decides there.
pub(crate) const QUEUED_PING_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// What runs on a connection may finish within this once it is told to stop.
const STOP_GRACE: Duration = Duration::from_millis(500);

/// Serves one accepted connection until it ends or `stop` is cancelled. It is authenticated
/// already: `peer` is the node that proved its identity, if it did.
pub fn serve_connection(
    io: Io,
    peer: Option<PeerIdentity>,
    routes: Routes,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    // Unboxed, the HTTP/2 server would be compiled in a crate that is optimized for size.
    Box::pin(serve(io, peer, routes, stop))
}

async fn serve(io: Io, peer: Option<PeerIdentity>, routes: Routes, stop: CancellationToken) {
    // The budget is the connection's own, so that clients of the other services can never stall
    // replication.
    let max_message = if peer.is_some() {
        crate::peer::MAX_MESSAGE
    } else {
        MAX_ANONYMOUS_MESSAGE
    };
    let intake = Intake::new(Load::default(), max_message).with_max_depth(MESSAGE_DEPTH);
    let routes = routes.prepare();
    let (io, progress) = ReceiveProgress::count(io, KEEPALIVE + KEEPALIVE_ANSWER);
    let shared = progress.clone();
    let service = tower::service_fn(move |mut request: http::Request<hyper::body::Incoming>| {
        if let Some(peer) = peer {
            request.extensions_mut().insert(peer);
        }
        request.extensions_mut().insert(shared.clone());
        let asks_for_progress = peer.is_some() && request.uri().path() == PROGRESS_PATH;
        let reports = asks_for_progress.then(|| shared.response());
        let accepted = intake.accept(request);
        let routes = routes.clone();
        async move {
            if let Some(reports) = reports {
                return Ok(reports);
            }
            match accepted {
                Ok(request) => {
                    routes
                        .oneshot(request.map(|messages| messages.into_body()))
                        .await
                }
                Err(rejection) => Ok(rejection.into_http()),
            }
        }
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(if peer.is_some() {
            MAX_STREAMS
        } else {
            MAX_ANONYMOUS_STREAMS
        })
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(MAX_FRAME)
        .max_send_buf_size(SEND_BUFFER)
        .max_header_list_size(16 << 10)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(QUEUED_PING_TIMEOUT)
        .serve_connection(TokioIo::new(io), TowerToHyperService::new(service));
    let mut connection = std::pin::pin!(connection);
    let done = tokio::select! {
        biased;
        done = connection.as_mut() => done,
        () = progress.silent() => {
            tracing::debug!(?peer, "closing a silent connection");
            Ok(())
        }
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            match tokio::time::timeout(STOP_GRACE, connection).await {
                Ok(done) => done,
                // Streams between nodes last for ever; their other end notices.
                Err(_) => Ok(()),
            }
        }
    };
    if let Err(e) = done {
        let from = peer.map_or_else(
            || "an unknown peer".to_owned(),
            |p| format!("node {}", p.node),
        );
        tracing::debug!("connection of {from} ended: {e}");
    }
}
