//! The leader deletes the records of [absent holders](absent) that no rotation needs.

use crate::ticks;
use ikada_ca::rotation::absent;
use ikada_model::now;
use ikada_world::Replicator;
use std::{sync::Arc, time::Duration};

const INTERVAL: Duration = Duration::from_secs(60);
const DELETIONS_PER_COMMAND: usize = 256;

/// Runs until it is dropped.
pub async fn keep_forgetting(store: Arc<dyn Replicator>) {
    loop {
        ticks::next(INTERVAL).await;
        // A clock that is ahead would make valid tokens look expired.
        let leads = *store.leadership().borrow();
        if !leads || store.fitness().doubtful_clock.is_some() {
            continue;
        }

        let deletions = absent::cleanup(&store.world(), now());
        for ops in deletions.chunks(DELETIONS_PER_COMMAND) {
            if let Err(error) = store.propose_ops(ops.to_vec()).await {
                tracing::debug!(%error, "cannot delete records of absent proxies; retrying later");
            }
        }
    }
}
