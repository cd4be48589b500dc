//! The clients. They call services by name from their hosts, so their sidecars get the lookups and
//! the connections.

mod concurrent;
mod forwarding;
mod steady;

pub use forwarding::ForwardingClient;

use super::{
    application::{CLIENT_HEADER, DELAY_HEADER, STREAM_HEADER},
    grpc,
    layout::{AccessSchedule, CallFlow, PORT, ServiceProtocol},
    permissions::PermissionRounds,
};
use crate::{
    bed::{net, sys::NetNs},
    facts::{ClientCall, HeldConnection, MeshEvent, Seconds},
    workload::Shared,
};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};

/// A busy machine must not look like a failed call.
const TIMEOUT: Duration = Duration::from_secs(20);
const CALL_INTERVAL: Duration = Duration::from_secs(1);
const DENIED_CALL_INTERVAL: Duration = Duration::from_secs(3);
const PING_INTERVAL: Duration = Duration::from_secs(3);

static NEXT_CALL_ID: AtomicU64 = AtomicU64::new(1);

/// The client of one flow.
#[derive(Clone)]
pub struct FlowClient {
    shared: Arc<Shared>,
    network: Arc<NetNs>,
    flow: CallFlow,
    host_name: String,
    port: u16,
}

/// The default is a POST that is answered at once.
#[derive(Clone, Copy, Default)]
struct CallOptions {
    is_get: bool,
    /// The response never ends.
    is_stream: bool,
    delay: Option<Duration>,
    /// The spaces that follow the word in a POST, and so in its answer.
    padding_bytes: usize,
}

enum ClientConnection {
    Http(http1::SendRequest<Full<Bytes>>),
    Grpc(http2::SendRequest<Full<Bytes>>),
    Tcp(BufReader<TcpStream>),
}

/// A TCP connection, or an endless response with its connection.
struct ClientStream {
    connection: ClientConnection,
    response: Option<Incoming>,
}

impl FlowClient {
    pub fn new(shared: Arc<Shared>, network: Arc<NetNs>, flow: CallFlow) -> FlowClient {
        let service = flow.service;
        let host_name = if flow.is_multi_zone {
            format!("{}.mzsvc.mesh.local", service.name)
        } else if service.zone == flow.client.zone {
            format!("{}.svc.mesh.local", service.name)
        } else {
            let zone = shared.topology.mesh_zones()[service.zone].name;
            format!("{}.svc.{zone}.mesh.local", service.name)
        };
        FlowClient {
            shared,
            network,
            flow,
            host_name,
            port: PORT,
        }
    }

    /// Sends a word on a new connection, and expects its echo.
    pub async fn call(&self, word: &str) -> Result<()> {
        in_time(self.open(word)).await.map(drop)
    }

    /// Calls and records until the run stops.
    pub async fn keep_calling(self, rounds: Arc<PermissionRounds>) {
        let interval = match self.flow.access {
            AccessSchedule::Never => DENIED_CALL_INTERVAL,
            _ => CALL_INTERVAL,
        };
        while !self.shared.stopped() {
            let succeeded = self.call_and_record().await;
            rounds.note_call(self.flow.path(), succeeded);
            sleep(interval).await;
        }
    }

    /// Returns true if the call succeeds.
    pub async fn call_and_record(&self) -> bool {
        let id = next_call_id();
        let began = self.shared.recorder.seconds();
        let result = self.call(&id.to_string()).await;

        let succeeded = result.is_ok();
        self.record_call(id, began, result);
        succeeded
    }

    /// Sends requests on one HTTP connection until it breaks or the run stops, and records its end.
    pub async fn keep_connected(self) {
        while !self.shared.stopped() {
            let began = self.shared.recorder.seconds();
            // The calls of this flow record it when no connection can be made.
            let Ok(mut connection) = in_time(self.open("hello")).await else {
                sleep(CALL_INTERVAL).await;
                continue;
            };

            let mut result = Ok(());
            while result.is_ok() && !self.shared.stopped() {
                sleep(PING_INTERVAL).await;
                let ping = self.exchange(&mut connection, "ping", CallOptions::default());
                result = in_time(ping).await;
            }

            self.record_end(None, began, result);
        }
    }

    /// Keeps a stream open whenever it may, until the run stops. Each attempt is a call.
    pub async fn keep_streaming(self) {
        while !self.shared.stopped() {
            let id = next_call_id();
            let began = self.shared.recorder.seconds();
            let mut stream = match in_time(self.open_stream(&id.to_string())).await {
                Ok(stream) => stream,
                Err(error) => {
                    self.record_call(id, began, Err(error));
                    sleep(DENIED_CALL_INTERVAL).await;
                    continue;
                }
            };
            self.record_call(id, began, Ok(()));

            let mut result = Ok(());
            while result.is_ok() && !self.shared.stopped() {
                result = in_time(self.await_data(&mut stream)).await;
            }
            self.record_end(Some(id), began, result);
        }
    }

    async fn open_stream(&self, word: &str) -> Result<ClientStream> {
        if self.flow.service.protocol == ServiceProtocol::Tcp {
            return Ok(ClientStream {
                connection: self.open(word).await?,
                response: None,
            });
        }

        let options = CallOptions {
            is_stream: true,
            ..CallOptions::default()
        };
        let mut connection = self.connect().await?;
        let response = connection.send(self.request(word, options)?).await?;
        ensure!(
            response.status().is_success(),
            "{}",
            response.status().as_u16()
        );
        grpc::ensure_no_error(response.headers())?;
        Ok(ClientStream {
            connection,
            response: Some(response.into_body()),
        })
    }

    /// Returns when the application has sent more on the stream.
    async fn await_data(&self, stream: &mut ClientStream) -> Result<()> {
        let Some(response) = &mut stream.response else {
            sleep(CALL_INTERVAL).await;
            return self
                .exchange(&mut stream.connection, "ping", CallOptions::default())
                .await;
        };

        let frame = response.frame().await.context("closed")??;
        ensure!(frame.is_data(), "it ended with {:?}", frame.trailers_ref());
        Ok(())
    }

    fn record_end(&self, stream: Option<u64>, began: Seconds, result: Result<()>) {
        self.shared
            .recorder
            .note(MeshEvent::Connection(HeldConnection {
                path: self.flow.path(),
                began,
                stream,
                error: result.err().map(|error| format!("{error:#}")),
            }));
    }

    fn record_call(&self, id: u64, began: Seconds, result: Result<()>) {
        self.shared.recorder.note(MeshEvent::Call(ClientCall {
            id,
            path: self.flow.path(),
            began,
            error: result.err().map(|error| format!("{error:#}")),
        }));
    }

    async fn open(&self, word: &str) -> Result<ClientConnection> {
        let mut connection = self.connect().await?;
        self.exchange(&mut connection, word, CallOptions::default())
            .await?;
        Ok(connection)
    }

    async fn connect(&self) -> Result<ClientConnection> {
        let address = resolve(&self.network, &self.host_name)
            .await
            .context("lookup")?;
        let stream = self
            .network
            .connect(address, self.port)
            .await
            .context("connect")?;
        Ok(match self.flow.service.protocol {
            ServiceProtocol::Tcp => ClientConnection::Tcp(BufReader::new(stream)),
            ServiceProtocol::Http => {
                let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
                tokio::spawn(driver);
                ClientConnection::Http(sender)
            }
            ServiceProtocol::Grpc => {
                let (sender, driver) =
                    http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
                tokio::spawn(driver);
                ClientConnection::Grpc(sender)
            }
        })
    }

    async fn exchange(
        &self,
        connection: &mut ClientConnection,
        word: &str,
        options: CallOptions,
    ) -> Result<()> {
        let mut answer = String::new();
        match connection {
            ClientConnection::Tcp(stream) => {
                stream.write_all(format!("{word}\n").as_bytes()).await?;
                ensure!(stream.read_line(&mut answer).await? > 0, "closed");
            }
            ClientConnection::Grpc(_) => {
                let response = connection.send(self.request(word, options)?).await?;
                answer = grpc::read_answer(response).await?;
            }
            ClientConnection::Http(_) => {
                let request = self.request(word, options)?;
                let (head, body) = connection.send(request).await?.into_parts();
                answer.push_str(&String::from_utf8_lossy(&body.collect().await?.to_bytes()));
                ensure!(
                    head.status.is_success(),
                    "{} {answer}",
                    head.status.as_u16()
                );
            }
        }
        ensure!(answer.trim_end() == word, "the answer is {answer:?}");
        Ok(())
    }

    fn request(&self, word: &str, options: CallOptions) -> Result<Request<Full<Bytes>>> {
        let authority = format!("{}:{}", self.host_name, self.port);
        let mut request = Request::builder();
        if options.is_stream {
            request = request.header(STREAM_HEADER, "true");
        }
        if self.flow.service.protocol == ServiceProtocol::Grpc {
            return grpc::request(request, &authority, word);
        }

        request = request.uri(format!("/{word}")).header("host", authority);
        if let Some(delay) = options.delay {
            request = request
                .header(CLIENT_HEADER, self.flow.client.name)
                .header(DELAY_HEADER, delay.as_millis().to_string());
        }

        Ok(if options.is_get {
            request.body(Full::default())?
        } else {
            request.method(Method::POST).body(Full::from(
                word.to_owned() + &" ".repeat(options.padding_bytes),
            ))?
        })
    }
}

/// Asks for the A record of a name.
pub async fn resolve(network: &NetNs, host_name: &str) -> Result<Ipv4Addr> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in host_name.split('.') {
        query.push(u8::try_from(label.len())?);
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, 1, 0, 1]);

    let socket = UdpSocket::from_std(network.udp_socket()?)?;
    socket.connect((net::SWITCH_ADDRESS, 53)).await?;
    socket.send(&query).await?;
    let mut answer = [0; 512];
    let size = socket.recv(&mut answer).await?;

    ensure!(
        answer[6..8] != [0, 0],
        "response code {} without an address",
        answer[3] & 15
    );
    let last_record = answer[..size].last_chunk::<4>().context("a short answer")?;
    Ok(Ipv4Addr::from(*last_record))
}

impl ClientConnection {
    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        match self {
            ClientConnection::Http(sender) => {
                sender.ready().await?;
                Ok(sender.send_request(request).await?)
            }
            ClientConnection::Grpc(sender) => {
                sender.ready().await?;
                Ok(sender.send_request(request).await?)
            }
            ClientConnection::Tcp(_) => bail!("a TCP connection takes no requests"),
        }
    }
}

fn next_call_id() -> u64 {
    NEXT_CALL_ID.fetch_add(1, Ordering::Relaxed)
}

async fn in_time<T>(attempt: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(TIMEOUT, attempt).await.context("no answer")?
}
