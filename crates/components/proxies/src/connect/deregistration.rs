//! A node deletes the resource that a proxy has registered, after that proxy has left it.
//!
//! It does so if the proxy has stopped, or has left alone while replicas take its calls. Any other
//! proxy is left to [the leader](super::abandoned).

use super::{
    abandoned::{deletion, stays_listed, taking_out},
    replicas::{OnlineShare, ReplicaShares, has_tunnel_key},
};
use crate::{CONFLICT_PAUSE, Proxies, Proxy, ProxyId, authentication::AuthError};
use ikada_model::Dataplane;
use ikada_world::{ProposeError, World};
use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

/// The pause before a deregistration is retried while the store accepts no writes.
const RETRY: Duration = Duration::from_secs(5);
/// The most time that a proxy gets to return, beyond the deregistration delay.
const MAX_EXTRA_DELAY: Duration = Duration::from_secs(50);

/// A proxy that has left this node, and whose resource is not deleted yet.
pub(crate) struct PendingDeregistration {
    id: ProxyId,
    left: Instant,
    source: Option<IpAddr>,
    /// It is a stock `kuma-dp` that has closed its connection, which is all that it does to stop.
    may_have_stopped: bool,
    /// It has said that it stops, or its token was revoked.
    is_certain: AtomicBool,
    /// It has left the mesh, or its token was revoked.
    is_final: bool,
}

impl PendingDeregistration {
    /// Undoes a first registration whose stream has never opened.
    pub(super) fn of_unopened(id: ProxyId) -> PendingDeregistration {
        PendingDeregistration {
            id,
            left: Instant::now(),
            source: None,
            may_have_stopped: false,
            is_certain: AtomicBool::new(true),
            is_final: true,
        }
    }
}

enum Decision {
    Delete,
    Wait,
    /// The proxy may still serve calls, for this reason.
    Keep(&'static str),
}

/// Whether the proxy had reported that it takes no calls, as a stock one does when it drains.
fn is_drained(world: &World, id: &ProxyId) -> bool {
    let dataplane = world
        .get(&id.key())
        .filter(|r| !crate::health::is_last_resort(r))
        .and_then(|r| r.view::<Dataplane>());
    dataplane.is_some_and(|dataplane| {
        let inbounds = &dataplane.networking.inbound;
        !inbounds.is_empty() && inbounds.iter().all(|inbound| !inbound.is_healthy())
    })
}

impl Proxies {
    /// Records that a proxy stops. That applies to its stream on this node, which may have just
    /// closed. A notice from another `peer`, such as a rejected clone, has no effect. With
    /// `leaves`, the proxy says that it does not return.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy.
    pub async fn announce_stop(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
        leaves: bool,
    ) -> Result<(), Status> {
        let principal = self.authenticate(id, token).await?;
        self.authorize(id, &principal, None)?;

        tracing::debug!(proxy = %id, "the proxy says that it stops");
        if let Some(proxy) = self.connected(id) {
            let own = proxy.peer.map(|ip| SocketAddr::new(ip, proxy.peer_port));
            if peer.is_some() && peer != own {
                return Ok(());
            }
            proxy.state.lock().subscription.is_stopping = true;
            if leaves {
                proxy.state.lock().subscription.leaves = true;
                // A global must have this before the deletion.
                self.insight_changed(&proxy);
            }
        }
        if let Some(pending) = self.connect.deregistrations.lock().get(id) {
            if peer.is_some_and(|peer| pending.source != Some(peer.ip())) {
                return Ok(());
            }
            pending.is_certain.store(true, Relaxed);
        }
        self.connect.departures.forget(id);
        Ok(())
    }

    /// The time in which a healthy proxy is back once it can reach a node.
    pub(super) fn return_timeout(&self) -> Duration {
        let delay = self.options.insights.deregistration_delay;
        delay + (5 * delay).min(MAX_EXTRA_DELAY)
    }

    /// How long a departure can matter for the decision about another.
    pub(super) fn departure_memory(&self) -> Duration {
        2 * self.return_timeout()
    }

    pub(crate) fn had_fault_within(&self, time: Duration) -> bool {
        !self.store.fitness().is_fit() || self.liveness.had_fault_within(time)
    }

    /// Whether any absent proxy may be waiting for a node, or be about to try again. Members
    /// tell each other only that proxies wait, and not which.
    pub(super) fn may_absent_proxies_wait(&self) -> bool {
        self.liveness
            .had_waiting_proxies_within(self.return_timeout())
    }

    /// Records that a proxy has left, and starts to deregister it if it has registered itself.
    pub(super) fn on_departure(self: Arc<Self>, proxy: &Proxy) {
        let id = proxy.id.clone();
        let is_stopping = proxy.state.lock().subscription.is_stopping;
        let leaves = proxy.state.lock().subscription.leaves;
        let is_revoked = self.is_revoked(proxy);
        let is_certain = is_stopping || is_revoked;
        self.connect.deregistrations.lock().remove(&id);
        if !is_certain {
            if self.was_released(proxy) {
                return;
            }
            self.connect.departures.record(id.clone());
        }
        if !self.store.fitness().is_fit() {
            self.liveness.note_fault();
        }
        if !proxy.registered {
            return;
        }

        let peer = proxy.peer.map(|ip| SocketAddr::new(ip, proxy.peer_port));
        let announces_stops = proxy.state.lock().subscription.is_of_ikada_dp();
        // The node has closed the stream of a proxy whose signing key was replaced.
        let has_closed =
            !self.liveness.was_silent(peer) && self.check_grant(&id, &proxy.grant).is_ok();
        let pending = PendingDeregistration {
            id,
            left: Instant::now(),
            source: proxy.peer,
            may_have_stopped: has_closed && !announces_stops,
            is_certain: AtomicBool::new(is_certain),
            is_final: leaves || is_revoked,
        };
        let delay = self.options.insights.deregistration_delay;
        self.deregister(pending, delay);
    }

    /// Whether the proxy has lost its right to connect. A new signing key does not count, because
    /// it also locks out all healthy proxies, which serve on until they get new tokens.
    fn is_revoked(&self, proxy: &Proxy) -> bool {
        let world = self.store.world();
        let outcome = self
            .authentication
            .check_grant(&world, &proxy.id, &proxy.grant);
        !matches!(outcome, Ok(()) | Err(AuthError::KeyReplaced(_)))
    }

    /// Decides about a proxy after `delay`. It replaces any earlier deregistration of that proxy.
    pub(super) fn deregister(self: Arc<Self>, pending: PendingDeregistration, delay: Duration) {
        // Streams also end when the runtime does.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let pending = Arc::new(pending);
        self.connect
            .deregistrations
            .lock()
            .insert(pending.id.clone(), pending.clone());

        runtime.spawn(async move {
            let mut wait = Some(delay);
            while let Some(time) = wait {
                sleep(time).await;
                wait = match self.try_deregister(&pending).await {
                    Ok(wait) => wait,
                    // The resource or its insight has changed meanwhile.
                    Err(ProposeError::Rejected(_)) => Some(CONFLICT_PAUSE),
                    Err(error) => {
                        tracing::warn!(
                            proxy = %pending.id,
                            %error,
                            "cannot deregister the proxy; retrying later"
                        );
                        Some(RETRY)
                    }
                };
            }

            let mut all = self.connect.deregistrations.lock();
            if all
                .get(&pending.id)
                .is_some_and(|latest| Arc::ptr_eq(latest, &pending))
            {
                all.remove(&pending.id);
            }
        });
    }

    fn is_pending(&self, pending: &Arc<PendingDeregistration>) -> bool {
        let latest = self
            .connect
            .deregistrations
            .lock()
            .get(&pending.id)
            .cloned();
        latest.is_some_and(|latest| Arc::ptr_eq(&latest, pending))
            && self.connected(&pending.id).is_none()
            && !self.stopping.load(Relaxed)
    }

    /// Returns the time until the next attempt, if there is to be one.
    async fn try_deregister(
        &self,
        pending: &Arc<PendingDeregistration>,
    ) -> Result<Option<Duration>, ProposeError> {
        let id = &pending.id;
        let world = self.store.world();
        if !self.is_pending(pending) || self.is_elsewhere(&world, id) {
            return Ok(None);
        }
        let Some(ops) = deletion(&world, id) else {
            return Ok(None);
        };

        let has_insights = self.options.insights.subscription_limit > 0;
        match self.decide(&world, pending).await {
            // The leader deletes it later.
            Decision::Delete if has_insights && !pending.is_final && stays_listed(&world, id) => {
                if let Some(ops) = taking_out(&world, id).filter(|_| self.is_pending(pending)) {
                    self.store.propose_ops(ops).await?;
                }
                tracing::info!(proxy = %id, "an offline proxy is out of service, and stays listed");
                return Ok(None);
            }
            Decision::Delete => {}
            Decision::Wait => return Ok(Some(RETRY)),
            // Without insights, the leader cannot find the proxy.
            Decision::Keep(_) if !has_insights => {
                let timeout = self.options.insights.idle_timeout.max(RETRY);
                if self.count() == 0 {
                    return Ok(Some(timeout));
                }
                sleep(timeout).await;
                if self.had_fault_within(timeout) || self.may_absent_proxies_wait() {
                    return Ok(Some(RETRY));
                }
            }
            Decision::Keep(reason) => {
                tracing::info!(proxy = %id, reason, "an offline proxy stays registered");
                return Ok(None);
            }
        }

        if self.is_pending(pending) {
            self.store.propose_ops(ops).await?;
            tracing::info!(proxy = %id, "deregistered");
        }
        Ok(None)
    }

    async fn decide(&self, world: &Arc<World>, pending: &PendingDeregistration) -> Decision {
        let id = &pending.id;
        if pending.is_certain.load(Relaxed) {
            return Decision::Delete;
        }
        if has_tunnel_key(world, id) {
            return Decision::Keep("its tunnels may carry calls");
        }

        // Proxies notice one fault at different times.
        let window = pending.left.elapsed() + self.return_timeout() / 3;
        if self.had_fault_within(window) {
            return Decision::Keep("this node was stalled or unfit");
        }
        if !self.store.contact().is_recent() {
            // The departures from other nodes are unknown.
            return Decision::Wait;
        }
        if is_drained(world, id) {
            return Decision::Delete;
        }
        if self.may_absent_proxies_wait() {
            return Decision::Keep("it may be waiting for a busy node");
        }

        let is_companion = |other: &ProxyId| {
            other != id && world.get(&other.key()).is_some() && !is_drained(world, other)
        };
        if self.connect.departures.any(window, is_companion) {
            return Decision::Keep("it has not left alone");
        }
        if pending.may_have_stopped {
            return Decision::Delete;
        }

        let replicas = ReplicaShares::count(
            world.clone(),
            self.options.zone.clone(),
            [id.clone()].into(),
        )
        .await;
        if replicas.is_some_and(|all| all.share(id) == OnlineShare::AtLeastHalf) {
            Decision::Delete
        } else {
            Decision::Keep("fewer than half of the instances of its service are connected")
        }
    }
}
