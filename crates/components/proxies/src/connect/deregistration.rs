//! A node deletes the resource that a proxy has registered, after that proxy has left it.
//!
//! It does so on evidence, or if the proxy has left alone. Whenever the control plane may be the
//! cause, it leaves the decision to [the leader](super::abandoned).

use super::{
    abandoned::deletion,
    liveness::{CROWD, Departure},
    replicas::{OnlineShare, ReplicaShares, is_online},
};
use crate::{CONFLICT_PAUSE, Proxies, Proxy, ProxyId, subscriptions};
use ikada_model::{Dataplane, ProxyKind};
use ikada_world::{Command, ProposeError, World};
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
/// Within this time, all silent connections of one fault have closed.
const SETTLING: Duration = Duration::from_secs(12);
/// This many other departures are a crowd in a mesh of any size.
const MAX_COMPANIONS: usize = 32;

/// A proxy that has left this node, and whose resource is not deleted yet.
pub(crate) struct PendingDeregistration {
    id: ProxyId,
    left: Instant,
    departure: Departure,
    source: Option<IpAddr>,
    /// It is an `ikada-dp`, which says when it stops.
    announces_stops: bool,
    /// It has said that it stops, or cannot return.
    is_certain: AtomicBool,
}

impl PendingDeregistration {
    /// Undoes a first registration whose stream has never opened.
    pub(super) fn of_unopened(id: ProxyId) -> PendingDeregistration {
        PendingDeregistration {
            id,
            left: Instant::now(),
            departure: Departure::Closed,
            source: None,
            announces_stops: false,
            is_certain: AtomicBool::new(true),
        }
    }
}

enum Decision {
    Delete,
    Wait(Duration),
    /// The control plane may be at fault, for this reason.
    Keep(&'static str),
}

fn registered_address(world: &World, id: &ProxyId) -> Option<IpAddr> {
    let spec = world.get(&id.key())?.spec.parsed();
    spec.pointer("/networking/address")?.as_str()?.parse().ok()
}

/// Whether no load balancer or NAT gateway was between the proxy and the node.
pub(crate) fn is_direct(world: &World, id: &ProxyId, source: Option<IpAddr>) -> bool {
    source.is_none_or(|ip| ip.is_loopback() || registered_address(world, id) == Some(ip))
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
    /// closed. A notice from another `peer`, such as a rejected clone, has no effect.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy.
    pub async fn announce_stop(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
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
        2 * (self.return_timeout() + SETTLING)
    }

    pub(crate) fn had_fault_within(&self, time: Duration) -> bool {
        !self.store.fitness().is_fit() || self.liveness.had_fault_within(time)
    }

    /// Records that a proxy has left, and starts to deregister it if it has registered itself.
    pub(super) fn on_departure(self: Arc<Self>, proxy: &Proxy) {
        let id = proxy.id.clone();
        let is_stopping = proxy.state.lock().subscription.is_stopping;
        let is_certain = is_stopping || self.check_grant(&id, &proxy.grant).is_err();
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

        let world = self.store.world();
        let peer = proxy.peer.map(|ip| SocketAddr::new(ip, proxy.peer_port));
        let departure = match self.liveness.departure(peer, self.count()) {
            Departure::Dead if !is_direct(&world, &id, proxy.peer) => Departure::Lost,
            departure => departure,
        };
        let delay = self.options.insights.deregistration_delay;
        let delay = match departure {
            Departure::Closed => delay,
            Departure::Dead if self.serves_alone(&world) => Duration::ZERO,
            Departure::Dead | Departure::Lost => delay.max(SETTLING),
        };

        let pending = PendingDeregistration {
            id,
            left: Instant::now(),
            departure,
            source: proxy.peer,
            announces_stops: proxy.state.lock().subscription.is_of_ikada_dp(),
            is_certain: AtomicBool::new(is_certain),
        };
        self.deregister(pending, delay);
    }

    /// Whether no other node has proxies, so that this one sees all that fall silent.
    fn serves_alone(&self, world: &World) -> bool {
        ProxyKind::ALL
            .into_iter()
            .flat_map(|kind| world.list(kind.insight()))
            .filter_map(|insight| subscriptions(insight).last())
            .all(|last| *last.control_plane_instance_id == *self.options.instance_id)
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

        match self.decide(&world, pending).await {
            Decision::Delete => {}
            Decision::Wait(time) => return Ok(Some(time)),
            // Without insights, the leader cannot find the proxy.
            Decision::Keep(_) if self.options.insights.subscription_limit == 0 => {
                let timeout = self.options.insights.idle_timeout.max(RETRY);
                if self.count() == 0 {
                    return Ok(Some(timeout));
                }
                sleep(timeout).await;
                if self.had_fault_within(timeout) {
                    return Ok(Some(RETRY));
                }
            }
            Decision::Keep(reason) => {
                tracing::info!(proxy = %id, reason, "an offline proxy stays registered");
                return Ok(None);
            }
        }

        if self.is_pending(pending) {
            self.store
                .propose(Command {
                    id: self.store.new_id(),
                    ops,
                })
                .await?;
            tracing::info!(proxy = %id, "deregistered");
        }
        Ok(None)
    }

    async fn decide(&self, world: &Arc<World>, pending: &PendingDeregistration) -> Decision {
        let id = &pending.id;
        if pending.is_certain.load(Relaxed) {
            return Decision::Delete;
        }

        // Proxies notice one fault at different times.
        let window = pending.left.elapsed() + self.return_timeout() / 3;
        if self.had_fault_within(window) {
            return Decision::Keep("this node was stalled or unfit");
        }
        if !self.store.contact().is_recent() {
            // The departures from other nodes are unknown.
            return Decision::Wait(RETRY);
        }
        if is_drained(world, id) {
            return Decision::Delete;
        }

        let companions = self.companions(world, pending, window);
        let absent = companions
            .iter()
            .filter(|id| self.is_absent(world, id))
            .count();
        let crowd = (self.count() / CROWD).clamp(1, MAX_COMPANIONS);
        let was_in_crowd = companions.len() >= crowd;
        if absent >= crowd || companions.len() >= MAX_COMPANIONS {
            return Decision::Keep("many proxies have left together");
        }

        let replicas = ReplicaShares::count(world.clone(), [id.clone()].into()).await;
        let is_last = replicas.is_none_or(|all| all.share(id) == OnlineShare::None);
        let needs_evidence = is_last && pending.announces_stops;
        if (is_last && absent > 0) || (needs_evidence && was_in_crowd) {
            return Decision::Keep("it has no connected replica, and has not left alone");
        }
        if needs_evidence && !self.has_working_path(world, pending) {
            return Decision::Keep("it has no connected replica, and may not reach this node");
        }

        let is_dead = pending.departure == Departure::Dead && self.serves_alone(world);
        let remaining = self.return_timeout().saturating_sub(pending.left.elapsed());
        if (was_in_crowd || needs_evidence) && !is_dead && !remaining.is_zero() {
            return Decision::Wait(remaining);
        }
        Decision::Delete
    }

    /// The other proxies that have left within `window` for no known reason.
    fn companions(
        &self,
        world: &World,
        pending: &PendingDeregistration,
        window: Duration,
    ) -> Vec<ProxyId> {
        let mut others = self
            .connect
            .departures
            .others(&pending.id, window, 4 * MAX_COMPANIONS);
        others.retain(|id| world.get(&id.key()).is_some() && !is_drained(world, id));
        if pending.departure == Departure::Dead {
            others.retain(|id| registered_address(world, id) != pending.source);
        }
        others
    }

    fn is_absent(&self, world: &World, id: &ProxyId) -> bool {
        let has_moved = self.is_elsewhere(world, id)
            && world
                .get(&id.insight())
                .is_some_and(|insight| is_online(insight));
        !has_moved && self.connected(id).is_none()
    }

    /// Whether the proxy's own machine has ended the connection, as far as this node can tell. A
    /// load balancer works if other proxies are still connected through it.
    fn has_working_path(&self, world: &World, pending: &PendingDeregistration) -> bool {
        pending.departure != Departure::Lost
            && (is_direct(world, &pending.id, pending.source)
                || self.all().iter().any(|proxy| proxy.peer == pending.source))
    }
}
