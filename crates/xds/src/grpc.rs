//! gRPC on a stream of HTTP/2, as far as a discovery service needs it: messages of the client one by one, responses in pieces, a status at the end.
//!
//! tonic would keep two buffers of 8 KiB and more per stream, and the bytes of the last response as long as the stream is idle. Here an idle
//! stream keeps no bytes at all.

use crate::response::Response;
use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body, Frame};
use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};
use tokio::time::Instant;
use tonic::Status;

const PREFIX: usize = 5;

/// Messages from the body of a request.
pub(crate) struct Requests<B> {
    body: B,
    /// What arrived and is not a whole message.
    buffer: BytesMut,
    limit: usize,
}

impl<B> Requests<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    pub fn new(body: B, limit: usize) -> Self {
        Requests { body, buffer: BytesMut::new(), limit }
    }

    /// Length of the message whose prefix is there.
    fn announced(&self) -> Result<Option<usize>, Status> {
        let Some((prefix, _)) = self.buffer.split_first_chunk::<PREFIX>() else { return Ok(None) };
        let [compressed, a, b, c, d] = *prefix;
        if compressed != 0 {
            return Err(Status::unimplemented("compressed requests are not supported"));
        }
        let len = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        if len > self.limit {
            return Err(Status::out_of_range(format!("a request of {len} bytes, at most {} are accepted", self.limit)));
        }
        Ok(Some(len))
    }

    /// The next message; `None` when the client closed its side. May be dropped and called again.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(len) = self.announced()?
                && self.buffer.len() >= PREFIX + len
            {
                self.buffer.advance(PREFIX);
                let message = self.buffer.split_to(len).freeze();
                if self.buffer.is_empty() {
                    // Its memory goes with the message.
                    self.buffer = BytesMut::new();
                }
                return Ok(Some(message));
            }
            let frame = std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await;
            match frame {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(e)) => return Err(Status::cancelled(e.to_string())),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the stream ended within a request")),
            }
        }
    }
}

#[derive(Debug, Default)]
struct Outbox {
    response: Option<Response>,
    /// When the transport took a piece last.
    taken: Option<Instant>,
    /// The last thing the client gets. `Some(None)` = success.
    end: Option<Option<Status>>,
    /// The client does not listen any more.
    gone: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Outbox {
    /// Wakers are woken after the lock is released.
    fn reader(&mut self) -> Option<Waker> {
        self.reader.take()
    }
}

#[derive(Debug, Clone, Default)]
struct Pipe(Arc<Mutex<Outbox>>);

impl Pipe {
    fn lock(&self) -> MutexGuard<'_, Outbox> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(w) = waker {
        w.wake();
    }
}

/// What the transport is with a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// It took all of the last response.
    Idle,
    /// It has not.
    Busy,
    /// The client is gone.
    Gone,
}

/// Where the task of a stream puts its responses: one at a time.
#[derive(Debug)]
pub(crate) struct Responses(Pipe);

impl Responses {
    pub fn state(&self) -> Transport {
        let s = self.0.lock();
        match (s.gone, s.response.is_some()) {
            (true, _) => Transport::Gone,
            (false, true) => Transport::Busy,
            (false, false) => Transport::Idle,
        }
    }
    /// When the transport last took a piece of a response.
    pub fn taken(&self) -> Option<Instant> {
        self.0.lock().taken
    }
    /// Sends a response. To be called when the transport is idle: another one that was not taken would be replaced.
    pub fn send(&self, response: Response) {
        let reader = {
            let mut s = self.0.lock();
            s.response = Some(response);
            s.reader()
        };
        wake(reader);
    }
    /// Waits for another state than this one.
    pub async fn changed(&self, from: Transport) {
        std::future::poll_fn(|cx| {
            // The lock is held from the look to the waker, so nothing is missed.
            let mut s = self.0.lock();
            let now = match (s.gone, s.response.is_some()) {
                (true, _) => Transport::Gone,
                (false, true) => Transport::Busy,
                (false, false) => Transport::Idle,
            };
            if now != from {
                return Poll::Ready(());
            }
            s.writer = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
    /// Ends the stream after what was sent.
    pub fn end(self, status: Option<Status>) {
        self.finish(status);
    }
    fn finish(&self, status: Option<Status>) {
        let reader = {
            let mut s = self.0.lock();
            s.end.get_or_insert(status);
            s.reader()
        };
        wake(reader);
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        // Without a status the task was dropped in the middle, as the runtime ends.
        self.finish(Some(Status::unavailable("the server stopped")));
    }
}

/// The body of the answer.
#[derive(Debug)]
pub struct ResponseBody(Pipe);

pub(crate) fn pipe() -> (Responses, ResponseBody) {
    let pipe = Pipe::default();
    (Responses(pipe.clone()), ResponseBody(pipe))
}

impl ResponseBody {
    /// The end without anything before it.
    pub(crate) fn ended(status: Status) -> Self {
        let body = ResponseBody(Pipe::default());
        body.0.lock().end = Some(Some(status));
        body
    }
}

fn trailers(status: Option<Status>) -> HeaderMap {
    let mut map = HeaderMap::new();
    let status = status.unwrap_or_else(|| Status::ok(""));
    if status.add_header(&mut map).is_err() {
        map.clear();
        map.insert(Status::GRPC_STATUS, http::HeaderValue::from_static("13"));
    }
    map
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let mut s = self.0.lock();
        if let Some(response) = &mut s.response {
            let piece = response.piece().unwrap_or_default();
            let over = response.is_over();
            s.taken = Some(Instant::now());
            let mut writer = None;
            if over {
                s.response = None;
                writer = s.writer.take();
            }
            drop(s);
            wake(writer);
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if s.gone {
            return Poll::Ready(None);
        }
        if let Some(status) = s.end.take() {
            // The last frame was given.
            s.gone = true;
            s.end = Some(None);
            drop(s);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers(status)))));
        }
        s.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let writer = {
            let mut s = self.0.lock();
            s.gone = true;
            s.response = None;
            s.reader = None;
            s.writer.take()
        };
        wake(writer);
    }
}
