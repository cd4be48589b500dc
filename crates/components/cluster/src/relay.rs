//! Questions of the process around a node to the processes around the others. The cluster carries
//! them and does not read them.

use crate::{ClusterNode, context::Relay};
use ikada_model::Timestamp;
use ikada_shares::{Holder, Pool};
use std::{collections::BTreeMap, sync::Weak, time::Duration};
use tokio::task::JoinSet;

/// Questions on their way at a time: half of the calls that a node takes, so that the cluster's own
/// get through.
static QUESTIONS: Pool = Pool::with_share(4, 3);

/// A member's answer to a relayed question.
pub struct RelayedAnswer {
    /// What its handler returned.
    pub content: Vec<u8>,
    /// This node's clock when it sent the question.
    pub asked: Timestamp,
    /// This node's clock when the answer arrived.
    pub answered: Timestamp,
}

impl ClusterNode {
    /// Adds a handler for the questions of other nodes. The first handler that has an answer gives
    /// it.
    pub fn answer_with(&self, relay: Weak<dyn Relay>) {
        self.shared.relays.send_modify(|relays| relays.push(relay));
    }

    /// How long another member may take to answer, by the timing of Raft.
    pub fn answer_timeout(&self) -> Duration {
        self.shared.answer_timeout()
    }

    /// Asks all other members at once, and returns the answers that come in time, by node id.
    pub async fn ask_each(
        &self,
        question: &[u8],
        within: Duration,
    ) -> BTreeMap<u64, RelayedAnswer> {
        let others = self.shared.other_members().into_iter();
        let calls = others.map(|member| async move {
            let call = async {
                let mut peer = self.shared.call(&member.address, member.id).await.ok()?;
                let asked = self.shared.now();
                let content = peer.relay(question.to_vec(), within).await.ok()?;
                Some((
                    member.id,
                    RelayedAnswer {
                        content,
                        asked,
                        answered: self.shared.now(),
                    },
                ))
            };
            tokio::time::timeout(within, call).await.ok()?
        });
        futures::future::join_all(calls)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Asks all other members at once; the answer of the first that has one in time.
    pub async fn ask_others(&self, question: &[u8], within: Duration) -> Option<Vec<u8>> {
        let first = async {
            let _turn = QUESTIONS.acquire(Holder::current()).await;
            let mut calls = JoinSet::new();
            for member in self.shared.other_members() {
                let shared = self.shared.clone();
                let question = question.to_vec();
                calls.spawn(async move {
                    shared
                        .call(&member.address, member.id)
                        .await
                        .ok()?
                        .relay(question, within)
                        .await
                        .ok()
                });
            }
            loop {
                if let Ok(Some(answer)) = calls.join_next().await? {
                    return Some(answer);
                }
            }
        };
        tokio::time::timeout(within, first).await.ok()?
    }
}
