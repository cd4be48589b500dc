//! The request or the connection itself. Of a response, only its status and the kind of Envoy's
//! reply leave this module.

use anyhow::Result;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use ikada_dp_common::net::{HttpConnection, Stream};
use ikada_traffic::send::{Answer, EnvoyReply, Order};
use percent_encoding::percent_decode;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, timeout},
};

/// Envoy's own replies are shorter than this, in bytes.
const MAX_TEXT: usize = 1024;
/// How long the text of an error may take after its headers.
const TEXT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection that stays open for this long after Envoy has connected counts as accepted.
const QUIET: Duration = Duration::from_millis(500);

async fn reply(response: Response<Incoming>) -> Option<EnvoyReply> {
    let (head, mut body) = response.into_parts();
    if head.headers.contains_key("x-envoy-ratelimited") {
        return Some(EnvoyReply::RateLimited);
    }
    if let Some(message) = head.headers.get("grpc-message") {
        return EnvoyReply::of(&Vec::from_iter(percent_decode(message.as_bytes())));
    }
    if head.status.as_u16() < 400 {
        return None;
    }
    let mut text = Vec::new();
    let read = async {
        while text.len() < MAX_TEXT
            && let Some(Ok(frame)) = body.frame().await
        {
            text.extend(frame.into_data().unwrap_or_default().iter().take(MAX_TEXT));
        }
    };
    let _ = timeout(TEXT_TIMEOUT, read).await;
    EnvoyReply::of(&text)
}

/// Sends the request of an order, and returns the answer with the time until its headers.
pub(super) async fn request(
    stream: Box<dyn Stream>,
    order: &Order,
    limit: Duration,
) -> Result<(Answer, Duration)> {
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
    let answer = match response {
        Err(_) => Answer::Nothing,
        Ok(Err(_)) => Answer::Closed,
        Ok(Ok(response)) => Answer::Response {
            status: response.status().as_u16(),
            is_forwarded: response
                .headers()
                .contains_key("x-envoy-upstream-service-time"),
            reply: reply(response).await,
        },
    };
    Ok((answer, duration))
}

/// Keeps a TCP connection open until Envoy has connected to an endpoint, and sends no byte.
pub(super) async fn connection<F: Future<Output = bool>>(
    mut stream: Box<dyn Stream>,
    limit: Duration,
    is_connecting: impl Fn() -> F,
) -> (Answer, Duration) {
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
    (answer, duration)
}
