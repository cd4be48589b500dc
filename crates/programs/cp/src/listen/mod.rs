//! Listeners: binding with errors that say what to do, TLS, bounded connections, and an orderly
//! end.

mod batched;
mod heads;
mod local_client;
mod rejections;
mod silence;
mod small_frames;
mod timeouts;

pub use ikada_net::connection_limiter::ConnectionLimiter;
pub use local_client::{LocalClient, Opener, is_owning_user, is_proxy_process};
pub use rejections::Rejections;
pub use timeouts::Timeouts;

#[cfg(feature = "jemalloc")]
use crate::allocator::with_sparse_buffers;
use crate::tls::LOCAL_ADDRESS;
use anyhow::{Result, anyhow};
use bytes::Bytes;
use heads::{Answer, Heads};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use ikada_net::connection_limiter::{AddressLimitReached, Permit, Stage};
use ikada_proxies::Proxies;
use silence::Watched;
use small_frames::SmallFrames;
use std::{
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};
use timeouts::{Requests, WriteTimeout};
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, timeout},
};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig, server::TlsStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Response of every service behind a listener.
pub type Reply = Response<ReplyBody>;
type ReplyBody = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

/// All listeners have this one type of handler, so that the HTTP servers are compiled once.
type Handler = Arc<dyn Fn(Request<Incoming>) -> PendingReply + Send + Sync>;
type PendingReply = Pin<Box<dyn Future<Output = Reply> + Send>>;

/// A body that is complete before it is sent.
pub fn whole_body(bytes: Bytes) -> ReplyBody {
    Full::new(bytes)
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// An answer in plain text.
pub fn text_reply(status: StatusCode, text: impl Into<Bytes>) -> Reply {
    reply(status, "text/plain; charset=utf-8", text)
}

/// A plain answer.
pub fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut response = Response::new(whole_body(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        http::HeaderValue::from_static(content_type),
    );
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, http::HeaderValue::from_static("1"));
    }
    response
}

/// Longest TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// The shortest time between two warnings about the per-address limit of one listener.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Bytes of one connection that wait to be encrypted or sent.
const TLS_BUFFER: usize = 32 * 1024;
/// Bytes of one HTTP/2 stream that wait to be sent.
const STREAM_BUFFER: usize = 64 * 1024;
/// Longest wait between requests on an HTTP/1 connection, unless the listener has timeouts of its
/// own.
const IDLE: Duration = Duration::from_secs(60);
/// The interval of HTTP/2 pings. Kuma's is 15 s: with ten thousand idle proxies that alone would be
/// the load. The kernel finds out about machines that are gone, for nothing ([`keep_alive`]); these
/// are for what stands between.
const PING: Duration = Duration::from_secs(300);
/// A proxy answers a ping only after the configuration that was sent before it, and a mesh-wide
/// change can keep it busy for a minute or more.
const PONG: Duration = Duration::from_secs(120);
/// When the kernel asks whether the other side of an idle connection is there, how often again, and
/// how many times; and how long what was sent may stay unacknowledged. Seconds.
const PROBE_AFTER: u32 = 60;
const PROBE_AGAIN: u32 = 15;
const PROBES: u32 = 3;
const UNACKNOWLEDGED: u32 = 60;

/// Requests at a time on one HTTP/2 connection. Envoy needs two: ADS and health discovery.
const MAX_STREAMS: u32 = 128;

/// Where a request came from.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Address of the client.
    pub address: SocketAddr,
    /// Over TLS.
    pub tls: bool,
}

/// Binds an address. `what` and `setting` are for the error: what listens there and which setting
/// moves it.
pub fn bind(address: SocketAddr, what: &str, setting: &str) -> Result<TcpListener> {
    let error = |e: io::Error| match e.kind() {
        io::ErrorKind::AddrInUse => {
            anyhow!(
                "cannot listen on {address} ({what}): another process uses this port; stop it, or \
                 choose another one with {setting}"
            )
        }
        io::ErrorKind::PermissionDenied => anyhow!(
            "cannot listen on {address} ({what}): no permission; choose a port above 1023 with \
             {setting}"
        ),
        _ => anyhow!("cannot listen on {address} ({what}): {e}; see {setting}"),
    };
    let socket = if address.is_ipv6() {
        tokio::net::TcpSocket::new_v6()
    } else {
        tokio::net::TcpSocket::new_v4()
    }
    .map_err(error)?;
    socket.set_reuseaddr(true).map_err(error)?;
    socket.bind(address).map_err(error)?;
    socket.listen(4096).map_err(error)
}

/// How a listener serves.
#[derive(Clone)]
pub struct Options {
    /// Name for the log.
    pub name: &'static str,
    /// TLS; ALPN decides between HTTP/1.1 and HTTP/2. Without TLS only HTTP/1.1 is spoken.
    pub tls: Option<Arc<ServerConfig>>,
    /// Where to record the clients that reject the certificate.
    pub rejections: Option<Arc<Rejections>>,
    /// Only HTTP/2 is spoken, also without TLS.
    pub is_grpc: bool,
    /// How long a client may take for the whole head of a request. With HTTP/2 that is for its
    /// first one, and never less than for the handshake.
    pub head: Duration,
    /// The limits for idle and slow clients. Listeners whose streams stay open for good have none.
    pub timeouts: Option<Timeouts>,
    /// The connection limits, which several listeners can share. Further connections wait in the
    /// kernel's queue.
    pub limiter: Arc<ConnectionLimiter>,
    /// What the log refers to when an address reaches its limit.
    pub limit_setting: &'static str,
    /// How long open requests may take to end at shutdown.
    pub grace: Duration,
    /// They pace a listener for proxies, and learn from it which machines answer.
    pub proxies: Option<Arc<Proxies>>,
}

/// Accepts and serves until `stop`, then lets open requests end for `options.grace`.
pub async fn serve<F, Fut>(
    listener: TcpListener,
    options: Options,
    handler: F,
    stop: CancellationToken,
) where
    F: Fn(Request<Incoming>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Reply> + Send + 'static,
{
    let handler: Handler = Arc::new(move |request| Box::pin(handler(request)));
    accept(listener, options, handler, stop).await;
}

async fn accept(
    listener: TcpListener,
    options: Options,
    handler: Handler,
    stop: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let proxies = options.proxies.clone();
    let forced = CancellationToken::new();
    let mut warned_at = None::<Instant>;
    while let Some(reservation) = stop.run_until_cancelled(options.limiter.reserve()).await {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        if let Some(proxies) = &proxies {
            proxies.note_unaccepted(silence::unaccepted(&listener));
        }
        match accepted {
            // A client may have given up in the kernel's queue.
            Ok((stream, _)) if options.tls.is_some() && silence::is_closed(&stream) => {}
            Ok((stream, address)) => {
                // IPv4 clients of an IPv6 socket are IPv4 clients.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                let permit = match options.limiter.admit(address, reservation) {
                    Ok(permit) => Arc::new(permit),
                    Err(AddressLimitReached { address, limit }) => {
                        if warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
                            warned_at = Some(Instant::now());
                            tracing::warn!(
                                %address,
                                connections = limit,
                                "per-address connection limit reached; see {}",
                                options.limit_setting
                            );
                        }
                        continue;
                    }
                };
                let served = permit.clone();
                let options = options.clone();
                let handler = handler.clone();
                let stopped = stop.clone();
                let forced = forced.clone();
                let task = tasks.spawn(async move {
                    tokio::select! {
                        () = forced.cancelled() => {}
                        () = connection(stream, address, permit, &options, handler, stopped) => {}
                    }
                });
                served.set_task(task.abort_handle());

                // Open connections go first, and further clients wait in the kernel's queue.
                tokio::task::yield_now().await;
                if let Some(proxies) = &proxies {
                    stop.run_until_cancelled(proxies.wait_before_accepting())
                        .await;
                }
            }
            Err(e) => {
                // Out of descriptors or memory: existing connections go on; new ones wait.
                tracing::warn!(listener = options.name, error = %e, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    drop(listener);
    tasks.close();
    if timeout(options.grace, tasks.wait()).await.is_err() {
        tracing::info!(
            listener = options.name,
            connections = tasks.len(),
            "closing connections that did not drain in time"
        );
        forced.cancel();
        tasks.wait().await;
    }
}

/// What is needed for a while only is boxed here and below: the task of a connection is as large as
/// its largest moment, for as long as it lives.
async fn connection(
    stream: TcpStream,
    address: SocketAddr,
    permit: Arc<Permit>,
    options: &Options,
    handler: Handler,
    stop: CancellationToken,
) {
    stream.set_nodelay(true).ok();
    keep_alive(&stream);
    let idle = options.timeouts.map_or(IDLE, |timeouts| timeouts.idle);
    let requests = options.timeouts.map(|_| Requests::new());
    let local_address = stream.local_addr().ok();
    let local = local_address
        .filter(|_| address.ip().is_loopback())
        .map(|server| LocalClient::new(address, server));
    let service = |tls: bool, several: bool| {
        let local = local.clone();
        let permit = permit.clone();
        let requests = requests.clone().filter(|_| several);
        hyper::service::service_fn(move |mut request: Request<Incoming>| {
            permit.request_started();
            request.extensions_mut().insert(Peer { address, tls });
            if let Some(local) = &local {
                request.extensions_mut().insert(local.clone());
            }
            let reply = handler(request);
            let permit = (!several).then(|| permit.clone());
            let open = requests.as_ref().map(Requests::open);
            async move {
                let mut reply = reply.await;
                if several {
                    add_unindexed_date(reply.headers_mut());
                }
                Ok::<_, !>(reply.map(|body| Answer {
                    body,
                    permit,
                    _open: open,
                }))
            }
        })
    };
    let liveness = options.proxies.as_ref().map(|proxies| proxies.liveness());
    let stream = Watched::new(stream, address, liveness);
    let Some(tls) = &options.tls else {
        if options.is_grpc {
            return unless_silent(
                Box::pin(http2(TokioIo::new(stream), service(false, true), stop)),
                options,
                &permit,
            )
            .await;
        }
        let io = TokioIo::new(Heads::new(
            WriteTimeout::new(stream, options.timeouts),
            permit.clone(),
            options.head,
        ));
        return Box::pin(http1(io, service(false, false), idle, stop)).await;
    };
    let local_ip = local_address.map(|it| it.ip());
    let Some(stream) = Box::pin(handshake(stream, address, local_ip, options, tls.clone())).await
    else {
        return;
    };
    if !options.is_grpc && stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        let io = TokioIo::new(Heads::new(
            WriteTimeout::new(stream, options.timeouts),
            permit.clone(),
            options.head,
        ));
        return Box::pin(http1(io, service(true, false), idle, stop)).await;
    }
    let service = service(true, true);
    let serve: Pin<Box<dyn Future<Output = ()> + Send>> = match options.timeouts.zip(requests) {
        None => {
            let (io, flusher) = batched::batch(stream);
            Box::pin(flusher.drive(Box::pin(http2(
                TokioIo::new(SmallFrames::new(io)),
                service,
                stop,
            ))))
        }
        Some((timeouts, requests)) => {
            let io = TokioIo::new(WriteTimeout::new(stream, options.timeouts));
            let stop = stop.child_token();
            Box::pin(until_idle(
                http2(io, service, stop.clone()),
                requests,
                timeouts,
                stop,
            ))
        }
    };
    unless_silent(serve, options, &permit).await;
}

/// Adds the `Date` that hyper would add, but keeps it out of HPACK's table. A sidecar's polls would
/// fill that with past dates.
fn add_unindexed_date(headers: &mut http::HeaderMap) {
    let now = httpdate::fmt_http_date(std::time::SystemTime::now());
    if let Ok(mut date) = http::HeaderValue::try_from(now) {
        date.set_sensitive(true);
        headers.entry(http::header::DATE).or_insert(date);
    }
}

/// Shuts an HTTP/2 connection down when it has been idle, and drops it if the client does not go
/// along with that.
async fn until_idle(
    serve: impl Future<Output = ()>,
    requests: Requests,
    timeouts: Timeouts,
    stop: CancellationToken,
) {
    let mut serve = std::pin::pin!(serve);
    tokio::select! {
        () = &mut serve => return,
        () = requests.idle_for(timeouts.idle) => stop.cancel(),
    }
    tokio::select! {
        () = serve => {}
        () = requests.idle_for(timeouts.write) => {}
    }
}

/// A client that sends nothing after the handshake would hold its permit for ever: HTTP/2 has no
/// limit of its own before its preface.
async fn unless_silent(
    mut serve: Pin<Box<dyn Future<Output = ()> + Send>>,
    options: &Options,
    permit: &Permit,
) {
    // The timer ends with the first request, or it would wake every connection once more.
    let has_request = poll_fn(|cx| match serve.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(false),
        Poll::Pending if permit.stage() == Stage::Request => Poll::Ready(true),
        Poll::Pending => Poll::Pending,
    });
    if timeout(options.head.max(HANDSHAKE), has_request).await == Ok(true) {
        serve.await;
    }
}

/// Has the kernel watch an idle connection. What it does not support is left alone.
fn keep_alive(stream: &TcpStream) {
    use nix::sys::socket::{setsockopt, sockopt};
    setsockopt(stream, sockopt::KeepAlive, &true).ok();
    setsockopt(stream, sockopt::TcpKeepIdle, &PROBE_AFTER).ok();
    setsockopt(stream, sockopt::TcpKeepInterval, &PROBE_AGAIN).ok();
    setsockopt(stream, sockopt::TcpKeepCount, &PROBES).ok();
    setsockopt(stream, sockopt::TcpUserTimeout, &(UNACKNOWLEDGED * 1000)).ok();
}

async fn handshake(
    stream: Watched,
    address: SocketAddr,
    local_ip: Option<IpAddr>,
    options: &Options,
    tls: Arc<ServerConfig>,
) -> Option<Box<TlsStream<Watched>>> {
    let accept = LOCAL_ADDRESS.scope(local_ip, TlsAcceptor::from(tls).accept(stream));
    let accepted = timeout(HANDSHAKE, accept).await.ok()?;
    match accepted {
        Ok(mut stream) => {
            stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER));
            Some(Box::new(stream))
        }
        Err(e) => {
            tracing::debug!(
                listener = options.name,
                peer = %address,
                error = %e,
                "TLS handshake failed"
            );
            if let Some(rejections) = &options.rejections {
                rejections.record(address.ip(), &e);
            }
            None
        }
    }
}

pub(crate) async fn http1<I, S>(io: I, service: S, idle: Duration, stop: CancellationToken)
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    S: hyper::service::HttpService<Incoming, Error = !, ResBody: 'static>,
    <S::ResBody as hyper::body::Body>::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut connection = std::pin::pin!(
        hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(idle)
            .max_buf_size(64 * 1024)
            .serve_connection(io, service)
    );
    tokio::select! {
        _ = connection.as_mut() => return,
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await.ok();
}

async fn http2<I, S>(io: I, service: S, stop: CancellationToken)
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    S: hyper::service::Service<
            Request<Incoming>,
            Response = Response<Answer<ReplyBody>>,
            Error = !,
        > + Clone,
    S::Future: Send + 'static,
{
    let mut connection = std::pin::pin!(with_sparse_buffers(|| {
        hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING)
            .keep_alive_timeout(PONG)
            .max_send_buf_size(STREAM_BUFFER)
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(64 * 1024)
            .serve_connection(io, service)
    }));
    tokio::select! {
        _ = connection.as_mut() => return,
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await.ok();
}

#[cfg(not(feature = "jemalloc"))]
fn with_sparse_buffers<T>(create: impl FnOnce() -> T) -> T {
    create()
}

/// Raises the limit of open files as far as the system allows and says how many connections to take
/// at a time.
pub fn connection_budget() -> usize {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let limit = match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((_, hard)) => {
            setrlimit(Resource::RLIMIT_NOFILE, hard, hard).ok();
            getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft)
        }
        Err(_) => 1024,
    };
    // A share stays for the store's files and for outgoing connections.
    usize::try_from(limit)
        .unwrap_or(usize::MAX)
        .saturating_sub(256)
        .clamp(64, 1_000_000)
}

#[cfg(test)]
mod tests;
