//! Splits the body of a gRPC call into messages. An idle stream keeps no buffer.

use super::{
    Intake,
    admit::{SMALL_MESSAGE, TINY_MESSAGE, WAIT, holding},
    failure, is_transport_error,
};
use crate::{
    BoxError, Busy,
    load::{CHECK_INTERVAL, Room},
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{StreamExt, future::BoxFuture, stream};
use http_body::{Body, Frame};
use http_body_util::{BodyExt, StreamBody};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use tonic::Status;

/// The compression flag and the length in front of every message.
const PREFIX: usize = 5;
/// The largest message of a caller without a valid credential, in bytes. The first request of a new
/// Envoy has about half of it.
const UNAUTHENTICATED_MESSAGE: usize = 128 << 10;
/// How long a caller without a valid credential may wait for its turn and send its first message.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);

/// The messages of one direction of a call.
pub struct Messages<B> {
    intake: Intake,
    body: B,
    /// Received bytes that are not a complete message yet.
    buffer: BytesMut,
    /// Kept here and not in the future of [`Messages::message`], which may be dropped at any time.
    stage: Option<Box<Stage>>,
    on_rejection: Option<oneshot::Sender<Status>>,
}

/// The progress of a message that needs the budget.
enum Stage {
    Reserving(BoxFuture<'static, Result<Room, Busy>>),
    Reading { room: Room, last_data: Instant },
    Admitting(BoxFuture<'static, Result<Bytes, Status>>),
}

impl From<Busy> for Status {
    fn from(busy: Busy) -> Status {
        Status::unavailable(busy.to_string())
    }
}

fn transport_error(error: BoxError) -> Status {
    let cause = Status::from_error(error);
    let mut status = Status::new(cause.code(), cause.message());
    status.set_source(Arc::new(cause));
    status
}

impl<B> Messages<B> {
    pub(super) fn new(intake: Intake, body: B) -> Self {
        Messages {
            intake,
            body,
            buffer: BytesMut::new(),
            stage: None,
            on_rejection: None,
        }
    }

    /// Also receives the status with which a message is rejected, for a server whose readers do not
    /// pass errors on.
    pub fn rejection(&mut self) -> oneshot::Receiver<Status> {
        let (sender, receiver) = oneshot::channel();
        self.on_rejection = Some(sender);
        receiver
    }

    /// Whether the next message is compressed, and its length, once its prefix has arrived.
    fn announced(&self) -> Result<Option<(bool, usize)>, Status> {
        let Some(&[flag, a, b, c, d]) = self.buffer.first_chunk::<PREFIX>() else {
            return Ok(None);
        };
        if flag > u8::from(self.intake.accepts_gzip) {
            return Err(Status::unimplemented(
                "the message is compressed, but the call has no supported \"grpc-encoding\"",
            ));
        }
        let len = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        Ok(Some((flag == 1, self.intake.check_size(len)?)))
    }

    fn take(&mut self, len: usize) -> Bytes {
        self.buffer.advance(PREFIX);
        let message = self.buffer.split_to(len).freeze();
        // The allocation must be freed with the message, so a short remainder gets its own.
        if self.buffer.is_empty() || len > SMALL_MESSAGE {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        message
    }

    fn end(&self) -> Result<Option<Bytes>, Status> {
        if self.buffer.is_empty() {
            Ok(None)
        } else {
            Err(Status::invalid_argument(
                "the stream ended within a message",
            ))
        }
    }

    /// A large message loses its room when it arrives too slowly while others wait.
    fn check_pace(&mut self) -> Result<(), Status> {
        if let Some(Stage::Reading { room, last_data }) = self.stage.as_deref()
            && room.blocks_others(last_data.elapsed(), self.buffer.len(), None)
        {
            self.stage = None;
            self.buffer = BytesMut::new();
            return Err(Busy.into());
        }
        Ok(())
    }
}

impl<B> Messages<B>
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError>,
{
    /// The next message, decompressed, or `None` when the peer has closed its side. The future may
    /// be dropped and asked for again.
    ///
    /// A message holds its share of the budget until its last slice is dropped. Keep a clone for as
    /// long as the decoded form is used.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` for a message that is too large on the wire, decompressed or decoded,
    /// and `UNAVAILABLE` when the budget stays exhausted. The call must end after any error.
    pub async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        let message = self.read().await;
        if let Err(status) = &message
            && let Some(observer) = self
                .on_rejection
                .take()
                .filter(|_| !is_transport_error(status))
        {
            observer.send(status.clone()).ok();
        }
        message
    }

    async fn read(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            match self.stage.as_deref_mut() {
                Some(Stage::Admitting(admitted)) => {
                    let message = admitted.await;
                    self.stage = None;
                    return message.map(Some);
                }
                Some(Stage::Reserving(reserved)) => {
                    let room = reserved.await;
                    self.stage = None;
                    self.stage = Some(Box::new(Stage::Reading {
                        room: room?,
                        last_data: Instant::now(),
                    }));
                }
                _ => {}
            }
            match self.announced()? {
                Some((is_compressed, len)) if self.buffer.len() >= PREFIX + len => {
                    let message = self.take(len);
                    let room = self.stage.take();
                    if !is_compressed && len <= TINY_MESSAGE {
                        return Ok(Some(message));
                    }
                    let admitted = self.intake.clone().admit(message, is_compressed);
                    self.stage = Some(Box::new(Stage::Admitting(Box::pin(async move {
                        let _room = room;
                        admitted.await
                    }))));
                    continue;
                }
                Some((_, len)) if len > SMALL_MESSAGE && self.stage.is_none() => {
                    let load = self.intake.load.clone();
                    self.stage = Some(Box::new(Stage::Reserving(Box::pin(async move {
                        load.room(len, WAIT).await
                    }))));
                    continue;
                }
                _ => {}
            }
            if !(if self.stage.is_some() {
                Box::pin(self.fill_room()).await?
            } else {
                self.fill().await?
            }) {
                return self.end();
            }
        }
    }

    /// The first message of a stream. `credential` is the result of checking the headers alone.
    ///
    /// A proxy names itself in its first message, and the error for a bad token should name that
    /// proxy. So a caller without a valid credential may still send one small message, a few
    /// callers at a time. The service must authenticate it before it reads another.
    ///
    /// # Errors
    /// As [`Messages::message`], and the error of `credential` when the message is large,
    /// compressed or late.
    pub async fn first_message(
        &mut self,
        credential: Result<(), Status>,
    ) -> Result<Option<Bytes>, Status> {
        let Err(unauthenticated) = credential else {
            return self.message().await;
        };
        loop {
            match self.announced()? {
                Some((false, len)) if len <= UNAUTHENTICATED_MESSAGE => break,
                Some(_) => return Err(unauthenticated),
                None => {}
            }
            if !self.fill().await? {
                return self.end();
            }
        }
        let load = self.intake.load.clone();
        let read = async {
            let turn = load.unauthenticated_turn().await;
            Ok(self.message().await?.map(|message| holding(message, turn)))
        };
        timeout(UNAUTHENTICATED_TIMEOUT, read)
            .await
            .unwrap_or(Err(unauthenticated))
    }

    /// The checked messages as an uncompressed body, for a service that tonic has generated. A
    /// message holds its share of the budget until the service asks for the next one.
    pub fn into_body(self) -> tonic::body::Body {
        self.into_body_with(Ok(()))
    }

    /// [`Messages::into_body`] for a service that authenticates its first message, see
    /// [`Messages::first_message`].
    pub fn into_body_with(self, credential: Result<(), Status>) -> tonic::body::Body {
        let messages = stream::try_unfold(
            (self, credential, None::<Bytes>),
            |(mut messages, credential, previous)| async move {
                drop(previous);
                Ok::<_, Status>(
                    messages
                        .first_message(credential)
                        .await?
                        .map(|message| (message.clone(), (messages, Ok(()), Some(message)))),
                )
            },
        );
        let frames = messages.flat_map(|message| {
            let frames = match message {
                Ok(message) => {
                    let mut prefix = BytesMut::with_capacity(PREFIX);
                    prefix.put_u8(0);
                    prefix.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
                    vec![Ok(Frame::data(prefix.freeze())), Ok(Frame::data(message))]
                }
                Err(status) => vec![Err(status)],
            };
            stream::iter(frames)
        });
        tonic::body::Body::new(StreamBody::new(frames))
    }

    /// Reads one frame into the buffer. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        let Some(frame) = self.body.frame().await else {
            return Ok(false);
        };
        match frame.map_err(|e| transport_error(e.into()))?.into_data() {
            Ok(data) => self.buffer.extend_from_slice(&data),
            Err(frame) => {
                return frame
                    .trailers_ref()
                    .and_then(failure)
                    .map_or(Ok(false), Err);
            }
        }
        Ok(true)
    }

    /// [`Messages::fill`] for a message that holds room.
    async fn fill_room(&mut self) -> Result<bool, Status> {
        loop {
            self.check_pace()?;
            if let Ok(has_more) = timeout(CHECK_INTERVAL, self.fill()).await {
                if let Some(Stage::Reading { last_data, .. }) = self.stage.as_deref_mut() {
                    *last_data = Instant::now();
                }
                return has_more;
            }
        }
    }
}
