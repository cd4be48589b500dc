//! Closes the connection of a proxy whose machine has stopped answering.
//!
//! The evidence is the kernel's: a machine answers TCP's probes and retransmissions even while its
//! Envoy is too busy to read, and this kernel goes on asking while the control plane is paused.
//! `TCP_USER_TIMEOUT` is no substitute, since it also ends a connection whose window is full.
//!
//! Every read postpones the check, and Envoy pings every 10 s. With the default timeout, an idle
//! connection therefore costs one probe in that time, and neither a system call nor a wake-up. Only
//! an acknowledgement shows that the network works in both directions, so a few writes a second are
//! checked for one.

use ikada_net::socket_info::tcp_info;
use ikada_proxies::Liveness;
use nix::{
    libc,
    sys::socket::{setsockopt, sockopt},
};
use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    os::fd::AsRawFd,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{Instant, Sleep, sleep},
};

/// The time between two probes, and between two checks of a connection that does not answer.
const RECHECK: Duration = Duration::from_secs(1);
/// The time in which a sampled write must be acknowledged.
const ROUND_TRIP: Duration = Duration::from_millis(500);
/// How late the kernel may send the first probe.
const SLACK: Duration = Duration::from_millis(1500);
/// One packet without an answer may just be on its way.
const MIN_UNANSWERED: u16 = 2;
/// The state of a connection that neither side has closed, in `tcp_info`.
const TCP_ESTABLISHED: u8 = 1;

/// A connection that is watched if its listener has a [`Liveness`].
pub struct Watched {
    stream: TcpStream,
    watch: Option<Box<Watch>>,
}

struct Watch {
    liveness: Arc<Liveness>,
    peer: SocketAddr,
    is_local: bool,
    check: Pin<Box<Sleep>>,
    evidence: Evidence,
    /// The time of a write whose acknowledgement the next check looks for.
    sample: Option<Instant>,
}

/// What is known about a silent connection.
#[derive(Clone, Copy)]
enum Evidence {
    /// The node itself may be cut off.
    None,
    /// Another machine was heard when this many packets had no answer.
    Witnessed(u16),
    /// One more packet was sent since. It is lost if the next check finds no answer.
    Repeated,
}

/// What the kernel knows of the other side.
#[derive(Default)]
struct Answers {
    silence: Duration,
    /// The probes and retransmissions since its last answer.
    unanswered: u16,
    /// It has acknowledged everything that was written.
    has_all: bool,
    /// Its last packet was the answer to a probe.
    is_probed: bool,
}

/// Whether the client has left, even if what it sent before is still unread.
pub fn is_closed(stream: &TcpStream) -> bool {
    tcp_info(stream).is_some_and(|info| info.tcpi_state != TCP_ESTABLISHED)
}

/// The connections that wait in the kernel's queue of a listener.
pub fn unaccepted(listener: &TcpListener) -> usize {
    tcp_info(listener).map_or(0, |info| info.tcpi_unacked as usize)
}

#[expect(unsafe_code, reason = "nix has no wrapper for TIOCOUTQ")]
fn answers(stream: &TcpStream) -> Option<Answers> {
    let info = tcp_info(stream)?;
    let mut queued: libc::c_int = 0;
    // SAFETY: the kernel writes one `int`, and the stream keeps the socket open.
    let result = unsafe { libc::ioctl(stream.as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };

    let [ack, data] = [info.tcpi_last_ack_recv, info.tcpi_last_data_recv]
        .map(|millis| Duration::from_millis(millis.into()));
    (result == 0).then(|| Answers {
        silence: ack.min(data),
        unanswered: u16::from(info.tcpi_probes) + u16::from(info.tcpi_retransmits),
        has_all: queued == 0,
        is_probed: ack + RECHECK < data,
    })
}

impl Watched {
    pub fn new(stream: TcpStream, peer: SocketAddr, liveness: Option<&Arc<Liveness>>) -> Self {
        let watch = liveness
            .filter(|liveness| !liveness.timeout().is_zero())
            .map(|liveness| {
                let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
                setsockopt(
                    &stream,
                    sockopt::TcpKeepIdle,
                    &seconds(first_probe(liveness)),
                )
                .ok();
                setsockopt(&stream, sockopt::TcpKeepInterval, &seconds(RECHECK)).ok();
                // The kernel gives up by itself only when no other machine is heard.
                let limit = super::UNACKNOWLEDGED.max(seconds(2 * liveness.timeout()));
                setsockopt(
                    &stream,
                    sockopt::TcpUserTimeout,
                    &limit.saturating_mul(1000),
                )
                .ok();
                let is_local = stream
                    .local_addr()
                    .is_ok_and(|own| own.ip().to_canonical() == peer.ip());
                if !is_local {
                    liveness.count_remote(true);
                }
                Box::new(Watch {
                    liveness: liveness.clone(),
                    peer,
                    is_local,
                    check: Box::pin(sleep(first_check(liveness))),
                    evidence: Evidence::None,
                    sample: None,
                })
            });
        Watched { stream, watch }
    }
}

/// The silence after which the kernel probes.
fn first_probe(liveness: &Liveness) -> Duration {
    liveness.timeout() * 2 / 5
}

/// The silence after which the connection is checked.
fn first_check(liveness: &Liveness) -> Duration {
    liveness.timeout() * 4 / 5
}

impl Watch {
    fn received(&mut self, at: Instant) {
        self.evidence = Evidence::None;
        if self.sample.is_none() {
            self.check.as_mut().reset(at + first_check(&self.liveness));
        }
    }

    fn writing(&mut self) {
        let now = Instant::now();
        if self.sample.is_none()
            && matches!(self.evidence, Evidence::None)
            && self.liveness.wants_sample(self.is_local, now)
        {
            self.sample = Some(now);
            self.check.as_mut().reset(now + ROUND_TRIP);
        }
    }

    /// Checks the connection, and sets the time of the next check.
    fn is_dead(&mut self, stream: &TcpStream) -> bool {
        let now = Instant::now();
        let Answers {
            silence,
            unanswered,
            has_all,
            is_probed,
        } = answers(stream).unwrap_or_default();
        let last = now.checked_sub(silence).unwrap_or(now);
        if let Some(at) = self
            .sample
            .take()
            .or(is_probed.then_some(last))
            .filter(|_| has_all)
        {
            self.liveness.heard(self.is_local, at);
        }
        if silence + RECHECK < first_check(&self.liveness) {
            self.received(last);
            return false;
        }
        self.check.as_mut().reset(now + RECHECK);
        if unanswered < MIN_UNANSWERED {
            self.evidence = Evidence::None;
            return false;
        }
        let is_dead = matches!(self.evidence, Evidence::Repeated)
            && silence + RECHECK / 2 >= self.liveness.timeout();
        self.liveness.silent(self.peer);
        self.evidence = match self.evidence {
            // Whatever has cut this connection did so before its first probe.
            Evidence::None
                if self
                    .liveness
                    .is_reached_since(last + first_probe(&self.liveness) + SLACK) =>
            {
                Evidence::Witnessed(unanswered)
            }
            Evidence::Witnessed(before) if unanswered != before => Evidence::Repeated,
            same => same,
        };
        is_dead
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if !self.is_local {
            self.liveness.count_remote(false);
        }
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Watched { stream, watch } = self.get_mut();
        let before = buf.filled().len();
        let read = Pin::new(&mut *stream).poll_read(cx, buf);
        let Some(watch) = watch else { return read };
        if read.is_pending() {
            while watch.check.as_mut().poll(cx).is_ready() {
                if watch.is_dead(stream) {
                    tracing::info!(
                        peer = %watch.peer,
                        "the machine of a proxy does not answer; closing its connection"
                    );
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
            }
        } else if buf.filled().len() > before {
            watch.received(Instant::now());
        } else if answers(stream).is_some_and(|answers| answers.unanswered >= MIN_UNANSWERED) {
            // The proxy has given up, because nothing of this node reaches it.
            watch.liveness.silent(watch.peer);
        }
        read
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.watch.iter_mut().for_each(|watch| watch.writing());
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.watch.iter_mut().for_each(|watch| watch.writing());
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpSocket},
        task::JoinHandle,
        time::timeout,
    };

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Makes the kernel drop every packet for this socket, as a machine without power does.
    /// It demands a TTL that no packet has, because newer kernels let only root attach a filter.
    #[expect(unsafe_code, reason = "nix has no wrapper for IP_MINTTL")]
    fn cut(stream: &TcpStream) {
        let ttl: libc::c_int = 255;
        let length = libc::socklen_t::try_from(size_of_val(&ttl)).unwrap();
        // SAFETY: the kernel copies the value, which lives until the call returns.
        let result = unsafe {
            libc::setsockopt(
                stream.as_raw_fd(),
                libc::IPPROTO_IP,
                libc::IP_MINTTL,
                (&raw const ttl).cast(),
                length,
            )
        };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
    }

    /// Returns the socket of a machine, and the task that serves it until its connection fails. The
    /// task first sends this many bytes, and then answers each byte.
    async fn connect(
        liveness: &Arc<Liveness>,
        machine: u8,
        bytes: usize,
    ) -> (TcpStream, JoinHandle<io::Error>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket
            .bind(SocketAddr::from(([127, 0, 0, machine], 0)))
            .unwrap();
        let client = socket
            .connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        super::super::keep_alive(&stream);
        let (mut reader, mut writer) = tokio::io::split(Watched::new(stream, peer, Some(liveness)));
        let serve = async move {
            let mut answer = vec![0; bytes];
            loop {
                if let Err(error) = tokio::try_join!(writer.write_all(&answer), reader.read_u8()) {
                    return error;
                }
                answer = vec![0];
            }
        };
        (client, tokio::spawn(serve))
    }

    #[tokio::test]
    async fn a_client_that_has_left_is_recognized_before_its_bytes_are_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        client.write_all(b"hello").await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        assert!(!is_closed(&stream));
        assert_eq!(unaccepted(&listener), 0);

        drop(client);

        let closed = async {
            while !is_closed(&stream) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(60), closed).await.unwrap();
    }

    #[tokio::test]
    async fn only_a_machine_that_stays_silent_while_another_is_heard_is_dead() {
        let liveness = Arc::new(Liveness::new(TIMEOUT));
        let idle = connect(&liveness, 2, 0).await;
        let busy = connect(&liveness, 3, 1).await;
        cut(&idle.0);
        cut(&busy.0);
        sleep(TIMEOUT).await;
        // The packets of this machine arrive, and the node's do not.
        let (mut deaf, _of_deaf) = connect(&liveness, 6, 0).await;
        cut(&deaf);
        deaf.write_u8(0).await.unwrap();
        sleep(TIMEOUT).await;
        assert!(
            !idle.1.is_finished() && !busy.1.is_finished(),
            "a node that hears nobody may be the one that is cut off"
        );

        // This one never reads, so its window is full. Its kernel still answers.
        let (_stuck, of_stuck) = connect(&liveness, 4, 32 << 20).await;
        let (_healthy, of_healthy) = connect(&liveness, 5, 0).await;
        for served in [idle.1, busy.1] {
            assert_eq!(
                timeout(Duration::from_secs(60), served)
                    .await
                    .unwrap()
                    .unwrap()
                    .kind(),
                io::ErrorKind::TimedOut
            );
        }
        sleep(TIMEOUT).await;
        assert!(!of_stuck.is_finished() && !of_healthy.is_finished());
    }
}
