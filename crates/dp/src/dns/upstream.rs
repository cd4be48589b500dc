//! The machine's name servers, which get the questions that are not about the mesh.

use super::records::{HEADER, is_question};
use crate::host::{self, Family};
use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};

/// Less than the five seconds after which clients ask again.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The next server is asked too when there is no good answer after this.
const HEAD_START: Duration = Duration::from_millis(400);
/// DHCP and VPNs rewrite the file, so it is read again after this.
const FILE_AGE: Duration = Duration::from_secs(5);
/// SERVFAIL, NOTIMP and REFUSED: another server may know better.
const FAILURES: [u8; 3] = [2, 4, 5];

/// How a question came, and so how it is handed on.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Servers that were given, else those of a file.
pub struct Upstream {
    given: Vec<SocketAddr>,
    file: PathBuf,
    read: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
}

impl Upstream {
    pub fn new(given: Vec<SocketAddr>, file: PathBuf) -> Upstream {
        Upstream { given, file, read: Mutex::default() }
    }

    /// In the order in which they are asked.
    pub fn servers(&self) -> Vec<SocketAddr> {
        if !self.given.is_empty() {
            return self.given.clone();
        }
        let mut read = self.read.lock();
        let old = read.take_if(|(at, _)| at.elapsed() > FILE_AGE).map(|(_, servers)| servers);
        // The file is missing or empty for a moment while it is rewritten.
        let fresh = || host::name_servers(&self.file).ok().filter(|servers| !servers.is_empty()).or(old).unwrap_or_default();
        read.get_or_insert_with(|| (Instant::now(), fresh())).1.clone()
    }
}

/// The first good answer of the first three servers, else a bad one. It is passed back as it is.
pub async fn ask(servers: &[SocketAddr], question: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let attempt = |(place, server): (u32, SocketAddr)| {
        timeout(TIMEOUT, async move {
            if place > 0 {
                sleep(HEAD_START * place).await;
            }
            exchange(server, question, transport).await
        })
    };
    let mut attempts: FuturesUnordered<_> = (0..3).zip(servers.iter().copied()).map(attempt).collect();
    let mut failure = None;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(Ok(answer)) if FAILURES.contains(&(answer[3] & 0x0f)) => failure = Some(answer),
            Ok(Ok(answer)) => return Some(answer),
            other => tracing::debug!("a name server does not answer: {other:?}"),
        }
    }
    failure
}

async fn exchange(server: SocketAddr, question: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    let fits = |answer: &Vec<u8>| answer.len() >= HEADER && !is_question(answer) && question.starts_with(&answer[..2]);
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, question).await?;
        return Some(read_message(&mut stream).await?).filter(fits).ok_or_else(|| io::ErrorKind::InvalidData.into());
    }
    // A socket for each question: its random port makes answers hard to forge.
    let socket = UdpSocket::bind(Family::of(server.ip()).anywhere()).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    loop {
        let mut answer = vec![0; usize::from(u16::MAX)];
        let length = socket.recv(&mut answer).await?;
        answer.truncate(length);
        if fits(&answer) {
            return Ok(answer);
        }
    }
}

/// Over TCP a message follows its length.
pub async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// See [`read_message`].
pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
