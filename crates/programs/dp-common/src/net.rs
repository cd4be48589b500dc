//! What the small servers and clients of this program share.
//!
//! Streams, handlers and futures are boxed, so that hyper's and tokio's code is compiled once.

use anyhow::{Context, anyhow};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{Request, Response};
use http_body_util::{BodyExt, Collected, Empty, Full, Limited};
use hyper::{
    body::{Body, Incoming},
    client::conn::http1::{SendRequest, handshake},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::{io, os::unix::fs::FileTypeExt, path::Path, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixListener,
    task::JoinSet,
};

/// A listener serves this many connections at a time. Further ones wait in the backlog.
const MAX_CONNECTIONS: usize = 128;

/// A connection of any sort.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// Serves connections until dropped; they end with it.
pub async fn accept_all<S, A, Accepted, Served>(
    accept: impl Fn() -> Accepted,
    serve: impl Fn(S) -> Served,
) where
    Accepted: Future<Output = io::Result<(S, A)>>,
    Served: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => drop(connections.spawn(serve(stream).boxed())),
                // Out of file descriptors: pause instead of spinning.
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            },
            Some(end) = connections.join_next() => if let Ok(Err(e)) = end {
                tracing::debug!("a connection failed: {e:#}");
            },
        }
    }
}

/// Listens on a unix socket, in place of one that is there.
pub fn listen_at(path: &Path) -> anyhow::Result<UnixListener> {
    let failed = || format!("cannot listen on {}", path.display());
    if path
        .symlink_metadata()
        .is_ok_and(|old| old.file_type().is_socket())
    {
        std::fs::remove_file(path).with_context(failed)?;
    }
    UnixListener::bind(path).with_context(failed)
}

/// Answers the HTTP/1 requests of all connections, until dropped.
pub async fn serve_http<S: Stream, A, Accepted, Answered>(
    accept: impl Fn() -> Accepted,
    answer: impl Fn(Request<Incoming>) -> Answered + Clone + Send + 'static,
) where
    Accepted: Future<Output = io::Result<(S, A)>>,
    Answered: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    let serve = move |stream: S| {
        let answer = answer.clone();
        serve_boxed(
            Box::new(stream),
            Box::new(move |request| answer(request).boxed()),
        )
    };
    accept_all(accept, serve).await;
}

type HttpHandler = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Full<Bytes>>> + Send;

fn serve_boxed(
    stream: Box<dyn Stream>,
    answer: Box<HttpHandler>,
) -> BoxFuture<'static, anyhow::Result<()>> {
    let service = service_fn(move |request| answer(request).map(Ok::<_, !>));
    let mut builder = hyper::server::conn::http1::Builder::new();
    // Not a usual interval of probes or scrapes: a request that comes just as the connection is
    // closed is lost.
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_millis(4300));
    builder
        .serve_connection(TokioIo::new(stream), service)
        .err_into()
        .boxed()
}

/// An HTTP/1 connection for requests without a body. Dropping it ends the connection.
pub struct HttpConnection {
    _driver: JoinSet<hyper::Result<()>>,
    pub sender: SendRequest<Empty<Bytes>>,
}

impl HttpConnection {
    pub fn open(stream: Box<dyn Stream>) -> BoxFuture<'static, hyper::Result<Self>> {
        handshake(TokioIo::new(stream))
            .map_ok(|(sender, connection)| {
                let mut driver = JoinSet::new();
                driver.spawn(connection);
                HttpConnection {
                    _driver: driver,
                    sender,
                }
            })
            .boxed()
    }
}

/// A whole body of at most `limit` bytes.
pub async fn collect<B>(body: B, limit: usize) -> anyhow::Result<Collected<Bytes>>
where
    B: Body<Data = Bytes>,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    Limited::new(body, limit)
        .collect()
        .await
        .map_err(|e| anyhow!("the body (of at most {limit} bytes) cannot be read: {e}"))
}

/// Sends one request without a body, and reads an answer of at most `limit` bytes.
pub async fn exchange(
    stream: impl Stream,
    request: http::request::Builder,
    limit: usize,
) -> anyhow::Result<Response<Bytes>> {
    let mut connection = HttpConnection::open(Box::new(stream))
        .await
        .context("the HTTP handshake failed")?;
    let (head, body) = connection
        .sender
        .send_request(request.body(Empty::<Bytes>::new())?)
        .await?
        .into_parts();
    Ok(Response::from_parts(
        head,
        collect(body, limit).await?.to_bytes(),
    ))
}

/// Gives up after `limit`; the cause of that error is tokio's `Elapsed`.
pub async fn within<T>(
    limit: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(limit, work)
        .await
        .with_context(|| format!("the request timed out after {limit:?}"))?
}
