//! A load balancer in front of open ingresses. It records what closed ingresses send.

use anyhow::{Context, Result};
use ikada_harness::WAIT_LIMIT;
use std::{io, net::SocketAddr};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

pub struct Balancer {
    pub address: SocketAddr,
    /// All that the client has sent, of the longest connection that has ended.
    recording: watch::Sender<Vec<u8>>,
    _task: AbortOnDropHandle<()>,
}

impl Balancer {
    /// Passes connections to the backends in turn, and skips one that refuses.
    pub async fn start(mut backends: Vec<SocketAddr>) -> Result<Balancer> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let recording = watch::Sender::new(Vec::new());
        let recorder = recording.clone();

        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                backends.rotate_left(1);
                if let Ok(backend) = TcpStream::connect(backends.as_slice()).await {
                    connections.spawn(relay_and_record(client, backend, recorder.clone()));
                }
            }
        });
        Ok(Balancer {
            address,
            recording,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Waits until a connection has ended whose client has sent more than its first TLS record.
    pub async fn recorded_tunnel(&self) -> Result<Vec<u8>> {
        let mut recording = self.recording.subscribe();
        let recorded = recording.wait_for(|sent| first_record(sent).len() < sent.len());
        let sent = timeout(WAIT_LIMIT, recorded)
            .await
            .context("no tunnel has ended")??;
        Ok(sent.clone())
    }
}

/// Returns the ClientHello of a recorded connection.
pub fn first_record(sent: &[u8]) -> &[u8] {
    let [_, _, _, high, low, ..] = *sent else {
        return sent;
    };
    let length = 5 + usize::from(u16::from_be_bytes([high, low]));
    sent.get(..length).unwrap_or(sent)
}

async fn relay_and_record(client: TcpStream, backend: TcpStream, longest: watch::Sender<Vec<u8>>) {
    let mut sent = Vec::new();
    relay(client, backend, &mut sent).await.ok();
    longest.send_modify(|longest| {
        if sent.len() > longest.len() {
            *longest = sent;
        }
    });
}

async fn relay(
    mut client: TcpStream,
    mut backend: TcpStream,
    sent: &mut Vec<u8>,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    backend.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_backend, mut to_backend) = backend.split();

    let upload = async {
        let mut chunk = [0; 4096];
        while let read @ 1.. = from_client.read(&mut chunk).await? {
            sent.extend(&chunk[..read]);
            to_backend.write_all(&chunk[..read]).await?;
        }
        to_backend.shutdown().await
    };
    let download = async {
        tokio::io::copy(&mut from_backend, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(upload, download).map(drop)
}
