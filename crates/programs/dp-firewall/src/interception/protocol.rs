//! The messages between a sidecar and the guard. Each is one line of JSON.
//!
//! The guard greets a connection with an answer. It then answers one [`GuardOpening`], and each
//! request in turn. The two may be of different releases during an upgrade, so unknown fields are
//! ignored.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{collections::BTreeSet, io, net::SocketAddr};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
};

/// It holds the replacement of [`super::MAX_DESTINATIONS`] IPv6 addresses by as many others.
pub const MAX_MESSAGE_BYTES: u64 = 32 << 20;

/// The first message of a connection.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuardOpening {
    /// The requests that follow are those of this workload's sidecar.
    Hello(String),
    /// Root asks the guard to read its configuration again. Nothing follows.
    Reload,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuardRequest {
    Intercept(InterceptionUpdate),
    Release,
}

/// An [`super::Interception`] whose destinations are given as a difference.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InterceptionUpdate {
    pub inbound_ports: BTreeSet<u16>,
    pub strict_ports: BTreeSet<u16>,
    pub loopback_ports: BTreeSet<u16>,
    pub takes_outside: bool,
    /// All destinations but the `added` ones are removed.
    pub is_whole: bool,
    pub added: BTreeSet<SocketAddr>,
    pub removed: Vec<SocketAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuardAnswer {
    Done,
    Failed(String),
}

/// One end of a connection.
pub struct MessageStream(BufReader<UnixStream>);

impl MessageStream {
    pub fn new(stream: UnixStream) -> MessageStream {
        MessageStream(BufReader::new(stream))
    }

    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }

    pub async fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let mut line = Vec::new();
        let mut limited = (&mut self.0).take(MAX_MESSAGE_BYTES);
        limited.read_until(b'\n', &mut line).await?;

        if line.ends_with(b"\n") {
            Ok(serde_json::from_slice(&line)?)
        } else if limited.limit() == 0 {
            let text = format!("a message has more than {MAX_MESSAGE_BYTES} bytes");
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        } else {
            Err(closed())
        }
    }

    /// Waits until the other end closes the connection, while no message is due. It is cancel-safe.
    pub async fn closed(&mut self) -> io::Error {
        self.0.fill_buf().await.err().unwrap_or_else(closed)
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")
}
