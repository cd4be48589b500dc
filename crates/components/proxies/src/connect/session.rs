//! Receives the events of an open xDS stream.

use crate::{
    Proxies, Proxy,
    progress::{changes::TRACE, insight::Event},
};
use ikada_first_use::Report;
use ikada_xds::{CloseReason, ListedFeed, Nack, Sent, Session, Snapshot, Unacknowledged, type_url};
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::sync::{oneshot, watch};

/// The default of `kuma-dp --drain-time`, which a proxy does not report, and a margin of 5 s.
const DRAIN_TIME: Duration = Duration::from_secs(35);

/// One stream of one proxy.
pub struct ProxySession {
    proxies: Arc<Proxies>,
    proxy: Arc<Proxy>,
    /// Its open connections keep their routes until their listener has drained.
    drains_routes: bool,
}

impl ProxySession {
    pub(crate) fn new(proxies: Arc<Proxies>, proxy: Arc<Proxy>, drains_routes: bool) -> Self {
        ProxySession {
            proxies,
            proxy,
            drains_routes,
        }
    }
    fn count(&self, url: &str, event: Event) {
        // Every change of the mesh reaches every catalogue, which must not rewrite every insight.
        if url != type_url::CATALOGUE {
            self.proxies.counted(&self.proxy, url, event);
        }
    }
}

impl Session for ProxySession {
    fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
        self.proxy.snapshot.subscribe()
    }
    fn on_first(&self, type_url: &str, has: &HashMap<String, String>) {
        if type_url == type_url::SECRET && self.proxy.certificates.claim(has) {
            self.proxies.mark([self.proxy.id.clone()]);
        }
    }
    fn rejected_before(&self) -> bool {
        self.proxies.rejected_before(&self.proxy)
    }
    fn drain_time(&self) -> Option<Duration> {
        self.drains_routes.then_some(DRAIN_TIME)
    }
    fn on_missing(&self, type_url: &str, names: &[Arc<str>]) {
        tracing::debug!(
            proxy = %self.proxy.id,
            type_url,
            ?names,
            "the proxy's resource versions differ from the expected ones"
        );
        self.proxy.certificates.forget_missing(type_url);
        self.proxies.mark([self.proxy.id.clone()]);
    }
    fn on_report(&self, report: Report) -> Option<oneshot::Receiver<()>> {
        self.proxies.reported(&self.proxy, report)
    }

    fn listed_addresses(&self) -> Option<ListedFeed> {
        self.proxies.subscribe_to_listed(&self.proxy)
    }

    fn keeps_configuration(&self) -> bool {
        let world = self.proxies.store.world();
        self.proxies.keeps_configuration(&world, &self.proxy)
    }

    fn on_listed_ack(&self, revision: u64) {
        if let Some(acknowledged) = &mut self.proxy.sync.lock().listed_revision {
            *acknowledged = revision;
        }
    }

    fn on_sent(&self, sent: &Sent<'_>) {
        let span = tracing::debug_span!(
            target: TRACE,
            "send",
            proxy = %self.proxy.id,
            type_url = sent.type_url,
            nonce = sent.nonce
        );
        span.in_scope(|| {
            tracing::debug!(
                target: TRACE,
                resources = sent.resources,
                removed = sent.removed,
                bytes = sent.bytes,
                snapshot = sent.snapshot,
                "sent"
            )
        });
        self.count(sent.type_url, Event::Sent);
        self.proxies.metrics.sent(sent.type_url, sent.bytes);
        self.proxies.sent(&self.proxy, sent.snapshot);
    }
    fn on_ack(&self, type_url: &str, nonce: &str) {
        tracing::debug!(target: TRACE, proxy = %self.proxy.id, type_url, nonce, "ack");
        self.count(type_url, Event::Acknowledged);
        let mut state = self.proxy.state.lock();
        state.insight_dirty |= state.subscription.answered(type_url);
        drop(state);
        self.proxies.metrics.answered(type_url, true);
    }
    fn on_nack(&self, nack: &Nack<'_>) {
        self.count(nack.type_url, Event::Rejected);
        self.proxies.metrics.answered(nack.type_url, false);
        tracing::debug!(
            target: TRACE,
            proxy = %self.proxy.id,
            type_url = nack.type_url,
            nonce = nack.nonce,
            reason = nack.message,
            "nack"
        );
        let names: Vec<_> = nack.rejected.iter().map(|(n, _)| &**n).collect();
        let reason = format!("{} {names:?}: {}", nack.type_url, nack.message);
        if nack.is_retry {
            if nack.type_url == type_url::CATALOGUE {
                // The pages since the first NACK have not removed its cause.
                self.proxies.rejected(&self.proxy, &reason);
            }
            // The log and the insight have this rejection already.
            return;
        }
        tracing::warn!(
            proxy = %self.proxy.id,
            type_url = nack.type_url,
            resources = ?names,
            reason = nack.message,
            "the proxy rejected a configuration; the rejected resources are retried"
        );
        self.proxies.rejected(&self.proxy, &reason);
        let mut state = self.proxy.state.lock();
        state.subscription.rejected(format!(
            "{} {names:?} rejected: {}",
            nack.type_url, nack.message
        ));
        state.insight_dirty = true;
        drop(state);
        self.proxies.progress.insight_wake.notify_one();
    }
    fn on_synced(&self, digest: u64) {
        let better = {
            let mut state = self.proxy.state.lock();
            let better = state.subscription.clear_nack();
            state.insight_dirty |= better;
            better
        };
        if better {
            self.proxies.progress.insight_wake.notify_one();
        }
        self.proxies.synced(&self.proxy, digest);
        self.proxies.report_trust(&self.proxy);
    }
    fn on_unacknowledged(&self, late: &Unacknowledged<'_>) {
        tracing::warn!(
            proxy = %self.proxy.id,
            type_url = late.type_url,
            seconds = late.age.as_secs(),
            "the proxy has not acknowledged its configuration"
        );
        self.proxies.metrics.unacknowledged(late.type_url);
        let mut state = self.proxy.state.lock();
        state.subscription.unanswered(late.type_url, late.age);
        state.insight_dirty = true;
        self.proxies.progress.insight_wake.notify_one();
    }
    fn closed(&self, reason: &CloseReason) {
        match reason {
            CloseReason::SlowReader(_) | CloseReason::Stuck(_) => {
                let label = if matches!(reason, CloseReason::Stuck(_)) {
                    "stuck"
                } else {
                    "slow"
                };
                tracing::warn!(proxy = %self.proxy.id, %reason, "disconnected by us");
                self.proxies.metrics.dropped(label);
            }
            _ => tracing::debug!(proxy = %self.proxy.id, %reason, "disconnected"),
        }
        self.proxies.clone().on_disconnect(self.proxy.clone());
    }
}
