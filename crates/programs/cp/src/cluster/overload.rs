//! Passes on that proxies wait to be admitted: from this node to the other members and the log, and
//! from all members to the part of this node that deletes absent proxies.

use ikada_api_types::cluster_status::{NodeOverload, OverloadLimit};
use ikada_proxies::Proxies;
use ikada_raft::{RaftStore, WaitingProxies};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The other members ask this often.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the log has said about the present overload.
#[derive(Default)]
struct OverloadLog {
    began: Option<Instant>,
    /// A node may alternate between two limits, and each is logged once.
    limits: Vec<OverloadLimit>,
    most_waiting: usize,
}

impl OverloadLog {
    fn record(&mut self, overload: Option<NodeOverload>) {
        let Some(overload) = overload else {
            let ended = std::mem::take(self);
            if let Some(began) = ended.began {
                tracing::info!(
                    seconds = began.elapsed().as_secs(),
                    most_waiting = ended.most_waiting,
                    "this node is no longer overloaded"
                );
            }
            return;
        };

        self.began.get_or_insert_with(Instant::now);
        self.most_waiting = self.most_waiting.max(overload.waiting_proxies);
        if !self.limits.contains(&overload.limit) {
            self.limits.push(overload.limit);
            let fix = overload.limit.fix();
            tracing::warn!("this node is overloaded: {overload}. {fix}");
        }
    }
}

/// Runs until it is dropped.
pub async fn share_waiting_proxies(store: Arc<RaftStore>, proxies: Arc<Proxies>) {
    let mut log = OverloadLog::default();
    loop {
        let overload = proxies.overload();
        log.record(overload);
        store.report_waiting_proxies(WaitingProxies {
            has_any: overload.is_some() || proxies.has_waiting_proxies(),
            overload,
        });

        if store.has_waiting_proxies() {
            proxies.liveness().note_waiting_proxies();
        }
        crate::ticks::next(INTERVAL).await;
    }
}
