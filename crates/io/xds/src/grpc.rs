//! The response side of a gRPC stream: responses in pieces, and a status at the end.
//! `ikada_request_budget` reads the requests.
//!
//! tonic would keep two buffers of 8 KiB and more per stream, and the bytes of the last response as
//! long as the stream is idle. Here an idle stream keeps no bytes at all.

use crate::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};
use tokio::time::Instant;
use tonic::Status;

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
    fn transport(&self) -> Transport {
        match (self.gone, self.response.is_some()) {
            (true, _) => Transport::Gone,
            (false, true) => Transport::Busy,
            (false, false) => Transport::Idle,
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Pipe(Arc<Mutex<Outbox>>);

impl Pipe {
    fn lock(&self) -> MutexGuard<'_, Outbox> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wakers are woken after the lock is released.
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
        self.0.lock().transport()
    }
    /// When the transport last took a piece of a response.
    pub fn taken(&self) -> Option<Instant> {
        self.0.lock().taken
    }
    /// Sends a response. To be called when the transport is idle: another one that was not taken
    /// would be replaced.
    pub fn send(&self, response: Response) {
        let reader = {
            let mut s = self.0.lock();
            s.response = Some(response);
            s.reader.take()
        };
        wake(reader);
    }
    /// Waits for another state than this one.
    pub async fn changed(&self, from: Transport) {
        std::future::poll_fn(|cx| {
            // The lock is held from the look to the waker, so nothing is missed.
            let mut s = self.0.lock();
            if s.transport() != from {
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
            s.reader.take()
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
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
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
