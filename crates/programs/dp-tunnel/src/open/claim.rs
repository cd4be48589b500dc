//! Finds a tunnel that accepts a call.
//!
//! A claim that is overdue stays open, because the link may only be slow. The call claims another
//! tunnel beside it, and takes the first that accepts.

use super::zone::{ClaimAnswer, TunnelChoice, ZoneTunnels};
use crate::{
    carry::{CallEnd, carry},
    context::Limits,
    tunnel::Tunnel,
};
use futures::{StreamExt, future::OptionFuture, stream::FuturesUnordered};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// How long a call waits for a zone that has given no sign for a while.
const SHORT_WAIT: Duration = Duration::from_millis(100);
const OVERDUE_ROUND_TRIPS: u32 = 4;
const MIN_OVERDUE: Duration = Duration::from_millis(100);
const MAX_OVERDUE: Duration = Duration::from_secs(1);
const MAX_OPEN_CLAIMS: usize = 3;

/// A tunnel that has accepted a call.
pub(super) struct ClaimedTunnel {
    tunnel: Tunnel,
    revoked: CancellationToken,
}

impl ClaimedTunnel {
    pub async fn carry(self, caller: CallEnd) {
        let call = carry(caller, CallEnd::tunnel(self.tunnel));
        self.revoked.run_until_cancelled(call).await;
    }
}

struct LatestClaim {
    key: Arc<str>,
    sent_at: Instant,
    overdue_at: Instant,
}

/// Returns `None` if the call should be reset, so that its client tries another ingress.
pub(super) async fn claim_tunnel(zone: &ZoneTunnels, limits: &Limits) -> Option<ClaimedTunnel> {
    let start = Instant::now();
    let give_up_at = |choice: &TunnelChoice| {
        let expected_until = zone
            .last_sign(choice)
            .map_or(start, |at| at + limits.expectation);
        expected_until
            .min(start + limits.call_wait)
            .max(start + SHORT_WAIT)
    };

    let mut choice = TunnelChoice::default();
    let mut request = Some(zone.request(&choice));
    let mut claims = FuturesUnordered::new();
    let mut latest: Option<LatestClaim> = None;
    loop {
        let overdue = latest.as_ref().map(|claim| sleep_until(claim.overdue_at));
        tokio::select! {
            biased;
            Some((key, revoked, answer)) = claims.next() => {
                match answer {
                    Ok(ClaimAnswer::Accepted(tunnel)) => {
                        return Some(ClaimedTunnel { tunnel, revoked });
                    }
                    Ok(ClaimAnswer::Declined) => choice.excluded.push(key),
                    Err(_) => {}
                }
                if claims.is_empty() {
                    choice.overdue = None;
                }
                if Instant::now() >= give_up_at(&choice) {
                    return None;
                }
                latest = None;
                request = Some(zone.request(&choice));
            }
            Some(claim) = OptionFuture::from(request.as_mut()) => {
                let claim = claim.ok()?;
                request = None;
                let delay = (claim.round_trip * OVERDUE_ROUND_TRIPS).max(MIN_OVERDUE);
                let delay = (delay * (1 << claims.len())).min(MAX_OVERDUE);
                let sent_at = Instant::now();
                latest = Some(LatestClaim {
                    key: claim.key.clone(),
                    sent_at,
                    overdue_at: sent_at + delay,
                });
                claims.push(async move { (claim.key, claim.revoked, claim.answer.await) });
            }
            Some(()) = OptionFuture::from(overdue) => {
                let claim = latest.take()?;
                tracing::debug!(zone = %zone.name, key = %claim.key, "a claim is overdue");
                zone.note_overdue(&claim.key, claim.sent_at);
                choice.overdue = Some(claim.key);
                if claims.len() < MAX_OPEN_CLAIMS {
                    request = Some(zone.request(&choice));
                }
            }
            () = sleep_until(give_up_at(&choice)) => {
                // An ingress may have been heard since.
                if Instant::now() >= give_up_at(&choice) {
                    return None;
                }
            }
        }
    }
}
