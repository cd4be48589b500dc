//! Moves the bytes of a call in both directions.
//!
//! A chunk is read into the thread's buffer and written at once. A call keeps only what the
//! receiver has not taken, and reads no more until that is gone.
//!
//! Each direction ends by itself. Anything else is a failure, and both ends are dropped: a TCP
//! connection is then reset, and a tunnel is closed without `close_notify`, which its other side
//! takes for a failure too. A call that succeeds has read both ends to their last byte, so closing
//! them causes no reset.

use crate::{transport::check_silence, tunnel::Tunnel};
use socket2::SockRef;
use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::atomic::{AtomicUsize, Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, sleep},
};

const CHUNK_BYTES: usize = 64 * 1024;
/// While many receivers are blocked, chunks are small. That bounds what their calls keep.
const SMALL_CHUNK_BYTES: usize = 8 * 1024;
const MANY_BLOCKED: usize = 512;
/// After this many chunks in one direction, other calls get their turn.
const CHUNKS_PER_TURN: usize = 4;

/// How often the ends of a call are checked for a peer that has stopped answering.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while an end is not being read, because no read would show its reset.
const UNREAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

static BLOCKED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static CHUNK: RefCell<Box<[u8]>> = RefCell::new(vec![0; CHUNK_BYTES].into());
}

pub(crate) fn chunk_bytes() -> usize {
    if BLOCKED.load(Ordering::Relaxed) < MANY_BLOCKED {
        CHUNK_BYTES
    } else {
        SMALL_CHUNK_BYTES
    }
}

/// One of the two connections of a call.
pub(crate) enum CallEnd {
    Plain(TcpStream),
    Tunnel(Tunnel),
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

impl CallEnd {
    /// The connection will be reset unless its call succeeds, even if the process is killed.
    pub fn plain(stream: TcpStream) -> CallEnd {
        SockRef::from(&stream).set_linger(Some(Duration::ZERO)).ok();
        CallEnd::Plain(stream)
    }

    fn stream(&mut self) -> Pin<&mut dyn Stream> {
        match self {
            CallEnd::Plain(stream) => Pin::new(stream),
            CallEnd::Tunnel(tunnel) => Pin::new(&mut *tunnel.tls),
        }
    }

    /// `writing` is the direction to this end. Once that has ended, the peer may be gone while its
    /// own bytes are still passed on.
    fn check(&self, writing: &Direction) -> io::Result<()> {
        let tcp = match self {
            CallEnd::Plain(stream) => Some(stream),
            CallEnd::Tunnel(tunnel) => tunnel.tls.get_ref().0.tcp(),
        };
        tcp.map_or(Ok(()), check_silence)?;

        match self {
            _ if writing.phase == Phase::Ended => Ok(()),
            CallEnd::Plain(stream) => stream.take_error()?.map_or(Ok(()), Err),
            CallEnd::Tunnel(tunnel) => tunnel.tls.get_ref().0.check_open(),
        }
    }

    fn close(self) {
        if let CallEnd::Plain(stream) = self {
            SockRef::from(&stream).set_linger(None).ok();
        }
    }
}

pub(crate) async fn carry(mut caller: CallEnd, mut callee: CallEnd) {
    let mut request = Direction::default();
    let mut response = Direction::default();
    let mut check = pin!(sleep(CHECK_INTERVAL));
    let mut is_check_soon = false;

    let outcome: io::Result<()> = poll_fn(|cx| {
        // What has arrived in one direction is passed on even if the other has failed.
        let sent = request.poll_copy(cx, &mut caller, &mut callee);
        let answered = response.poll_copy(cx, &mut callee, &mut caller);
        if sent?.is_ready() & answered?.is_ready() {
            return Poll::Ready(Ok(()));
        }

        loop {
            if !is_check_soon && !(request.is_reading() && response.is_reading()) {
                is_check_soon = true;
                check.as_mut().reset(Instant::now() + UNREAD_CHECK_INTERVAL);
            }
            ready!(check.as_mut().poll(cx));

            callee.check(&request)?;
            caller.check(&response)?;
            is_check_soon = false;
            check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
    })
    .await;

    match outcome {
        Ok(()) => [caller, callee].into_iter().for_each(CallEnd::close),
        Err(error) => tracing::debug!(%error, "a call in a tunnel was reset"),
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    /// The sender has half-closed, and the receiver does not know it yet.
    Ending,
    Ended,
}

/// Counts in [`BLOCKED`] while it exists.
struct BlockedMark;

impl BlockedMark {
    fn new() -> BlockedMark {
        BLOCKED.fetch_add(1, Ordering::Relaxed);
        BlockedMark
    }
}

impl Drop for BlockedMark {
    fn drop(&mut self) {
        BLOCKED.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct Direction {
    phase: Phase,
    /// The rest of a chunk, of which the receiver has taken `sent` bytes since.
    rest: Vec<u8>,
    sent: usize,
    blocked: Option<BlockedMark>,
}

impl Direction {
    fn is_reading(&self) -> bool {
        self.phase == Phase::Open && self.blocked.is_none()
    }

    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut CallEnd,
        to: &mut CallEnd,
    ) -> Poll<io::Result<()>> {
        for _ in 0..CHUNKS_PER_TURN {
            if self.phase == Phase::Ended {
                return Poll::Ready(Ok(()));
            }
            if self.blocked.is_some() {
                ready!(self.poll_write_rest(cx, to))?;
                self.blocked = None;
            }

            if self.phase == Phase::Ending {
                ready!(to.stream().poll_shutdown(cx))?;
                self.phase = Phase::Ended;
                return Poll::Ready(Ok(()));
            }
            ready!(CHUNK.with_borrow_mut(|chunk| self.poll_chunk(cx, from, to, chunk)))?;
        }

        // Unlike a plain wake-up, this lets the runtime look for other sockets' events first.
        let _ = pin!(tokio::task::yield_now()).poll(cx);
        Poll::Pending
    }

    /// Is pending if the sender has no more for now, and the receiver has taken everything.
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut CallEnd,
        to: &mut CallEnd,
        chunk: &mut [u8],
    ) -> Poll<io::Result<()>> {
        let mut chunk = ReadBuf::new(&mut chunk[..chunk_bytes()]);
        let mut read = Poll::Ready(Ok(()));
        while matches!(read, Poll::Ready(Ok(()))) && chunk.remaining() > 0 {
            let before = chunk.remaining();
            read = from.stream().poll_read(cx, &mut chunk);
            if matches!(read, Poll::Ready(Ok(()))) && chunk.remaining() == before {
                self.phase = Phase::Ending;
                break;
            }
        }

        let mut sent = 0;
        if !chunk.filled().is_empty() && poll_write(cx, to, chunk.filled(), &mut sent)?.is_pending()
        {
            self.rest = chunk.filled()[sent..].to_vec();
            self.blocked = Some(BlockedMark::new());
            if read.is_pending() {
                return Poll::Ready(Ok(()));
            }
        }
        read
    }

    fn poll_write_rest(&mut self, cx: &mut Context<'_>, to: &mut CallEnd) -> Poll<io::Result<()>> {
        ready!(poll_write(cx, to, &self.rest, &mut self.sent))?;
        self.rest = Vec::new();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }
}

/// Writes and flushes the bytes from `sent` on, and advances that.
fn poll_write(
    cx: &mut Context<'_>,
    to: &mut CallEnd,
    bytes: &[u8],
    sent: &mut usize,
) -> Poll<io::Result<()>> {
    while *sent < bytes.len() {
        match ready!(to.stream().poll_write(cx, &bytes[*sent..]))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => *sent += written,
        }
    }
    to.stream().poll_flush(cx)
}
