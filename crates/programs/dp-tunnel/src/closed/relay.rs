//! Leads a call to another closed zone, through an open ingress that both have dialled.
//!
//! The next open ingress is asked as soon as one has rejected the call or is slow, and the first
//! that accepts gets it.

use super::{ClosedSide, link::Link};
use crate::{
    carry::{CallEnd, carry},
    context::CallPermits,
    message::{Message, Rejection},
    tunnel::Tunnel,
};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_model::tunnel::LinkState;
use ikada_shares::Holder;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

/// An open ingress is slow after this time and twice the time of a dial.
const SLACK: Duration = Duration::from_millis(250);
/// The last dial may have met a pause, and the next ingress must be asked before the call gives up.
const MAX_SLOW_AFTER: Duration = Duration::from_secs(1);
/// How often an open ingress is dialled for one call while it reloads.
const ATTEMPTS: usize = 3;

impl ClosedSide {
    /// Takes the call of a client of this ingress's own zone.
    pub fn start_relayed_call(self: &Arc<Self>, zone: &str, client: TcpStream) {
        let client = CallEnd::plain(client);
        let routes = self.routes.lock();
        let Some((target, removed)) = routes.targets.get_key_value(zone) else {
            return;
        };
        let Some(CallPermits { call, waiting }) = self.context.admit_call(target) else {
            return;
        };

        let side = self.clone();
        let target = target.clone();
        self.context.spawn(removed, async move {
            let _call = call;
            let search = timeout(side.context.limits.call_wait, side.find_relay(&target));
            let found = Box::pin(search).await;
            drop(waiting);

            if let Ok(Some((link, tunnel))) = found {
                let call = carry(client, CallEnd::tunnel(tunnel));
                link.revoked.run_until_cancelled(call).await;
            } else {
                tracing::debug!(zone = %target, "no open ingress has relayed a call");
            }
        });
    }

    /// Whether a call has any open ingress to ask.
    pub fn may_relay(&self) -> bool {
        !self.relay_candidates(0).is_empty()
    }

    async fn find_relay(&self, target: &Arc<str>) -> Option<(Arc<Link>, Tunnel)> {
        let _dialling = self
            .relay_dials
            .acquire(Holder::Tenant(target.clone()))
            .await;
        let turn = self.relay_turn.fetch_add(1, Ordering::Relaxed);
        let mut links = self.relay_candidates(turn).into_iter();
        let mut attempts = FuturesUnordered::new();
        loop {
            let mut slow_after = None;
            if let Some(link) = links.next() {
                slow_after = Some(MAX_SLOW_AFTER.min(SLACK + 2 * link.dial_time()));
                attempts.push(ask_to_relay(link, target));
            }
            tokio::select! {
                outcome = attempts.next() => {
                    if let Some(relay) = outcome? {
                        return Some(relay);
                    }
                }
                () = sleep(slow_after.unwrap_or_default()), if slow_after.is_some() => {}
            }
        }
    }

    /// The links that are up take turns. After them come those of which nothing is known, because
    /// the process is new or offers no tunnels.
    fn relay_candidates(&self, turn: usize) -> Vec<Arc<Link>> {
        let is_withdrawn = self.withdrawal.borrow().reason().is_some();
        let mut up = Vec::new();
        let mut unknown = Vec::new();
        for link in &self.routes.lock().links {
            match link.status().state {
                _ if link.is_withdrawn() => {}
                LinkState::Up | LinkState::Full => up.push(link.clone()),
                state if is_withdrawn || state == LinkState::Absent => unknown.push(link.clone()),
                _ => {}
            }
        }

        let first = turn.checked_rem(up.len()).unwrap_or(0);
        up.rotate_left(first);
        [up, unknown].concat()
    }
}

async fn ask_to_relay(link: Arc<Link>, target: &str) -> Option<(Arc<Link>, Tunnel)> {
    for _ in 0..ATTEMPTS {
        let dialled = link
            .revoked
            .run_until_cancelled(link.dial(Some(target)))
            .await?
            .ok()?;
        match dialled.answer {
            Message::Accept => return Some((link, dialled.tunnel)),
            Message::Reject(Rejection::Retired) => {}
            _ => break,
        }
    }
    None
}
