//! Frees and reports the caches of generation.

use crate::Proxies;
use ikada_envoy::Memo;
use ikada_model::{Key, ProxyId};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// How long outdated entries and those of disconnected proxies stay at most.
const TIDY_INTERVAL: Duration = Duration::from_secs(30);

impl Proxies {
    /// Drops the cache entries that no connected proxy can use, until `stop`.
    pub async fn run_cache_cleanup(self: Arc<Self>, stop: CancellationToken) {
        let mut timer = tokio::time::interval(TIDY_INTERVAL);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let work: fn(&Proxies) = tokio::select! {
                () = stop.cancelled() => return,
                () = self.configure.sweep_due.notified() => Proxies::sweep_caches,
                _ = timer.tick() => Proxies::tidy_caches,
            };
            let proxies = self.clone();
            if let Err(error) = tokio::task::spawn_blocking(move || work(&proxies)).await {
                tracing::error!(%error, "cleanup of the generation caches failed");
            }
        }
    }

    fn sweep_caches(&self) {
        self.configure.memo.sweep();
    }

    fn tidy_caches(&self) {
        let settings = self.configure.settings.load_full();
        let is_connected =
            |key: &Key| ProxyId::of(key).is_some_and(|id| self.connected(&id).is_some());
        self.configure
            .memo
            .tidy(&self.store.world(), &settings, is_connected);
    }

    /// Updates the metrics of the caches.
    pub(crate) fn observe_caches(&self) {
        let metrics = &self.metrics.caches;
        metrics.set_budget(Memo::budget(&self.configure.settings.load()));
        for size in self.configure.memo.sizes() {
            metrics.set_size(size.name, size.entries, size.bytes);
        }
    }
}
