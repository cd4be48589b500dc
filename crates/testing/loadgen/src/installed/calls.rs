//! What `ikada-dp` sends on its connection beside the ADS stream.

use crate::{
    proxy::{Counters, Proxy},
    transport::Channel,
};
use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Request, StatusCode, request::Builder};
use ikada_enroll::check_in;
use std::{convert::Infallible, future::poll_fn, sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep};

/// `ikada-dp` pings after this much silence, and waits as long for the answer.
const PING: Duration = Duration::from_secs(10);
const CHECK_IN: Duration = Duration::from_secs(60);

async fn call(channel: &Channel, request: Builder, body: Bytes) -> Result<StatusCode> {
    let mut send = channel.send.clone().ready().await?;
    let (response, mut stream) = send.send_request(request.body(())?, body.is_empty())?;
    if !body.is_empty() {
        stream.send_data(body, true)?;
    }
    let mut response = response.await?;
    let body = response.body_mut();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }
    Ok(response.status())
}

/// Asks whether the node is ready, before a stream is opened.
pub async fn probe(channel: &Channel, authority: &str) -> Result<()> {
    let request = Request::get(format!("https://{authority}{}", check_in::CA_PATH));
    let status = call(channel, request, Bytes::new()).await?;
    ensure!(
        status != StatusCode::SERVICE_UNAVAILABLE,
        "the node is not ready"
    );
    Ok(())
}

/// Asks for the list of nodes now and once a minute. A failure does not end the stream.
pub async fn check_in(channel: &Channel, authority: &str, token: Option<&str>) -> Infallible {
    loop {
        Box::pin(async {
            let request = Request::post(format!("https://{authority}{}", check_in::PATH))
                .header("authorization", token.unwrap_or_default());
            let body = serde_json::to_vec(&check_in::Request::default())?;
            call(channel, request, body.into()).await
        })
        .await
        .ok();
        sleep(CHECK_IN).await;
    }
}

/// Pings whenever the stream has been silent. A late answer is only counted, because this process
/// may be the one that is late.
pub async fn ping(channel: &Channel, proxy: &Proxy, counters: &Counters) -> Infallible {
    let mut pause = PING;
    loop {
        sleep(pause).await;
        let silence = proxy.acknowledged_at.lock().map_or(PING, |at| at.elapsed());
        pause = PING.saturating_sub(silence);
        if !pause.is_zero() {
            continue;
        }
        let mut pings = channel.pings.lock().await;
        let start = Instant::now();
        // A proxy that has left a shared connection may have left its ping unanswered.
        pings.send_ping(h2::Ping::opaque()).ok();
        if poll_fn(|cx| pings.poll_pong(cx)).await.is_ok() && start.elapsed() > PING {
            counters.late_pings.fetch_add(1, Ordering::Relaxed);
        }
        pause = PING;
    }
}
