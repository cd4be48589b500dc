//! Time for the heads of requests on an HTTP/1 connection. hyper has one limit for the wait between
//! two requests and for a head that has begun, and a client that sends a byte now and then may take
//! as long as others may rest.

use super::timeouts::OpenRequest;
use hyper::body::{Body, Frame, SizeHint};
use ikada_net::connection_limiter::{Permit, Stage};
use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};

/// A stream that fails when a head takes longer than it may.
pub struct Heads<I> {
    io: I,
    permit: Arc<Permit>,
    within: Duration,
    timer: Pin<Box<Sleep>>,
}

impl<I> Heads<I> {
    /// The time for the first head runs from now on.
    pub fn new(io: I, permit: Arc<Permit>, within: Duration) -> Self {
        Heads {
            io,
            permit,
            within,
            timer: Box::pin(sleep(within)),
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Heads<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let read = Pin::new(&mut this.io).poll_read(cx, buf);
        if this.permit.stage() == Stage::Idle && buf.filled().len() > before {
            this.permit.head_started();
            this.timer.as_mut().reset(Instant::now() + this.within);
        }
        if read.is_pending() && this.permit.stage() == Stage::Head {
            ready!(this.timer.as_mut().poll(cx));
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out reading the request headers",
            )));
        }
        read
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Heads<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// A body at whose end the client may rest.
pub struct Answer<B> {
    pub body: B,
    /// `None` on HTTP/2, whose connections have several requests.
    pub permit: Option<Arc<Permit>>,
    /// Keeps an HTTP/2 connection from counting as idle.
    pub _open: Option<OpenRequest>,
}

impl<B> Drop for Answer<B> {
    fn drop(&mut self) {
        if let Some(permit) = &self.permit {
            permit.request_ended();
        }
    }
}

impl<B: Body + Unpin> Body for Answer<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
