//! Begins a history for each Raft term.

use super::node::{ATTEMPTS, TICK};
use crate::machine::LinkError;
use ikada_world::{ProposeError, Replicator};
use ikada_zone_state::history;
use std::sync::Arc;

/// Returns when the last history covers the current term. Any node may call it: the leader may be
/// of a version that keeps no histories.
pub(super) async fn begin_history(store: &dyn Replicator, cluster: &str) -> Result<(), LinkError> {
    for _ in 0..ATTEMPTS {
        let world = store.linearizable().await?;
        let ops = history::begin(
            &world,
            cluster,
            |term| store.newer_term(term),
            uuid::Uuid::new_v4().simple().to_string(),
        );
        if ops.is_empty() {
            return Ok(());
        }
        match store.propose_ops(ops).await {
            Ok(_) | Err(ProposeError::Rejected(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err("the leader of this cluster changes again and again".into())
}

/// Begins a history whenever this node becomes the leader. Every cluster needs that, also without a
/// KDS connection: a backup from that time may be restored later. It runs until the store ends.
pub async fn keep_history(store: Arc<dyn Replicator>, cluster: String) {
    let mut leads = store.leadership();
    while leads.wait_for(|leads| *leads).await.is_ok() {
        if let Err(error) = begin_history(&*store, &cluster).await {
            tracing::debug!(%error, "the history of this term is not stored yet, trying again");
            tokio::time::sleep(TICK).await;
        } else if leads.changed().await.is_err() {
            return;
        }
    }
}
