//! How Envoy dials a node by itself, with the timeouts of the default bootstrap.

use crate::transport::{DialHistory, Shared, Transport};
use anyhow::{Context, Result};
use ikada_net::backoff::Backoff;
use std::time::Duration;
use tokio::time::timeout;

/// It covers TCP and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes one attempt at the next address. The connection outlasts its streams.
pub async fn connect(
    transport: &Transport,
    number: usize,
    history: &mut DialHistory,
) -> Result<Shared> {
    let attempt = history.next_attempt();
    let (channel, mut connection) = transport.connect(number, attempt, CONNECT_TIMEOUT).await?;
    let pings = connection.ping_pong().context("HTTP/2 offers no pings")?;

    // Its streams learn of the end by themselves.
    Ok(Shared::new(channel, async move {
        tokio::select! {
            biased;
            _ = connection => {}
            () = ping_until_silent(pings) => {}
        }
    }))
}

async fn ping_until_silent(mut pings: h2::PingPong) {
    let mut pause = Backoff::new(PING_INTERVAL, PING_INTERVAL).with_jitter(1.0..=1.15);
    loop {
        pause.wait().await;

        let answer = timeout(PING_TIMEOUT, pings.ping(h2::Ping::opaque())).await;
        if !matches!(answer, Ok(Ok(_))) {
            return;
        }
    }
}
