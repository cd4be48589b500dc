//! Reads a whole HTTP body under the budget.

use crate::{
    BoxError,
    load::{self, Busy, CHECK_INTERVAL, Load, Room},
};
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode, header};
use http_body::Body;
use http_body_util::{BodyExt, Limited};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How much of a rejected body is read and discarded, as a multiple of the limit. A client that is
/// still writing would otherwise see a closed connection and not the answer.
const DRAIN: usize = 8;

/// A body. It keeps its room in the budget until it is dropped.
pub struct Received {
    /// The whole body.
    pub bytes: Bytes,
    _room: Option<Room>,
}

/// Why a body was not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// It exceeds this limit.
    #[error("the body is larger than the limit of {0} bytes")]
    TooLarge(usize),
    /// The connection broke.
    #[error("the body could not be read to its end")]
    Broken,
    /// It did not arrive within this time.
    #[error("the body did not arrive within {} s", .0.as_secs())]
    TimedOut(Duration),
    /// The budget has no room for it.
    #[error(transparent)]
    Busy(#[from] Busy),
}

impl BodyError {
    /// The HTTP status of the answer.
    pub fn status(self) -> StatusCode {
        match self {
            BodyError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::Broken => StatusCode::BAD_REQUEST,
            BodyError::TimedOut(_) => StatusCode::REQUEST_TIMEOUT,
            BodyError::Busy(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Reads a body of at most `limit` bytes that arrives `within` this time. Parse it inside
/// [`Load::work`].
///
/// # Errors
/// See [`BodyError`].
pub async fn read_body<B>(
    load: &Load,
    headers: &HeaderMap,
    body: B,
    limit: usize,
    within: Duration,
) -> Result<Received, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let announced = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|v| v.to_str().ok())
        .and_then(|v| v.parse::<u64>().ok());
    let mut is_too_large = announced.is_some_and(|n| n > limit as u64);
    if is_too_large && headers.contains_key(header::EXPECT) {
        return Err(BodyError::TooLarge(limit));
    }
    let mut out = BytesMut::new();
    let mut room: Option<Result<Room, Busy>> = None;
    let mut body = Limited::new(body, limit.saturating_mul(DRAIN));
    let read = async {
        let mut last_data = Instant::now();
        loop {
            let frame = match timeout(CHECK_INTERVAL, body.frame()).await {
                Ok(Some(Ok(frame))) => frame.into_data().ok(),
                Ok(Some(Err(_))) => return Err(BodyError::Broken),
                Ok(None) => return Ok(()),
                Err(_) => None,
            };
            if let Some(data) = frame
                && !is_too_large
            {
                is_too_large = out.len() + data.len() > limit;
                if !is_too_large && room.is_none() && out.len() + data.len() > load::SMALL {
                    let bytes = announced
                        .and_then(|n| usize::try_from(n).ok())
                        .unwrap_or(limit);
                    room = Some(load.room(bytes, load::WAIT).await);
                }
                if is_too_large || matches!(room, Some(Err(_))) {
                    out = BytesMut::new();
                } else {
                    out.extend_from_slice(&data);
                }
                last_data = Instant::now();
            }
            if is_too_large {
                room = None;
            }
            if let Some(Ok(held)) = &room
                && held.blocks_others(last_data.elapsed(), out.len(), announced.map(|_| within))
            {
                // The rest is discarded, so that the client gets to read the answer.
                room = Some(Err(Busy));
                out = BytesMut::new();
            }
        }
    };
    let read = timeout(within, read).await;
    if is_too_large {
        return Err(BodyError::TooLarge(limit));
    }
    match read {
        Ok(read) => read?,
        Err(_) if matches!(room, Some(Err(_))) => return Err(Busy.into()),
        Err(_) => return Err(BodyError::TimedOut(within)),
    }
    Ok(Received {
        bytes: out.freeze(),
        _room: room.transpose()?,
    })
}
