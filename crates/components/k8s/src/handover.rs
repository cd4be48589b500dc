//! Hands the lead to a member that reaches the API server when the leader does not. Only the leader
//! follows Pods, so their endpoints would otherwise stay as they are. While no member reaches it,
//! the leader stays.

use crate::{Runtime, api::PODS, guard::Record, watch::cluster_uid};
use ikada_cluster::{ClusterNode, Relay};
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// It is not valid protobuf, so the other users of the relay ignore it. Only a member that reaches
/// the API server answers.
const QUESTION: &[u8] = b"\0kubernetes";
const INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

impl Runtime {
    /// Whether the API server answers this node, and is that of the zone's cluster if the zone has
    /// one.
    async fn reaches_cluster(&self) -> bool {
        let Ok(Ok(uid)) = timeout(PROBE_TIMEOUT, cluster_uid(&self.api)).await else {
            return false;
        };
        Record::of(&self.store.world()).is_none_or(|record| record.uid == uid)
    }

    /// It makes no call while the watch of Pods works. A role that is missing is missing on all
    /// members, so that alone does not count.
    async fn is_cut_off(&self) -> bool {
        let has_failed = self
            .leader
            .lock()
            .upgrade()
            .is_some_and(|leader| leader.guard.borrow().has_failed(PODS));
        has_failed && !self.reaches_cluster().await
    }

    /// Answers the other members, and gives up the lead whenever one of them can do what this node
    /// cannot. It never returns.
    pub async fn hand_over_when_cut_off(self: Arc<Self>, node: Arc<ClusterNode>) {
        node.answer_with(Arc::<Runtime>::downgrade(&self));
        loop {
            sleep(INTERVAL).await;
            if !self.is_cut_off().await {
                continue;
            }
            for member in node
                .ask_each(QUESTION, PROBE_TIMEOUT + node.answer_timeout())
                .await
                .into_keys()
            {
                // The API server may have come back for all.
                if !self.is_cut_off().await {
                    break;
                }
                match node.store().transfer_leader(Some(member)).await {
                    Ok(leader) => {
                        tracing::warn!(
                            "this node cannot reach the Kubernetes API server: node {leader} \
                             leads now"
                        );
                        break;
                    }
                    Err(error) => {
                        tracing::debug!(
                            node = member,
                            %error,
                            "a node that reaches the Kubernetes API server did not take over"
                        )
                    }
                }
            }
        }
    }
}

#[async_trait::async_trait]
impl Relay for Runtime {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        (question == QUESTION && self.reaches_cluster().await).then(Vec::new)
    }
}
