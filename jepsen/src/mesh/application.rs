//! The applications. They echo the lines of a TCP connection, or the body of a POST or a gRPC call,
//! or the path of a GET. A line or a path that is a number is the id of a call, which they record
//! first. They also record the end of each stream, and TCP connections that bring no line.
//! An application in a chain first calls the next services, and fails if one of those calls does.

use super::{
    client::ForwardingClient,
    grpc,
    layout::{PORT, ServiceInstance, ServiceProtocol},
};
use crate::{
    bed::sys::NetNs,
    facts::{BareConnection, CallArrival, MeshEvent, StreamEnd},
    workload::Shared,
};
use anyhow::{Result, bail};
use bytes::Bytes;
use futures::{StreamExt, future::join_all, stream};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::watch,
    time::sleep,
};

/// The service that makes a call.
pub const CLIENT_HEADER: &str = "x-client";
/// How many milliseconds the application takes for a call.
pub const DELAY_HEADER: &str = "x-delay-millis";
/// The application repeats its answer to such a request for as long as it can.
pub const STREAM_HEADER: &str = "x-stream";
const STREAM_INTERVAL: Duration = Duration::from_secs(1);
/// An application serves a client if it has answered that client within this time.
const SERVING_WINDOW: Duration = Duration::from_secs(5);

type AnswerBody = UnsyncBoxBody<Bytes, !>;

/// Records the end of a stream when it is dropped.
struct OpenStream {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.shared
            .recorder
            .note(MeshEvent::StreamEnd(StreamEnd { id: self.id }));
    }
}

/// How an application treats all requests, including probes. A TCP application has no status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplicationState {
    Healthy,
    /// Its port is closed, and it completes the requests that it has.
    Stopping,
    Exited,
    /// It neither accepts nor reads, but its kernel does.
    Frozen,
    /// It reads requests, and does not answer them.
    Deadlocked,
    Failing(StatusCode),
    ClosingAtAccept,
    ClosingAfterRequest,
}

/// The application of one instance.
pub struct EchoApplication {
    pub instance: ServiceInstance,
    shared: Arc<Shared>,
    state: watch::Sender<ApplicationState>,
    /// The services that it calls for each call, but not for a probe.
    dependencies: Vec<Arc<ForwardingClient>>,
    /// When each client last got a successful answer.
    last_answers: Mutex<BTreeMap<String, Instant>>,
}

impl EchoApplication {
    pub(super) fn new(
        shared: Arc<Shared>,
        instance: ServiceInstance,
        dependencies: Vec<Arc<ForwardingClient>>,
    ) -> Arc<EchoApplication> {
        Arc::new(EchoApplication {
            instance,
            shared,
            state: watch::Sender::new(ApplicationState::Healthy),
            dependencies,
            last_answers: Mutex::default(),
        })
    }

    pub fn set_state(&self, state: ApplicationState) {
        self.state.send_replace(state);
    }

    /// Returns true if it has answered this client in the last few seconds.
    pub fn is_serving(&self, client: &str) -> bool {
        self.last_answers()
            .get(client)
            .is_some_and(|at| at.elapsed() < SERVING_WINDOW)
    }

    pub async fn serve(self: Arc<Self>, network: Arc<NetNs>) {
        if let Err(error) = self.accept_connections(&network).await {
            let name = self.instance.dataplane;
            self.shared
                .odd_answer(format!("the application {name} cannot listen: {error:#}"));
        }
    }

    async fn accept_connections(self: &Arc<Self>, network: &NetNs) -> Result<()> {
        let mut states = self.state.subscribe();
        let mut port = None;
        loop {
            let state = *states.borrow_and_update();
            if matches!(state, ApplicationState::Stopping | ApplicationState::Exited) {
                port = None;
            } else if port.is_none() {
                port = Some(network.listen(PORT)?);
            }

            match &port {
                Some(listener) if state != ApplicationState::Frozen => tokio::select! {
                    accepted = listener.accept() => self.clone().spawn_connection(accepted?.0),
                    changed = states.changed() => changed?,
                },
                _ => states.changed().await?,
            }
        }
    }

    fn spawn_connection(self: Arc<Self>, stream: TcpStream) {
        match self.instance.protocol {
            ServiceProtocol::Http => tokio::spawn(self.serve_http(stream)),
            ServiceProtocol::Grpc => tokio::spawn(self.serve_grpc(stream)),
            ServiceProtocol::Tcp => tokio::spawn(self.echo_lines(stream)),
        };
    }

    async fn echo_lines(self: Arc<Self>, mut stream: TcpStream) -> Result<()> {
        let state = *self.state.borrow();
        if state == ApplicationState::ClosingAtAccept {
            return Ok(());
        }

        let accepted = self.shared.recorder.seconds();
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        let Ok(Some(first)) = lines.next_line().await else {
            let service = self.instance.name.to_owned();
            self.shared
                .recorder
                .note(MeshEvent::BareConnection(BareConnection {
                    service,
                    accepted,
                }));
            return Ok(());
        };

        if self.await_no_deadlock().await? == ApplicationState::ClosingAfterRequest {
            return Ok(());
        }

        let _open = self.open_stream(&first);
        let mut next = Some(first);
        while let Some(line) = next {
            self.record(&line, false);
            writer.write_all(format!("{line}\n").as_bytes()).await?;
            next = lines.next_line().await?;
        }
        Ok(())
    }

    async fn serve_grpc(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        let echo = service_fn(move |request| self.clone().answer(request));
        let server = http2::Builder::new(TokioExecutor::new());
        Ok(server.serve_connection(TokioIo::new(stream), echo).await?)
    }

    async fn serve_http(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        let mut states = self.state.subscribe();
        let echo = service_fn(move |request| self.clone().answer(request));
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), echo);
        let mut connection = pin!(connection);

        loop {
            let state = *states.borrow_and_update();
            match state {
                ApplicationState::Exited | ApplicationState::ClosingAtAccept => return Ok(()),
                ApplicationState::Stopping => connection.as_mut().graceful_shutdown(),
                _ => {}
            }

            tokio::select! {
                end = connection.as_mut(), if state != ApplicationState::Frozen => return Ok(end?),
                changed = states.changed() => changed?,
            }
        }
    }

    /// An error closes the connection.
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<AnswerBody>> {
        let (head, body) = request.into_parts();
        let word = head
            .uri
            .path()
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned();
        let is_get = head.method == Method::GET;
        self.record(&word, is_get);
        let body = body.collect().await?.to_bytes();

        let outcome = match self.await_no_deadlock().await? {
            ApplicationState::ClosingAfterRequest => bail!("closed by a fault"),
            ApplicationState::Failing(status) => Err(status),
            _ if word.parse::<u64>().is_ok() => self.call_dependencies(is_get).await?,
            _ => Ok(()),
        };
        if let Err(status) = outcome {
            return Ok(Response::builder()
                .status(status)
                .body(AnswerBody::default())?);
        }

        if let Some(millis) = header(&head.headers, DELAY_HEADER) {
            let delay = Duration::from_millis(millis.parse()?);
            sleep(delay).await;
        }
        if let Some(client) = header(&head.headers, CLIENT_HEADER) {
            self.last_answers()
                .insert(client.to_owned(), Instant::now());
        }

        let echo = if is_get {
            Bytes::from(word.clone())
        } else {
            body
        };
        let is_grpc = self.instance.protocol == ServiceProtocol::Grpc;
        let body = if head.headers.contains_key(STREAM_HEADER) {
            endless_body(echo, self.open_stream(&word))
        } else if is_grpc {
            let frames = [Frame::data(echo), Frame::trailers(grpc::ok_trailers())];
            StreamBody::new(stream::iter(frames).map(Ok)).boxed_unsync()
        } else {
            Full::new(echo).boxed_unsync()
        };

        let mut response = Response::builder();
        if is_grpc {
            response = response.header("content-type", grpc::CONTENT_TYPE);
        }
        Ok(response.body(body)?)
    }

    /// Returns the state that follows.
    async fn await_no_deadlock(&self) -> Result<ApplicationState> {
        let mut states = self.state.subscribe();
        let state = *states
            .wait_for(|state| *state != ApplicationState::Deadlocked)
            .await?;
        Ok(state)
    }

    /// The calls are tasks, so they end and are recorded even if its own client has given up.
    async fn call_dependencies(&self, is_get: bool) -> Result<Result<(), StatusCode>> {
        let calls: Vec<_> = self
            .dependencies
            .iter()
            .map(|client| tokio::spawn(client.clone().call(is_get)))
            .collect();

        let mut outcome = Ok(());
        for ended in join_all(calls).await {
            outcome = outcome.and(ended?);
        }
        Ok(outcome)
    }

    fn open_stream(&self, word: &str) -> Option<OpenStream> {
        Some(OpenStream {
            id: word.parse().ok()?,
            shared: self.shared.clone(),
        })
    }

    fn record(&self, word: &str, is_get: bool) {
        if let Ok(id) = word.parse() {
            let instance = self.instance.dataplane.to_owned();
            self.shared.recorder.note(MeshEvent::Arrival(CallArrival {
                id,
                instance,
                is_get,
            }));
        }
    }

    fn last_answers(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.last_answers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Repeats `echo` until the server drops the body.
fn endless_body(echo: Bytes, open: Option<OpenStream>) -> AnswerBody {
    let first = stream::iter([echo.clone()]);
    let repetitions = stream::unfold((echo, open), |(echo, open)| async {
        sleep(STREAM_INTERVAL).await;
        Some((echo.clone(), (echo, open)))
    });
    StreamBody::new(first.chain(repetitions).map(Frame::data).map(Ok)).boxed_unsync()
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
