//! Sends all frames of one turn of an HTTP/2 connection with one system call.
//!
//! h2 flushes after every DATA frame. A change of configuration is several frames, and each write costs a trip through the TCP stack and
//! wakes the proxy. Here the encrypted records stay in rustls' buffer, within its limit, until the connection has nothing more to do.

use parking_lot::Mutex;
use std::{
    future::poll_fn,
    io::{self, IoSlice, Write},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

/// A TLS stream that only [`Flusher::drive`] flushes.
pub struct Batched<I>(Arc<Mutex<Box<TlsStream<I>>>>);

/// The second handle of the stream. Both belong to one task, so the lock is never contended.
pub struct Flusher<I>(Arc<Mutex<Box<TlsStream<I>>>>);

pub fn batch<I>(stream: Box<TlsStream<I>>) -> (Batched<I>, Flusher<I>) {
    let shared = Arc::new(Mutex::new(stream));
    (Batched(shared.clone()), Flusher(shared))
}

impl<I: AsyncRead + AsyncWrite + Unpin> Flusher<I> {
    /// Runs the connection that has the stream, and flushes whenever it waits. Returns when it ends or the socket fails.
    pub fn drive(self, mut connection: impl Future<Output = ()> + Unpin) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let turn = Pin::new(&mut connection).poll(cx);
            // A flush that blocks wakes this task when the socket has room.
            match Pin::new(&mut *self.0.lock()).poll_flush(cx) {
                Poll::Ready(Err(_)) => Poll::Ready(()),
                _ => turn,
            }
        })
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for Batched<I> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Batched<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let stream = &mut *self.0.lock();
        if bufs.iter().all(|buf| buf.is_empty()) {
            return Poll::Ready(Ok(0));
        }
        let taken = stream.get_mut().1.writer().write_vectored(bufs)?;
        if taken > 0 {
            return Poll::Ready(Ok(taken));
        }
        // The buffer is full.
        let flushed = Pin::new(&mut *stream).poll_flush(cx)?;
        match stream.get_mut().1.writer().write_vectored(bufs)? {
            0 if flushed.is_pending() => Poll::Pending,
            taken => Poll::Ready(Ok(taken)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Writes what is buffered first.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
