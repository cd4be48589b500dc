//! The task of an idle tunnel. It answers pings, and then makes the claim for one call.

use super::zone::{ClaimAnswer, ClaimOrder, IdleRegistration, ZoneTunnels};
use crate::{
    context::RARE_PING_INTERVAL,
    message::{BadMessage, Message},
    tunnel::Tunnel,
};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// An idle tunnel is closed when it has sent nothing for this long.
const MAX_SILENCE: Duration = RARE_PING_INTERVAL.saturating_mul(2);
const MAX_BURST_WAIT: Duration = Duration::from_millis(25);

pub(super) async fn hold(
    mut tunnel: Tunnel,
    zone: Arc<ZoneTunnels>,
    key: Arc<str>,
    round_trip: Duration,
    retired: CancellationToken,
) {
    let (order_sender, order) = oneshot::channel();
    let Some(registration) = zone.add_idle(&key, round_trip, order_sender) else {
        return;
    };

    let waiting = wait_for_order(&mut tunnel, registration, order);
    let mut order = match retired.run_until_cancelled(waiting).await {
        Some(Ok(order)) => order,
        Some(Err(error)) => {
            return tracing::debug!(zone = %zone.name, %error, "an idle tunnel has ended");
        }
        None => return,
    };

    // Only a claim can ask for more tunnels, so the last one waits for the rest of a burst.
    if order.is_last && order.waiting == 0 {
        sleep((round_trip / 2).min(MAX_BURST_WAIT)).await;
        order.waiting = zone.waiting_calls();
    }

    let start = Instant::now();
    let is_accepted = tokio::select! {
        answer = claim(&mut tunnel, order.waiting) => answer,
        // The call has another tunnel, or has given up.
        () = order.answer.closed() => return,
    };
    let answer = match is_accepted {
        Ok(true) => ClaimAnswer::Accepted(tunnel),
        Ok(false) => ClaimAnswer::Declined,
        Err(error) => return tracing::debug!(zone = %zone.name, %error, "a claim has failed"),
    };
    zone.note_answer(&key, start.elapsed());
    order.answer.send(answer).ok();
}

async fn wait_for_order(
    tunnel: &mut Tunnel,
    registration: IdleRegistration<'_>,
    mut order: oneshot::Receiver<ClaimOrder>,
) -> io::Result<ClaimOrder> {
    let is_crowded = registration.is_crowded;
    tunnel.send(&Message::Welcome { is_crowded })?;
    loop {
        let message = tokio::select! {
            biased;
            order = &mut order => return order.map_err(|_| io::Error::other("it was displaced")),
            message = timeout(MAX_SILENCE, tunnel.receive()) => message??,
        };
        if message != Message::Ping {
            return Err(BadMessage.into());
        }
        tunnel.send(&Message::Pong)?;
        registration.note_ping();
    }
}

/// Returns whether the closed ingress has accepted the call.
async fn claim(tunnel: &mut Tunnel, waiting: u16) -> io::Result<bool> {
    tunnel.send(&Message::Claim { waiting })?;
    loop {
        match tunnel.receive().await? {
            Message::Ping => {}
            Message::Accept => return Ok(true),
            Message::Reject(_) => return Ok(false),
            _ => return Err(BadMessage.into()),
        }
    }
}
