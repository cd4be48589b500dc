//! The upstream name servers, which get all queries that are not for names of the mesh.
//!
//! They are tried in order, as resolv.conf(5) specifies. The next server is asked only after the
//! one before has failed or timed out, because a later server, often a public one, may not know the
//! names of the first or may have other addresses for them.

use super::records::{HEADER, is_question};
use ikada_dp_common::host::{self, Family};
use parking_lot::Mutex;
use std::{
    collections::HashSet,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

/// Time for all servers together. Clients give up on a query after five seconds.
const TIMEOUT: Duration = Duration::from_millis(4600);
/// Time for a server that is known to be down, unless it is the last one.
const DOWN_TIMEOUT: Duration = Duration::from_millis(400);
/// The resolver of the C library also uses only the first three servers.
const MAX_SERVERS: usize = 3;
/// A query for the root's NS records. Any response to it, even REFUSED, shows that a server is up.
const PROBE: &[u8] = b"\x1c\xda\x01\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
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
    health: Arc<Mutex<Health>>,
    timeout: Duration,
}

#[derive(Default)]
struct Health {
    /// Servers that have answered neither a query nor the probe after it.
    down: HashSet<SocketAddr>,
    probing: HashSet<SocketAddr>,
}

impl Upstream {
    pub fn new(given: Vec<SocketAddr>, file: PathBuf) -> Upstream {
        Upstream {
            given,
            file,
            read: Mutex::default(),
            health: Arc::default(),
            timeout: TIMEOUT,
        }
    }

    /// In the order in which they are asked.
    pub fn servers(&self) -> Vec<SocketAddr> {
        if !self.given.is_empty() {
            return self.given.clone();
        }
        let mut read = self.read.lock();
        let old = read
            .take_if(|(at, _)| at.elapsed() > FILE_AGE)
            .map(|(_, servers)| servers);
        // The file is missing or empty for a moment while it is rewritten.
        let fresh = || {
            host::name_servers(&self.file)
                .ok()
                .filter(|servers| !servers.is_empty())
                .or(old)
                .unwrap_or_default()
        };
        read.get_or_insert_with(|| (Instant::now(), fresh()))
            .1
            .clone()
    }

    /// The response of the first server that gives a usable one, unchanged. If none does, the last
    /// error response.
    pub async fn ask(
        &self,
        servers: &[SocketAddr],
        question: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let start = Instant::now();
        let servers = &servers[..servers.len().min(MAX_SERVERS)];
        let mut failure = None;
        for (place, server) in servers.iter().enumerate() {
            let left = self.timeout.saturating_sub(start.elapsed());
            let limit = match (
                place + 1 == servers.len(),
                self.health.lock().down.contains(server),
            ) {
                (true, _) => left,
                (false, true) => DOWN_TIMEOUT.min(left / 4),
                (false, false) => left * 3 / 4,
            };
            match timeout(limit, exchange(*server, question, transport)).await {
                Ok(Ok(answer)) => {
                    self.health.lock().down.remove(server);
                    if !FAILURES.contains(&(answer[3] & 0x0f)) {
                        return Some(answer);
                    }
                    failure = Some(answer);
                }
                Ok(Err(e)) => {
                    tracing::debug!(
                        %server,
                        "a DNS query to the name server failed: {e}"
                    )
                }
                Err(_) => self.probe(*server),
            }
        }
        failure
    }

    /// Finds out in the background whether a server that timed out is down, or was only slow to
    /// resolve one name.
    fn probe(&self, server: SocketAddr) {
        if !self.health.lock().probing.insert(server) {
            return;
        }
        let health = self.health.clone();
        let limit = self.timeout;
        tokio::spawn(async move {
            let is_up = matches!(
                timeout(limit, exchange(server, PROBE, Transport::Udp)).await,
                Ok(Ok(_))
            );
            let mut health = health.lock();
            health.probing.remove(&server);
            if is_up {
                health.down.remove(&server);
            } else if health.down.insert(server) {
                tracing::warn!(
                    %server,
                    "the name server does not respond; the next one is tried sooner until it does"
                );
            }
        });
    }
}

async fn exchange(
    server: SocketAddr,
    question: &[u8],
    transport: Transport,
) -> io::Result<Vec<u8>> {
    let fits = |answer: &Vec<u8>| {
        answer.len() >= HEADER && !is_question(answer) && question.starts_with(&answer[..2])
    };
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, question).await?;
        return Some(read_message(&mut stream).await?)
            .filter(fits)
            .ok_or_else(|| io::ErrorKind::InvalidData.into());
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
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const QUERY: &[u8] = b"ab\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01\0\x01";

    /// A name server whose responses have this code and end in `mark`. `delay` gives `None` for a
    /// query that it ignores.
    async fn server(
        code: u8,
        mark: u8,
        delay: impl Fn(&[u8]) -> Option<Duration> + Send + 'static,
    ) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut query).await {
                let Some(delay) = delay(&query[..length]) else {
                    continue;
                };
                tokio::time::sleep(delay).await;
                socket
                    .send_to(
                        &[
                            &query[..2],
                            &[0x81, 0x80 | code],
                            &query[4..length],
                            &[mark],
                        ]
                        .concat(),
                        client,
                    )
                    .await
                    .unwrap();
            }
        });
        address
    }

    fn upstream(timeout: Duration) -> Upstream {
        Upstream {
            timeout,
            ..Upstream::new(Vec::new(), PathBuf::new())
        }
    }

    async fn mark(upstream: &Upstream, servers: &[SocketAddr]) -> Option<u8> {
        upstream.ask(servers, QUERY, Transport::Udp).await?.pop()
    }

    async fn until(condition: impl Fn() -> bool) {
        let wait = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(30), wait).await.unwrap();
    }

    #[tokio::test]
    async fn a_later_server_is_not_asked_while_the_first_may_still_answer() {
        let queries = Arc::new(AtomicUsize::new(0));
        let counter = queries.clone();
        let slow = server(0, 1, |_| Some(DOWN_TIMEOUT + Duration::from_millis(100))).await;
        // It would give another address, not NXDOMAIN.
        let public = server(0, 2, move |_| {
            Some(counter.fetch_add(1, Ordering::Relaxed)).map(|_| Duration::ZERO)
        })
        .await;
        let upstream = upstream(Duration::from_secs(60));
        assert_eq!(
            (
                mark(&upstream, &[slow, public]).await,
                queries.load(Ordering::Relaxed)
            ),
            (Some(1), 0)
        );
        let nxdomain = server(3, 3, |_| Some(Duration::ZERO)).await;
        let refusing = server(5, 5, |_| Some(Duration::ZERO)).await;
        assert_eq!(mark(&upstream, &[nxdomain, public]).await, Some(3));
        assert_eq!(mark(&upstream, &[refusing, public]).await, Some(2));
        assert_eq!(mark(&upstream, &[refusing]).await, Some(5));
    }

    #[tokio::test]
    async fn a_server_is_down_only_while_it_ignores_the_probe_too() {
        let answers_probes = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let switch = answers_probes.clone();
        let first = server(0, 1, move |query| {
            (query == PROBE && switch.load(Ordering::Relaxed)).then_some(Duration::ZERO)
        })
        .await;
        let servers = [first, server(0, 2, |_| Some(Duration::ZERO)).await];
        let mut upstream = upstream(Duration::from_millis(100));
        mark(&upstream, &servers).await;
        until(|| upstream.health.lock().down.contains(&first)).await;
        // Waiting the usual time for the first server would now outlast the test.
        upstream.timeout = Duration::from_secs(3600);
        answers_probes.store(true, Ordering::Relaxed);
        assert_eq!(
            timeout(Duration::from_secs(30), mark(&upstream, &servers)).await,
            Ok(Some(2))
        );
        until(|| !upstream.health.lock().down.contains(&first)).await;
    }
}
