//! The request or the connection itself. Of a response, only its status, the kind of Envoy's
//! reply and the way in which its body has ended leave this module.

use anyhow::Result;
use bytes::Bytes;
use http::{Request, response::Parts};
use http_body_util::{BodyExt, Empty};
use hyper::body::Body;
use ikada_dp_common::net::{HttpConnection, Stream};
use ikada_traffic::send::{Answer, BodyEnd, EnvoyReply, Order};
use percent_encoding::percent_decode;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, timeout, timeout_at},
};

/// Envoy's own replies are shorter than this, in bytes.
const MAX_TEXT: usize = 1024;
/// No more of a body is read, in bytes.
const MAX_BODY: usize = 4 << 20;
/// A body that pauses for this long has stalled, or is a stream.
const BODY_PAUSE: Duration = Duration::from_secs(1);
/// A connection that stays open for this long after Envoy has connected counts as accepted.
const QUIET: Duration = Duration::from_millis(500);

/// The beginning of a response's body, and how its reading has ended.
struct ReadBody {
    text: Vec<u8>,
    end: BodyEnd,
}

/// A body with a length has time until the deadline. One without may never end.
async fn read_body(mut body: impl Body<Data = Bytes> + Unpin, deadline: Instant) -> ReadBody {
    let has_length = body.size_hint().exact().is_some();
    let mut last_data = Instant::now();
    let deadline = if has_length {
        deadline.max(last_data + BODY_PAUSE)
    } else {
        last_data + BODY_PAUSE
    };

    let mut text = Vec::new();
    let mut size = 0;
    let end = loop {
        let data = match timeout_at(deadline, body.frame()).await {
            Ok(None) => break BodyEnd::Complete,
            Ok(Some(Err(_))) => break BodyEnd::Cut,
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Err(_) if has_length && last_data.elapsed() >= BODY_PAUSE => break BodyEnd::Stalled,
            Err(_) => break BodyEnd::Unread,
        };

        last_data = Instant::now();
        text.extend(data.iter().take(MAX_TEXT - text.len()));
        size += data.len();
        if size > MAX_BODY {
            break BodyEnd::Unread;
        }
    };
    ReadBody { text, end }
}

fn reply(head: &Parts, text: &[u8]) -> Option<EnvoyReply> {
    if head.headers.contains_key("x-envoy-ratelimited") {
        return Some(EnvoyReply::RateLimited);
    }
    if let Some(message) = head.headers.get("grpc-message") {
        return EnvoyReply::of(&Vec::from_iter(percent_decode(message.as_bytes())));
    }
    EnvoyReply::of(text).filter(|_| head.status.as_u16() >= 400)
}

/// What the application would have seen of a call.
pub(super) struct CallResult {
    pub(super) answer: Answer,
    pub(super) body: Option<BodyEnd>,
    /// The time until the answer began.
    pub(super) duration: Duration,
}

impl CallResult {
    /// The result of a request through a TCP listener, which answers nothing itself.
    pub(super) fn passed_through(mut self) -> CallResult {
        if let Answer::Response { is_forwarded, .. } = &mut self.answer {
            *is_forwarded = true;
        }
        self
    }
}

/// Sends the request of an order, and reads its response.
pub(super) async fn request(
    stream: Box<dyn Stream>,
    order: &Order,
    limit: Duration,
) -> Result<CallResult> {
    let mut request = Request::builder().method(&*order.method).uri(&order.path);
    for (name, value) in &order.headers {
        request = request.header(name, value);
    }
    if !order.headers.iter().any(|(name, _)| name == "user-agent") {
        request = request.header("user-agent", "ikada-why-send");
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let start = Instant::now();
    let mut connection = HttpConnection::open(stream).await?;
    let response = timeout(limit, connection.sender.send_request(request)).await;
    let duration = start.elapsed();

    let (answer, body) = match response {
        Err(_) => (Answer::Nothing, None),
        Ok(Err(_)) => (Answer::Closed, None),
        Ok(Ok(response)) => {
            let (head, body) = response.into_parts();
            let body = read_body(body, start + limit).await;
            let answer = Answer::Response {
                status: head.status.as_u16(),
                is_forwarded: head.headers.contains_key("x-envoy-upstream-service-time"),
                reply: reply(&head, &body.text),
            };
            (answer, Some(body.end))
        }
    };
    Ok(CallResult {
        answer,
        body,
        duration,
    })
}

/// Keeps a TCP connection open until Envoy has connected to an endpoint, and sends no byte.
pub(super) async fn connection<F: Future<Output = bool>>(
    mut stream: Box<dyn Stream>,
    limit: Duration,
    is_connecting: impl Fn() -> F,
) -> CallResult {
    let start = Instant::now();
    let mut is_connected = false;
    let answer = loop {
        match timeout(QUIET, stream.read(&mut [0])).await {
            Ok(Ok(1..)) => break Answer::Open,
            Ok(_) => break Answer::Closed,
            Err(_) if is_connected => break Answer::Open,
            Err(_) => is_connected = !is_connecting().await,
        }
        if !is_connected && start.elapsed() >= limit {
            break Answer::Nothing;
        }
    };
    let duration = start.elapsed();
    // The server's sidecar applies its permissions to the first byte, or to the end of the stream.
    if answer == Answer::Open && stream.shutdown().await.is_ok() {
        let _ = timeout(QUIET, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    }
    CallResult {
        answer,
        body: None,
        duration,
    }
}
