//! Tracks which insights have to be written, and which of them can wait.

use super::Event;
use crate::{Proxies, Proxy, ProxyId, subscriptions};
use ikada_model::now;
use ikada_world::Change;
use std::{collections::BTreeMap, sync::Arc};

/// A flush of more insights than this is a burst.
pub(super) const BURST: usize = 64;

impl Proxies {
    /// Has the insight of a proxy written soon.
    pub(crate) fn insight_changed(&self, proxy: &Proxy) {
        proxy.state.lock().insight_dirty = true;
        self.progress.insight_wake.notify_one();
    }

    /// Puts a changed issuer or trust bundle into the insight, if the proxy has acknowledged it.
    pub(crate) fn report_trust(&self, proxy: &Proxy) {
        let acknowledged = proxy.sync.lock().acknowledged();
        if acknowledged.is_some_and(|digest| proxy.certificates.acknowledged(digest)) {
            self.insight_changed(proxy);
        }
    }

    /// Counts a response or its answer. The counters are written at the flush interval.
    pub(crate) fn counted(&self, proxy: &Proxy, url: &str, event: Event) {
        proxy.state.lock().subscription.count(url, event);
        self.count_changed(proxy);
    }

    /// Has an insight written at the flush interval, because one of its numbers has changed.
    pub(crate) fn count_changed(&self, proxy: &Proxy) {
        if !std::mem::replace(&mut proxy.state.lock().insight_counted, true) {
            self.progress.counted.lock().push_back(proxy.me.clone());
        }
    }

    /// Marks up to `most` insights with unwritten counters as dirty, oldest first.
    pub(super) fn mark_counted(&self, most: usize) {
        let mut marked = 0;
        while marked < most
            && let Some(next) = { self.progress.counted.lock().pop_front() }
        {
            let Some(proxy) = next.upgrade() else {
                continue;
            };
            let mut state = proxy.state.lock();
            // The flag is clear if the insight was written meanwhile.
            if std::mem::take(&mut state.insight_counted) {
                state.insight_dirty = true;
                marked += 1;
            }
        }
    }

    /// Takes the dirty insights as the streams of each proxy, with a closed one before the open
    /// one. It also returns how many were deferred: during a burst, a new proxy is written once it
    /// is in sync, unless it comes from another node.
    pub(crate) fn take_dirty_insights(&self) -> (Vec<Vec<Arc<Proxy>>>, usize) {
        let table = self.table.lock();
        let mut dirty = table.values().filter(|p| p.state.lock().insight_dirty);
        let is_burst = self.connect.arrivals.is_crowded() || dirty.nth(BURST).is_some();
        let now = now();
        let world = self.store.world();

        let mut later = 0;
        let mut all: BTreeMap<ProxyId, Vec<Arc<Proxy>>> =
            std::mem::take(&mut *self.connect.disconnected.lock())
                .into_iter()
                .map(|(id, p)| (id, vec![p]))
                .collect();
        for (id, proxy) in &*table {
            let has_all = is_burst && proxy.sync.lock().was_in_sync();
            let mut state = proxy.state.lock();
            let disconnected = all.contains_key(id);
            if is_burst
                && state.insight_dirty
                && !disconnected
                && state.subscription.is_starting(now, has_all)
                && !self.is_elsewhere(&world, id)
            {
                later += 1;
            } else if std::mem::take(&mut state.insight_dirty) || disconnected {
                state.insight_counted = false;
                all.entry(id.clone()).or_default().push(proxy.clone());
            }
        }
        (all.into_values().collect(), later)
    }

    /// Marks unwritten insights as dirty again, for the next flush.
    pub(super) fn requeue_insights(&self, unwritten: impl IntoIterator<Item = Vec<Arc<Proxy>>>) {
        let table = self.table.lock();
        let mut disconnected = self.connect.disconnected.lock();
        for proxy in unwritten.into_iter().flatten() {
            if table.get(&proxy.id).is_some_and(|p| Arc::ptr_eq(p, &proxy)) {
                proxy.state.lock().insight_dirty = true;
            } else {
                // One that ended later is in there already.
                disconnected.entry(proxy.id.clone()).or_insert(proxy);
            }
        }
    }

    /// Writes an insight again after another node has taken this one for dead and closed its
    /// subscription. If the insight has an open subscription, that one is newer or is closed soon.
    pub(crate) fn reopen_insight(self: &Arc<Self>, change: &Change) {
        let Some(after) = change.after.as_ref() else {
            return;
        };
        let Some(id) = ProxyId::of(&after.key) else {
            return;
        };
        let Some(proxy) = self.connected(&id) else {
            return;
        };
        self.follow_name(&proxy, after);
        if subscriptions(after)
            .iter()
            .any(|s| s.disconnect_time.is_none())
        {
            return;
        }
        self.insight_changed(&proxy);
    }

    /// Writes the insight again when the Dataplane of a connected proxy is recreated. It was
    /// deleted with the Dataplane.
    pub(crate) fn recreate_insight(&self, change: &Change) {
        let created = change.before.is_none().then(|| change.key()).flatten();
        let proxy = created.and_then(|k| self.connected(&ProxyId::of(k)?));
        if let Some(proxy) = proxy {
            self.insight_changed(&proxy);
        }
    }
}
