//! The applications. They echo the lines of a TCP connection, or the body of a POST, or the path of
//! a GET. A line or a path that is a number is the id of a call, which they record first.

use super::layout::{PORT, ServiceInstance, ServiceProtocol};
use crate::{
    bed::sys::NetNs,
    facts::{CallArrival, MeshEvent},
    workload::Shared,
};
use anyhow::{Result, bail};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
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
/// An application serves a client if it has answered that client within this time.
const SERVING_WINDOW: Duration = Duration::from_secs(5);

/// How an HTTP application treats all requests, including probes.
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
    /// When each client last got a successful answer.
    last_answers: Mutex<BTreeMap<String, Instant>>,
}

impl EchoApplication {
    pub fn new(shared: Arc<Shared>, instance: ServiceInstance) -> Arc<EchoApplication> {
        Arc::new(EchoApplication {
            instance,
            shared,
            state: watch::Sender::new(ApplicationState::Healthy),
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
            ServiceProtocol::Tcp => tokio::spawn(self.echo_lines(stream)),
        };
    }

    async fn echo_lines(self: Arc<Self>, mut stream: TcpStream) -> Result<()> {
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        while let Some(line) = lines.next_line().await? {
            self.record(&line, false);
            writer.write_all(format!("{line}\n").as_bytes()).await?;
        }
        Ok(())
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
    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let word = head.uri.path().trim_start_matches('/').to_owned();
        let is_get = head.method == Method::GET;
        self.record(&word, is_get);
        let body = body.collect().await?.to_bytes();

        let mut states = self.state.subscribe();
        let state = *states
            .wait_for(|state| *state != ApplicationState::Deadlocked)
            .await?;
        match state {
            ApplicationState::ClosingAfterRequest => bail!("closed by a fault"),
            ApplicationState::Failing(status) => {
                return Ok(Response::builder().status(status).body(Full::default())?);
            }
            _ => {}
        }

        if let Some(millis) = header(&head.headers, DELAY_HEADER) {
            let delay = Duration::from_millis(millis.parse()?);
            sleep(delay).await;
        }
        if let Some(client) = header(&head.headers, CLIENT_HEADER) {
            self.last_answers()
                .insert(client.to_owned(), Instant::now());
        }
        let echo = if is_get { Bytes::from(word) } else { body };
        Ok(Response::new(Full::new(echo)))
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

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
