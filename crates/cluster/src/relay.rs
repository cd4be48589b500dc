//! Questions of the process around a node to the processes around the others. The cluster carries them and does not read them.

use crate::{ClusterNode, context::Relay};
use std::{sync::Weak, time::Duration};
use tokio::{sync::Semaphore, task::JoinSet};

/// Questions on their way at a time: half of the calls that a node takes, so that the cluster's own get through.
static QUESTIONS: Semaphore = Semaphore::const_new(4);

impl ClusterNode {
    /// Names who answers the questions of other nodes. Only the first call counts.
    pub fn answer_with(&self, relay: Weak<dyn Relay>) {
        self.shared.relay.set(relay).ok();
    }

    /// Asks all other members at once; the answer of the first that has one in time.
    pub async fn ask_others(&self, question: &[u8], within: Duration) -> Option<Vec<u8>> {
        let first = async {
            let _turn = QUESTIONS.acquire().await.ok()?;
            let mut calls = JoinSet::new();
            for member in self.shared.store.status().members.into_iter().map(|m| m.member).filter(|m| m.id != self.shared.node()) {
                let (shared, question) = (self.shared.clone(), question.to_vec());
                calls.spawn(async move { shared.call(&member.address, member.id).await.ok()?.relay(question, within).await.ok() });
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
