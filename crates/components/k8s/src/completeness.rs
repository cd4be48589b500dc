//! Decides when the store is complete: it has what the cluster and the global have, and what the
//! controllers derive from that.
//!
//! Until then, the absence of a resource means nothing. So the zone sends nothing to its global,
//! updates no proxy and no gateway, deletes no mirrored object, and creates no CA for a
//! MeshIdentity. It does receive from the global, because a Pod gets no Dataplane without its Mesh.
//!
//! The result is stored with the id of the Raft cluster. A later leader therefore needs neither the
//! API server nor the global, whereas a restored store has to catch up again.

use crate::{
    Runtime,
    guard::{Guard, Record},
    leader::Leader,
    takeover::State,
};
use ikada_model::Kind;
use ikada_world::World;
use ikada_zone_state::zones::{Peer, may_sync};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The controllers have caught up when no resource has changed for this long.
const QUIET: Duration = Duration::from_secs(2);
/// A busy cluster is never quiet.
const MAX_SETTLING: Duration = Duration::from_secs(15);
/// After this time a restored store goes on with the global's resources as its backup has them.
const RESTORED_SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);

impl Runtime {
    /// Whether any node may replace a proxy's configuration with that of this state of the store.
    pub fn may_configure_proxies(&self, world: &World) -> bool {
        match Record::of(world) {
            Some(record) => record.is_complete_in(&self.raft_cluster),
            // A zone of VMs that has not yet reached its first cluster has lost nothing.
            None => world.list(Kind::Dataplane).next().is_some(),
        }
    }

    /// Whether the leader may act on the absence of a resource from this state of the store.
    pub fn is_store_complete(&self, world: &World) -> bool {
        // The volumes may be those of an earlier takeover, after which Kuma has run again.
        if self.settings.takeover.is_some() {
            let leader = self.leader.lock().upgrade();
            if leader.is_none_or(|leader| *leader.takeover.borrow() != State::Serving) {
                return false;
            }
        }
        Record::of(world).is_some_and(|record| record.is_complete_in(&self.raft_cluster))
    }
}

/// Waits until the controllers have derived what follows from the last changes.
pub async fn settle(leader: &Leader) {
    let mut changes = leader.runtime.store.subscribe();
    let until_quiet = async { while timeout(QUIET, changes.recv()).await.is_ok() {} };
    timeout(MAX_SETTLING, until_quiet).await.ok();
}

/// Waits until each object was stored or rejected, given the meshes that the store has now.
pub async fn sweep_sources(leader: &Leader) {
    let guard = &leader.guard;
    guard.send_modify(|guard| guard.awaits_policy_sweep = true);
    leader.until(|guard| !guard.awaits_policy_sweep).await;
    guard.send_modify(|guard| guard.awaits_pod_sweep = true);
    leader.until(|guard| !guard.awaits_pod_sweep).await;
}

fn awaits_first_sync(leader: &Leader, began: Instant) -> bool {
    let world = leader.runtime.store.world();
    leader.zone.admission.mode.is_federated()
        && may_sync(&world)
        && Peer::read(&world, None).is_none_or(|global| {
            let is_restored = global.heard_by != leader.runtime.raft_cluster;
            global.heard_by.is_empty() || (is_restored && began.elapsed() < RESTORED_SYNC_TIMEOUT)
        })
}

/// Records that the store is complete, once it is. It never returns.
pub async fn run(leader: &Leader) {
    let store = &*leader.runtime.store;

    leader.until(Guard::is_open).await;

    if !leader.runtime.is_store_complete(&store.world()) {
        let began = Instant::now();
        while awaits_first_sync(leader, began) {
            sleep(POLL).await;
        }
        sweep_sources(leader).await;
        // Only a global gets what the controllers derive.
        if leader.zone.admission.mode.is_federated() {
            settle(leader).await;
        }
    }

    mark_complete(leader).await;
    leader.mirror.compare_all();
    std::future::pending().await
}

/// Starts a task that acts on the absence of resources.
pub async fn when_complete(leader: &Leader, task: impl Future<Output = ()>) {
    let runtime = &leader.runtime;
    while !runtime.is_store_complete(&runtime.store.world()) {
        sleep(POLL).await;
    }

    task.await;
}

pub async fn mark_complete(leader: &Leader) {
    let store = &*leader.runtime.store;
    let raft_cluster = &leader.runtime.raft_cluster;

    while let Some(mut record) = Record::of(&store.world())
        && record.complete_in.as_ref() != Some(raft_cluster)
    {
        record.complete_in = Some(raft_cluster.clone());
        if let Err(error) = record.write(store).await {
            tracing::debug!(%error, "the store was not marked as complete, trying again");
            sleep(POLL).await;
        } else {
            tracing::info!("the store is complete");
        }
    }
}
