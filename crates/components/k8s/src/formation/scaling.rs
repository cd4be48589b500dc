//! Makes the members follow the StatefulSet's `replicas` downwards.
//!
//! Kubernetes stops all surplus Pods at once, and they may be the majority. So each of them leaves
//! the cluster before it exits. The leader removes those that could not.

use super::{Formation, STATEFUL_SETS, StatefulSet};
use anyhow::Result;
use ikada_cluster::ClusterNode;
use ikada_world::Replicator;
use std::{cmp::Reverse, time::Duration};
use tokio::time::{sleep, timeout};

/// The kubelet kills a member 30 seconds after it has begun to stop it.
const LEAVING: Duration = Duration::from_secs(20);
/// A member that cannot reach the API server must still stop soon.
const READING: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(250);

/// Whether the StatefulSet `set` no longer wants the Pod of this member. Zero replicas pause a
/// cluster, and remove nobody.
fn is_surplus(set: &str, replicas: u32, member: &str) -> bool {
    let ordinal = member
        .strip_prefix(set)
        .and_then(|rest| rest.strip_prefix('-')?.parse::<u32>().ok());
    replicas > 0 && ordinal.is_some_and(|ordinal| ordinal >= replicas)
}

impl Formation {
    pub(super) async fn replicas(&self) -> Result<u32> {
        let set: StatefulSet = self.get(STATEFUL_SETS, &self.name).await?;
        Ok(set.spec.replicas.unwrap_or(1))
    }

    /// Removes the members whose Pods the StatefulSet no longer wants, one at a time. The silent
    /// ones go first, because the quorum may need the others until then.
    pub(super) async fn remove_surplus(&self, node: &ClusterNode) -> Result<()> {
        let replicas = self.replicas().await?;
        let store = node.store();
        let mut members = store.status().members;
        members.retain(|one| is_surplus(&self.name, replicas, &one.member.name));
        members.sort_by_key(|one| {
            let silence = one.progress.and_then(|progress| progress.last_ack);
            let is_own = one.member.id == store.node_id();
            (is_own, Reverse(silence.unwrap_or(Duration::MAX)))
        });
        let mut outcome = Ok(());
        for member in members.into_iter().map(|one| one.member) {
            // The number of voters is even until the next one has gone.
            match node.remove(member.id, true).await {
                Ok(()) => tracing::info!(
                    node = member.id,
                    pod = member.name,
                    replicas,
                    "removed a member beyond the StatefulSet's replicas"
                ),
                Err(error) => outcome = Err(error),
            }
        }
        Ok(outcome?)
    }

    /// Removes this node from the cluster if its Pod stops because `replicas` was lowered.
    pub async fn leave_if_surplus(&self, node: &ClusterNode) {
        let Ok(Ok(replicas)) = timeout(READING, self.replicas()).await else {
            return;
        };
        let store = node.store();
        let members = store.status().members;
        let own = members.iter().find(|one| one.member.id == store.node_id());
        if !own.is_some_and(|own| is_surplus(&self.name, replicas, &own.member.name)) {
            return;
        }
        let mut ended = node.ended();
        let leaving = async {
            while let Err(error) = self.try_to_leave(node, replicas).await {
                tracing::debug!("this node has not left the cluster yet: {error:#}");
                sleep(RETRY).await;
            }
        };
        let has_left = tokio::select! {
            left = timeout(LEAVING, leaving) => left.is_ok(),
            _ = ended.wait_for(Option::is_some) => true,
        };
        if has_left {
            tracing::info!(replicas, "left the cluster, which was scaled down");
        } else {
            tracing::warn!(
                replicas,
                "this node could not leave the cluster; if the others have no quorum, raise \
                 `replicas` again"
            );
        }
    }

    async fn try_to_leave(&self, node: &ClusterNode, replicas: u32) -> Result<()> {
        let store = node.store();
        let members = store.status().members;
        if members.iter().all(|one| one.member.id != store.node_id()) {
            return Ok(());
        }
        if *store.leadership().borrow() {
            // Two surplus members would otherwise hand over to each other.
            let staying = members
                .iter()
                .filter(|one| one.voter && !is_surplus(&self.name, replicas, &one.member.name));
            for one in staying {
                if node.transfer_leader(Some(one.member.id)).await.is_ok() {
                    break;
                }
            }
        }
        Ok(node.remove(store.node_id(), true).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_of_the_set_beyond_its_replicas_are_surplus() {
        for (replicas, member, expected) in [
            (3, "cp-2", false),
            (3, "cp-3", true),
            (3, "cp-10", true),
            (0, "cp-0", false),
            (1, "cp-old-4", false),
            (1, "vm-4", false),
        ] {
            assert_eq!(is_surplus("cp", replicas, member), expected, "{member}");
        }
    }
}
