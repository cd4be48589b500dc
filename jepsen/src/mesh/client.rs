//! The clients. They call services by name from their hosts, so their sidecars get the lookups and
//! the connections.

mod concurrent;

use super::{
    application::{CLIENT_HEADER, DELAY_HEADER},
    layout::{AccessSchedule, CallFlow, PORT, ServiceProtocol},
    permissions::PermissionRounds,
};
use crate::{
    bed::{net, sys::NetNs},
    facts::{ClientCall, HeldConnection, MeshEvent, Seconds},
    workload::Shared,
};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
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
}

/// The default is a POST that is answered at once.
#[derive(Clone, Copy, Default)]
struct CallOptions {
    is_get: bool,
    delay: Option<Duration>,
}

enum ClientConnection {
    Http(http1::SendRequest<Full<Bytes>>),
    Tcp(BufReader<TcpStream>),
}

impl FlowClient {
    pub fn new(shared: Arc<Shared>, network: Arc<NetNs>, flow: CallFlow) -> FlowClient {
        let service = flow.service;
        let host_name = if flow.load.is_some() {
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
            let id = next_call_id();
            let began = self.shared.recorder.seconds();
            let result = self.call(&id.to_string()).await;

            rounds.note_call(self.flow.path(), result.is_ok());
            self.record_call(id, began, result);
            sleep(interval).await;
        }
    }

    /// Uses one connection until it breaks or the run stops, and records its end.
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

            self.shared
                .recorder
                .note(MeshEvent::Connection(HeldConnection {
                    path: self.flow.path(),
                    began,
                    error: result.err().map(|error| format!("{error:#}")),
                }));
        }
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
        let address = self.resolve().await.context("lookup")?;
        let stream = self
            .network
            .connect(address, PORT)
            .await
            .context("connect")?;
        Ok(match self.flow.service.protocol {
            ServiceProtocol::Tcp => ClientConnection::Tcp(BufReader::new(stream)),
            ServiceProtocol::Http => {
                let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
                tokio::spawn(driver);
                ClientConnection::Http(sender)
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
            ClientConnection::Http(sender) => {
                let request = self.request(word, options)?;
                sender.ready().await?;
                let (head, body) = sender.send_request(request).await?.into_parts();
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
        let mut request = Request::builder()
            .uri(format!("/{word}"))
            .header("host", format!("{}:{PORT}", self.host_name));
        if let Some(delay) = options.delay {
            request = request
                .header(CLIENT_HEADER, self.flow.client.name)
                .header(DELAY_HEADER, delay.as_millis().to_string());
        }

        Ok(if options.is_get {
            request.body(Full::default())?
        } else {
            request
                .method(Method::POST)
                .body(Full::from(word.to_owned()))?
        })
    }

    /// Asks for the service's A record.
    async fn resolve(&self) -> Result<Ipv4Addr> {
        let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in self.host_name.split('.') {
            query.push(u8::try_from(label.len())?);
            query.extend(label.as_bytes());
        }
        query.extend([0, 0, 1, 0, 1]);

        let socket = UdpSocket::from_std(self.network.udp_socket()?)?;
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
}

fn next_call_id() -> u64 {
    NEXT_CALL_ID.fetch_add(1, Ordering::Relaxed)
}

async fn in_time<T>(attempt: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(TIMEOUT, attempt).await.context("no answer")?
}
