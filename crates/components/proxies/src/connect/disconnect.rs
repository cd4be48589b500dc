//! Cleans up after a proxy has disconnected.

use super::liveness::{Departure, GRACE};
use crate::{CONFLICT_PAUSE, Proxies, Proxy, ProxyId, connect::abandoned::Absences, subscriptions};
use ikada_model::{ProxyKind, Resource, Timestamp, dataplane_insight::Subscription};
use ikada_world::{Change, Command, Expect, Op, ProposeError, World};
use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// How often the leader looks for proxies that have been offline for too long.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// The pause before a deregistration is retried while the store accepts no writes.
const RETRY: Duration = Duration::from_secs(5);

/// The status for a stream whose Dataplane was deregistered while it opened.
pub(crate) fn deregistered() -> Status {
    Status::unavailable(
        "the dataplane was just deregistered, after an earlier stream: connect again to register \
         it",
    )
}

fn last_subscription(insight: &Resource) -> Option<&Subscription> {
    subscriptions(insight).last()
}

/// Returns the proxies of a type that have been offline for longer than `age`, with the versions of
/// their resources.
fn offline(world: &World, kind: ProxyKind, age: Duration) -> Vec<(ProxyId, u64)> {
    let limit = Timestamp(
        ikada_model::now()
            .0
            .saturating_sub(i64::try_from(age.as_nanos()).unwrap_or(i64::MAX)),
    );
    let since = |insight: &Resource| {
        Timestamp::parse(last_subscription(insight)?.disconnect_time.as_deref()?).ok()
    };
    let old = world
        .list(kind.insight())
        .filter(|i| since(i).is_some_and(|t| t < limit))
        .filter_map(|i| ProxyId::of(&i.key));
    old.filter_map(|id| {
        world
            .get(&id.key())
            .filter(|r| r.kubernetes_uid().is_none())
            .map(|r| (id, r.version))
    })
    .collect()
}

impl Proxies {
    /// Whether the newest subscription of the proxy is from another node. That node deletes the
    /// Dataplane of a proxy that has left it, unless it sees the new subscription in time.
    pub(crate) fn is_elsewhere(&self, world: &World, id: &ProxyId) -> bool {
        let last = world.get(&id.insight()).and_then(|i| last_subscription(i));
        last.is_some_and(|s| *s.control_plane_instance_id != *self.options.instance_id)
    }

    /// Cleans up after a stream has closed.
    pub(crate) fn on_disconnect(self: Arc<Self>, proxy: Arc<Proxy>) {
        proxy.state.lock().subscription.disconnect();
        self.certificates.detach(&proxy.certificates);
        self.left(&proxy);
        {
            let mut table = self.table.lock();
            if table
                .get(&proxy.id)
                .is_none_or(|p| p.stream_id != proxy.stream_id)
            {
                // A newer stream has taken over, and its insight closes this one's subscription.
                drop(table);
                self.leave_catalogue(&proxy);
                return self.end_first_generation(&proxy);
            }
            table.remove(&proxy.id);
            self.metrics.streams(table.len());
            self.connect
                .disconnected
                .lock()
                .insert(proxy.id.clone(), proxy.clone());
        }
        self.end_first_generation(&proxy);
        self.leave_catalogue(&proxy);
        self.gone(proxy.id.clone());
        self.progress.insight_wake.notify_one();
        if proxy.registered && !self.stopping.load(Ordering::Relaxed) {
            let delay = self.deregistration_delay(&proxy);
            let departure = self.liveness.departure(
                proxy.peer.map(|ip| SocketAddr::new(ip, proxy.peer_port)),
                self.count(),
            );
            self.deregister(proxy.id.clone(), departure, delay);
        }
    }

    /// Closes the stream of a proxy whose own Dataplane was deleted, so that it registers again.
    /// This happens if the proxy reconnected while its deregistration was in flight.
    pub(crate) fn close_if_deregistered(&self, change: &Change) {
        let (Some(before), None) = (&change.before, &change.after) else {
            return;
        };

        let Some(id) = ProxyId::of(&before.key) else {
            return;
        };
        if let Some(proxy) = self.connected(&id).filter(|p| p.registered) {
            proxy.handle.end(deregistered());
        }
    }

    /// Deletes the Dataplane that a proxy has registered, after a delay, unless the proxy has
    /// reconnected by then.
    pub(crate) fn deregister(self: Arc<Self>, id: ProxyId, departure: Departure, delay: Duration) {
        // Streams also end when the runtime does.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let own = Arc::new(());
        self.connect
            .deregistrations
            .lock()
            .insert(id.clone(), own.clone());
        runtime.spawn(async move {
            self.liveness.outwait(departure, delay).await;
            let is_own = |pending: &HashMap<ProxyId, Arc<()>>| {
                pending
                    .get(&id)
                    .is_some_and(|latest| Arc::ptr_eq(latest, &own))
            };
            self.delete_unless_back(&id, || is_own(&self.connect.deregistrations.lock()))
                .await;
            let mut pending = self.connect.deregistrations.lock();
            if is_own(&pending) {
                pending.remove(&id);
            }
        });
    }

    /// A proxy that has come back and left again has the whole delay of its latest deregistration.
    async fn delete_unless_back(&self, id: &ProxyId, is_latest: impl Fn() -> bool) {
        while !self.stopping.load(Ordering::Relaxed) && self.connected(id).is_none() && is_latest()
        {
            if self.outwait_own_fault().await {
                continue;
            }
            let world = self.store.world();
            let Some(dataplane) = world
                .get(&id.key())
                .filter(|r| r.kubernetes_uid().is_none())
            else {
                return;
            };
            if self.is_elsewhere(&world, id) {
                return;
            }
            let insight = world.get(&id.insight());
            // This node's world may be old: the insight must still say what was read here.
            let unmoved = Op::Require {
                key: id.insight(),
                expect: insight.map_or(Expect::Absent, |i| Expect::Version(i.version)),
            };
            let delete = Op::Delete {
                key: dataplane.key.clone(),
                expect: Expect::Version(dataplane.version),
            };
            match self
                .store
                .propose(Command {
                    id: self.store.new_id(),
                    ops: vec![unmoved, delete],
                })
                .await
            {
                Ok(_) => {
                    tracing::info!(proxy = %id, "deregistered");
                    return;
                }
                // The Dataplane or its insight has changed meanwhile.
                Err(ProposeError::Rejected(_)) => tokio::time::sleep(CONFLICT_PAUSE).await,
                Err(error) => {
                    tracing::warn!(
                        proxy = %id,
                        %error,
                        "cannot deregister the proxy; retrying later"
                    );
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Gives proxies time to come back if this node was stalled or has no leader. Either can close
    /// the streams of healthy proxies, and hide that they have moved. Returns whether it has
    /// waited.
    async fn outwait_own_fault(&self) -> bool {
        let mut wait = self.liveness.recovery();
        while !self.store.contact().is_recent() && !self.stopping.load(Ordering::Relaxed) {
            wait = GRACE;
            tokio::time::sleep(RETRY).await;
        }
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        !wait.is_zero()
    }

    /// Watches for stalls of this node. On the leader, it also deletes proxies that have been
    /// offline for a long time, and those that died while their node was down.
    pub async fn run_cleanup(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            () = self.liveness.beat() => {}
            () = self.delete_offline(stop) => {}
        }
    }

    async fn delete_offline(&self, stop: CancellationToken) {
        let leads = self.store.leadership();
        let age = |kind| match kind {
            ProxyKind::Dataplane => (self.options.insights.cleanup_age, "dataplaneCleanupAge"),
            ProxyKind::Ingress | ProxyKind::Egress => (
                self.options.zone_proxies.cleanup_age,
                "zoneResourceCleanupAge",
            ),
        };
        let mut absences = Absences::default();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(CLEANUP_INTERVAL) => {}
            }
            if !*leads.borrow() {
                absences = Absences::default();
                continue;
            }
            let world = self.store.world();
            let old: Vec<_> = ProxyKind::ALL
                .into_iter()
                .flat_map(|kind| offline(&world, kind, age(kind).0))
                .collect();
            let abandoned = absences.abandoned(
                &world,
                Instant::now(),
                self.options
                    .insights
                    .idle_timeout
                    .max(self.options.insights.deregistration_delay),
            );
            for (is_old, (id, version)) in old
                .into_iter()
                .map(|proxy| (true, proxy))
                .chain(abandoned.into_iter().map(|proxy| (false, proxy)))
            {
                if stop.is_cancelled() || self.connected(&id).is_some() {
                    continue;
                }
                if is_old {
                    tracing::info!(
                        key = %id.key(),
                        "deleted: offline for longer than runtime.universal.{}",
                        age(id.kind).1
                    );
                } else {
                    tracing::info!(
                        proxy = %id,
                        "deregistered: it has not returned since its node stopped"
                    );
                }
                let op = Op::Delete {
                    key: id.key(),
                    expect: Expect::Version(version),
                };
                self.store
                    .propose(Command {
                        id: self.store.new_id(),
                        ops: vec![op],
                    })
                    .await
                    .ok();
            }
        }
    }
}
