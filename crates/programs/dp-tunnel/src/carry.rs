//! Moves the bytes of a call in both directions.
//!
//! A chunk is read into the thread's buffer and written at once. A call keeps only what the
//! receiver has not taken, and reads no more until that is gone.
//!
//! Each direction ends by itself. Anything else is a failure, and both ends are dropped: a TCP
//! connection is then reset, and a tunnel is closed before its `End`, which its other side takes
//! for a failure too.

use crate::{call_stream::CallStream, silence::TICK, tunnel::Tunnel};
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
    time::{Instant, Sleep, sleep},
};

const CHUNK_BYTES: usize = 256 * 1024;
/// While many receivers are blocked, chunks are small. That bounds what their calls keep.
const SMALL_CHUNK_BYTES: usize = 8 * 1024;
const MANY_BLOCKED: usize = 128;
/// After this many chunks in one direction, other calls get their turn.
const CHUNKS_PER_TURN: usize = 2;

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
    Tunnel(CallStream),
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

impl CallEnd {
    /// The connection will be reset unless its call succeeds, even if the process is killed.
    pub fn plain(stream: TcpStream) -> CallEnd {
        SockRef::from(&stream).set_linger(Some(Duration::ZERO)).ok();
        CallEnd::Plain(stream)
    }

    pub fn tunnel(tunnel: Tunnel) -> CallEnd {
        CallEnd::Tunnel(CallStream::new(tunnel))
    }

    fn stream(&mut self) -> Pin<&mut dyn Stream> {
        match self {
            CallEnd::Plain(stream) => Pin::new(stream),
            CallEnd::Tunnel(stream) => Pin::new(stream),
        }
    }

    fn tick(&mut self, cx: &mut Context<'_>, from: &Direction, to: &Direction) -> io::Result<()> {
        match self {
            CallEnd::Tunnel(stream) => stream.tick(cx, from.blocked.is_some()),
            // A read shows a reset. After the half-close to it, a reset loses nothing.
            CallEnd::Plain(_) if from.is_reading() || to.phase == Phase::Ended => Ok(()),
            CallEnd::Plain(stream) => stream.take_error()?.map_or(Ok(()), Err),
        }
    }

    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            CallEnd::Plain(_) => Poll::Ready(Ok(())),
            CallEnd::Tunnel(stream) => stream.poll_closed(cx),
        }
    }

    fn allow_close(&self) {
        if let CallEnd::Plain(stream) = self {
            SockRef::from(stream).set_linger(None).ok();
        }
    }
}

pub(crate) async fn carry(caller: CallEnd, callee: CallEnd) {
    let mut call = Call {
        caller,
        callee,
        request: Direction::default(),
        response: Direction::default(),
        has_ended: false,
    };
    let mut tick = pin!(sleep(TICK));
    if let Err(error) = poll_fn(|cx| call.poll(cx, tick.as_mut())).await {
        tracing::debug!(%error, "a call in a tunnel has failed");
    }
}

struct Call {
    caller: CallEnd,
    callee: CallEnd,
    request: Direction,
    response: Direction,
    /// Both directions have ended, and only the tunnels remain to be closed.
    has_ended: bool,
}

impl Call {
    fn poll(&mut self, cx: &mut Context<'_>, mut tick: Pin<&mut Sleep>) -> Poll<io::Result<()>> {
        // What has arrived is read before a peer is judged to be silent.
        while self.poll_progress(cx)?.is_pending() {
            ready!(tick.as_mut().poll(cx));
            tick.as_mut().reset(Instant::now() + TICK);
            self.caller.tick(cx, &self.request, &self.response)?;
            self.callee.tick(cx, &self.response, &self.request)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_progress(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // What has arrived in one direction is passed on even if the other has failed.
        let sent = self
            .request
            .poll_copy(cx, &mut self.caller, &mut self.callee);
        let answered = self
            .response
            .poll_copy(cx, &mut self.callee, &mut self.caller);
        if sent?.is_ready() & answered?.is_ready() && !self.has_ended {
            self.has_ended = true;
            self.caller.allow_close();
            self.callee.allow_close();
        }

        let are_closed =
            self.caller.poll_closed(cx)?.is_ready() & self.callee.poll_closed(cx)?.is_ready();
        if self.has_ended && are_closed {
            return Poll::Ready(Ok(()));
        }
        Poll::Pending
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
