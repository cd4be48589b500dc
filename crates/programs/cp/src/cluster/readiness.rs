//! Whether this node should be sent requests, and if not, why.

use ikada_raft::RaftStore;
use ikada_world::{Fitness, Replicator};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How often the alarms and the verdict are read.
const LOOK: Duration = Duration::from_millis(500);

/// What `/ready` says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Why it does not serve; one line. `None` = it does.
    pub waits_for: Option<String>,
    /// What a person has to look at, although it serves.
    pub alarms: Vec<String>,
}

impl Readiness {
    /// What follows from the store's verdict now.
    pub fn current(store: &RaftStore) -> Self {
        Readiness::of(
            &store.fitness(),
            store.has_fit_peer(),
            store.status().alarms,
        )
    }

    fn of(fitness: &Fitness, has_fit_peer: bool, mut alarms: Vec<String>) -> Self {
        let mut waits_for = fitness.reason().map(str::to_owned);
        // A node with a doubtful clock still reads and writes, so it is better than none.
        if fitness.stale.is_none() && fitness.overdue_sync.is_none() && !has_fit_peer {
            alarms.extend(waits_for.take());
        }
        Readiness { waits_for, alarms }
    }

    /// Not yet, or no longer.
    pub fn waiting(for_what: impl Into<String>) -> Self {
        Readiness {
            waits_for: Some(for_what.into()),
            alarms: Vec::new(),
        }
    }
}

/// Keeps `readiness` in step with the store's verdict, from the moment at which the node serves.
/// New alarms are logged, and their end.
pub async fn watch(
    store: Arc<RaftStore>,
    readiness: watch::Sender<Readiness>,
    stop: CancellationToken,
) {
    let mut alarms: BTreeSet<String> = BTreeSet::new();
    loop {
        let next = Readiness::current(&store);

        let now: BTreeSet<String> = next.alarms.iter().cloned().collect();
        now.difference(&alarms)
            .for_each(|alarm| tracing::error!("alarm: {alarm}"));
        alarms
            .difference(&now)
            .for_each(|alarm| tracing::info!("no longer: {alarm}"));
        alarms = now;

        if !stop.is_cancelled() {
            readiness.send_if_modified(|r| {
                if r.waits_for.is_none() != next.waits_for.is_none() {
                    match &next.waits_for {
                        Some(why) => tracing::warn!("not ready: {why}"),
                        None => tracing::info!("ready again"),
                    }
                }
                let changed = *r != next;
                *r = next;
                changed
            });
        }

        tokio::select! {
            () = stop.cancelled() => return,
            () = crate::ticks::next(LOOK) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_raft::Options;

    #[test]
    fn a_doubtful_clock_turns_requests_away_only_if_another_node_is_fit() {
        let mut fitness = Fitness {
            doubtful_clock: Some("clock".to_owned()),
            ..Fitness::default()
        };
        assert_eq!(
            Readiness::of(&fitness, true, Vec::new()),
            Readiness::waiting("clock")
        );

        let last_node = Readiness::of(&fitness, false, Vec::new());
        assert_eq!(last_node.waits_for, None);
        assert_eq!(last_node.alarms, ["clock"]);

        fitness.stale = Some("no leader".to_owned());
        assert!(
            Readiness::of(&fitness, false, Vec::new())
                .waits_for
                .is_some()
        );
    }

    #[tokio::test]
    async fn a_store_that_is_gone_is_not_ready() {
        let dir = tempfile::tempdir().unwrap();
        let store = RaftStore::open(Options::new(dir.path().join("data")))
            .await
            .unwrap();
        let (tx, mut rx) = watch::channel(Readiness::waiting("starting"));
        let stop = CancellationToken::new();
        let task = tokio::spawn(watch(store.clone(), tx, stop.clone()));
        rx.wait_for(|r| r.waits_for.is_none()).await.unwrap();
        store.shutdown().await.unwrap();
        rx.wait_for(|r| r.waits_for.is_some()).await.unwrap();
        stop.cancel();
        task.await.unwrap();
    }
}
