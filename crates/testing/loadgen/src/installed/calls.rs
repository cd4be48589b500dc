//! How `ikada-dp` dials, and what it sends on its connection beside the ADS stream.

use crate::{
    proxy::{Counters, Proxy},
    transport::{Channel, Http2, Transport},
};
use anyhow::{Result, anyhow, bail, ensure};
use bytes::Bytes;
use http::{Request, Response, StatusCode, request::Builder};
use ikada_enroll::check_in::{self, NodeState};
use ikada_net::reconnect::{Dialer, Offer, PING, poll_interval};
use std::{net::SocketAddr, sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

const CHECK_IN: Duration = Duration::from_secs(60);

pub async fn call(channel: &Channel, request: Builder, body: Bytes) -> Result<Response<()>> {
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
    Ok(response.map(drop))
}

/// Dials for the connection with this number, and asks each node whether it is ready and fit.
pub struct SidecarDialer<'a> {
    pub transport: &'a Transport,
    pub counters: &'a Counters,
    pub number: usize,
}

impl Dialer for SidecarDialer<'_> {
    type Address = SocketAddr;
    type Connection = Box<Http2>;

    async fn resolve(&self, turn: usize) -> Result<Vec<SocketAddr>> {
        Ok(self.transport.in_order(self.number, turn))
    }

    async fn dial(&self, address: SocketAddr) -> Result<Offer<Box<Http2>>> {
        let (channel, mut driver) = self.transport.open(self.number, address).await?;
        let url = format!(
            "https://{}{}",
            self.transport.authority(),
            check_in::CA_PATH
        );
        let probe = Request::get(url).header(check_in::RETURN_HEADER, "1");
        let answer = tokio::select! {
            answer = call(&channel, probe, Bytes::new()) => answer?,
            _ = &mut driver => bail!("the connection was closed"),
        };
        ensure!(
            answer.status() != StatusCode::SERVICE_UNAVAILABLE,
            "the node is not ready"
        );

        let pause = answer.headers().get(check_in::RETURN_HEADER);
        if let Some(pause) = pause.and_then(|value| check_in::return_after(value.as_bytes())) {
            return Ok(Offer::Later(pause));
        }

        let connection = Box::new((channel, driver));
        let state = answer.headers().get(check_in::STATE_HEADER);
        Ok(
            match state.and_then(|value| NodeState::from_header(value.as_bytes())) {
                Some(NodeState {
                    is_fit: false,
                    revision,
                }) => Offer::Unfit {
                    connection,
                    revision,
                },
                _ => Offer::Fit(connection),
            },
        )
    }

    fn report(&self, reasons: String) {
        self.counters.note_loss(reasons);
    }
}

/// Asks for the list of nodes now and once a minute. A failure does not end the stream.
pub async fn check_in(channel: &Channel, authority: &str, token: Option<&str>) -> ! {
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

/// Polls the node, and returns when that has been silent for as long as `ikada-dp` waits.
pub async fn poll(
    channel: &Channel,
    authority: &str,
    proxy: &Proxy,
    counters: &Counters,
) -> anyhow::Error {
    loop {
        let mut heard = Instant::now();
        sleep(poll_interval()).await;

        let request = Request::head(format!("https://{authority}{}", check_in::CA_PATH));
        let mut answer = Box::pin(call(channel, request, Bytes::new()));
        while timeout_at(heard + 2 * PING, &mut answer).await.is_err() {
            let acknowledged = proxy.acknowledged_at.lock().map(Instant::from_std);
            heard = match acknowledged {
                _ if proxy.paused.load(Ordering::Acquire) => Instant::now(),
                Some(at) if at > heard => at,
                _ => {
                    counters.late_pings.fetch_add(1, Ordering::Relaxed);
                    return anyhow!("the node has been silent for {:?}", 2 * PING);
                }
            };
        }
    }
}
