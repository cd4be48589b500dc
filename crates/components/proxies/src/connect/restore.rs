//! After a restore, the leader finds out which proxies still run.
//!
//! A backup has instances that were retired since, and lacks those that replaced them. So the store
//! counts as incomplete until the proxies have had time to return: they keep
//! their configuration, and the zone sends nothing to its global. Then each proxy that has stayed
//! away is deleted, unless that would leave one of its services without an instance, or it may
//! still be waiting for a busy node.
//!
//! The time counts from the first proxy, because until then the nodes may be out of their reach.

use super::{
    abandoned::{AbsenceFields, deletion},
    replicas::{ReplicaShares, has_tunnel_key, is_online},
};
use crate::{Proxies, ProxyId, subscriptions};
use ikada_model::{ProxyKind, Resource};
use ikada_world::{Op, ProposeError, World, restore};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// A sidecar that has been without nodes for long has tried each of their addresses in this time.
pub(crate) const RETURN_TIME: Duration = Duration::from_secs(60);
/// The wait goes on while more proxies have connected within this time, as in a large zone.
const QUIET_TIME: Duration = Duration::from_secs(15);
/// It then ends this long after the first proxy, before the nodes give up holding proxies.
const MAX_RETURN_TIME: Duration = Duration::from_secs(150);
/// A zone that no proxy has reached for this long goes on with those of its backup.
const MAX_WAIT_FOR_FIRST: Duration = Duration::from_secs(3600);
const POLL: Duration = Duration::from_secs(1);

fn insights(world: &World) -> impl Iterator<Item = &Arc<Resource>> {
    ProxyKind::ALL
        .into_iter()
        .flat_map(move |kind| world.list(kind.insight()))
}

/// Whether the proxy is connected to the cluster that was restored at the index `since`.
fn has_returned(insight: &Resource, since: u64) -> bool {
    insight.version > since && is_online(insight)
}

/// The processes of that cluster to which proxies are connected.
fn serving_instances(world: &World, since: u64) -> BTreeSet<String> {
    insights(world)
        .filter(|insight| insight.version > since)
        .flat_map(|insight| subscriptions(insight))
        .filter(|subscription| subscription.disconnect_time.is_none())
        .map(|subscription| subscription.control_plane_instance_id.to_string())
        .collect()
}

impl Proxies {
    /// Completes a restore once this node has led. It goes on after an election, because the next
    /// leader would begin its wait anew. It never returns.
    pub(super) async fn complete_restore(&self, stop: &CancellationToken) {
        let mut leads = self.store.leadership();
        let has_led = leads.wait_for(|leads| *leads).await.is_ok();
        if has_led && let Some(since) = restore::pending_since(&self.store.world()) {
            self.await_proxies(since, stop).await;
        }
        std::future::pending().await
    }

    async fn await_proxies(&self, since: u64, stop: &CancellationToken) {
        tracing::info!(
            "the zone was restored; running proxies and the global get no changes until \
             {RETURN_TIME:?} after the first proxy has connected"
        );

        // An open subscription of the backup would keep a name from the proxy that has it now.
        let world = self.store.world();
        self.finalize(&world, &serving_instances(&world, since), stop)
            .await;

        let first = async {
            while self.count_returned(since) == 0 {
                sleep(POLL).await;
            }
        };
        if timeout(MAX_WAIT_FOR_FIRST, first).await.is_ok() {
            let others = self.await_other_proxies(since);
            timeout(MAX_RETURN_TIME, others).await.ok();
        }

        while let Err(error) = self.end_restore(since).await {
            tracing::warn!(%error, "cannot complete the restore; retrying");
            sleep(POLL).await;
        }
    }

    /// Without insights, only this node's proxies are known.
    fn count_returned(&self, since: u64) -> usize {
        let world = self.store.world();
        let returned = insights(&world).filter(|insight| has_returned(insight, since));
        returned.count().max(self.count())
    }

    async fn await_other_proxies(&self, since: u64) {
        sleep(RETURN_TIME - QUIET_TIME).await;
        loop {
            let before = self.count_returned(since);
            sleep(QUIET_TIME).await;
            if self.count_returned(since) <= before && !self.may_absent_proxies_wait() {
                return;
            }
        }
    }

    async fn end_restore(&self, since: u64) -> Result<(), ProposeError> {
        let world = self.store.linearizable().await?;
        if restore::pending_since(&world).is_none() {
            return Ok(());
        }

        let absent: BTreeSet<ProxyId> = insights(&world)
            .filter(|insight| !has_returned(insight, since))
            .filter_map(|insight| ProxyId::of(&insight.key))
            .filter(|id| self.connected(id).is_none())
            .collect();
        let replicas =
            ReplicaShares::count(world.clone(), self.options.zone.clone(), absent.clone())
                .await
                .ok_or(ProposeError::Unknown)?;

        let mut deleted = 0_usize;
        for id in absent.iter().filter(|id| replicas.is_replaced(id)) {
            let insight = world.get(&id.insight());
            if insight.is_some_and(|insight| AbsenceFields::of(insight).self_registered)
                && !has_tunnel_key(&world, id)
                && !self.may_absent_proxies_wait()
                && let Some(ops) = deletion(&world, id)
                && self.propose_unless_outdated(ops).await?
            {
                let reason = "it has not returned after the restore";
                tracing::info!(proxy = %id, reason, "deregistered");
                deleted += 1;
            }
        }

        self.propose_unless_outdated(vec![restore::end()]).await?;
        let still_absent = absent.len() - deleted;
        tracing::info!(deleted, still_absent, "the restore is complete");
        Ok(())
    }

    /// Returns false if another write came first.
    async fn propose_unless_outdated(&self, ops: Vec<Op>) -> Result<bool, ProposeError> {
        match self.store.propose_ops(ops).await {
            Ok(_) => Ok(true),
            Err(ProposeError::Rejected(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
