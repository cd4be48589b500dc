//! Ends the trace of a write at the last ACK of this node's proxies.
//!
//! The spans are made from the change's [`Record`], which every change has anyway. Tracing
//! therefore adds nothing to a proxy or to an xDS message, and a change of ten thousand proxies has
//! as few spans as a change of five.

use crate::{
    Proxies, Proxy, ProxyId,
    progress::{changes::Record, sync::Waiting},
};
use ikada_metrics::Stage;
use ikada_net::backoff::Backoff;
use ikada_trace::{Span, SpanContext, SpanKind, Tracer, wall_clock};
use std::{
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};
use tokio::sync::Semaphore;

/// The most traced changes that are followed at a time.
const MAX_FOLLOWED: usize = 1024;
/// The most pending proxies that get a span.
const MAX_PENDING: usize = 5;
/// The pauses between two polls of a change double up to this one, so a change is followed for
/// about a minute. The times in the spans do not depend on the pauses.
const LAST_PAUSE: Duration = Duration::from_secs(32);
const FIRST_PAUSE: Duration = Duration::from_micros(15_625);
/// From this pause on, the proxies are searched for the pending ones.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// The tracer, and a permit for each followed change.
pub(crate) struct Traces {
    tracer: Tracer,
    permits: Arc<Semaphore>,
    proxies: Weak<Proxies>,
}

fn is_stuck(waiting: Waiting) -> bool {
    matches!(waiting, Waiting::Rejected | Waiting::Failed)
}

/// Envoy's reason for a NACK can quote the configuration, so it stays out of the span.
fn failure(waiting: Waiting) -> &'static str {
    match waiting {
        Waiting::Rejected => "the proxy rejected the configuration",
        Waiting::Failed => "the configuration could not be generated",
        Waiting::Generate | Waiting::Send | Waiting::Ack => "the proxy did not acknowledge in time",
    }
}

/// Waits until the change is settled. It returns the proxies that are still pending then, with the
/// stuck ones first.
async fn settled(proxies: &Weak<Proxies>, record: &Record) -> Vec<(ProxyId, Waiting)> {
    let waits = |proxy: &Arc<Proxy>| {
        let waiting = proxy
            .sync
            .lock()
            .waits()
            .find(|(revision, ..)| *revision == record.revision)
            .map(|(_, waiting, _)| waiting);
        Some((proxy.id.clone(), waiting?))
    };
    let mut backoff = Backoff::new(FIRST_PAUSE, LAST_PAUSE);
    loop {
        let pause = backoff.next_delay();
        tokio::time::sleep(pause).await;
        if record.outcome().pending() == 0 {
            return Vec::new();
        }
        if pause >= SEARCH_PAUSE {
            let mut pending: Vec<_> = proxies
                .upgrade()
                .map(|proxies| proxies.all())
                .unwrap_or_default()
                .iter()
                .filter_map(waits)
                .collect();
            if pause >= LAST_PAUSE || pending.iter().all(|(_, waiting)| is_stuck(*waiting)) {
                pending.sort_by_key(|(_, waiting)| !is_stuck(*waiting));
                return pending;
            }
        }
    }
}

fn export(
    tracer: &Tracer,
    parents: &[SpanContext],
    record: &Record,
    pending: &[(ProxyId, Waiting)],
) {
    let outcome = record.outcome();
    let committed = wall_clock(record.at);
    let last_ack = outcome
        .slowest
        .first()
        .map_or(record.plan(), |(took, _)| *took);
    let end = if pending.is_empty() {
        committed + last_ack
    } else {
        SystemTime::now()
    };
    for parent in parents {
        let rollout = Span::child(*parent, "xds rollout", SpanKind::Internal)
            .since(committed)
            .number("ikada.revision", record.revision)
            .number("ikada.proxies.affected", outcome.affected)
            .number("ikada.proxies.acknowledged", outcome.acknowledged)
            .number("ikada.proxies.unchanged", outcome.unchanged)
            .number("ikada.proxies.disconnected", outcome.left)
            .number("ikada.proxies.pending", pending.len())
            .seconds(
                "ikada.generate.max_seconds",
                record.histogram(Stage::Generate).max(),
            )
            .seconds(
                "ikada.send.max_seconds",
                record.histogram(Stage::Send).max(),
            )
            .seconds("ikada.ack.max_seconds", record.histogram(Stage::Ack).max())
            .failed(
                pending
                    .first()
                    .map(|_| "not every proxy has acknowledged the change"),
            );
        let context = rollout.context;
        let planned = committed + record.plan();
        let push = |id: &ProxyId| {
            Span::child(context, "xds push", SpanKind::Client)
                .since(planned)
                .text("kuma.mesh", &id.mesh)
                .text("ikada.proxy.name", &id.name)
        };
        tracer.finish_at(rollout, end);
        tracer.finish_at(
            Span::child(context, "xds plan", SpanKind::Internal).since(committed),
            planned,
        );
        for (took, id) in &outcome.slowest {
            tracer.finish_at(push(id), committed + *took);
        }
        for (id, waiting) in pending.iter().take(MAX_PENDING) {
            tracer.finish_at(
                push(id)
                    .text("ikada.proxy.waits_for", waiting.name())
                    .failed(Some(failure(*waiting))),
                end,
            );
        }
    }
}

impl Proxies {
    /// Continues the traces of this tracer to the proxies. Only the first call has an effect.
    pub fn trace_with(self: &Arc<Self>, tracer: Tracer) {
        if tracer.is_enabled() {
            self.progress
                .traces
                .set(Traces {
                    tracer,
                    permits: Arc::new(Semaphore::new(MAX_FOLLOWED)),
                    proxies: Arc::downgrade(self),
                })
                .ok();
        }
    }
}

impl Traces {
    /// Follows a change that was just planned, if it is traced and affects a proxy.
    pub(super) fn follow(&self, record: &Arc<Record>) {
        let entry = self
            .tracer
            .entries(record.revision.saturating_sub(1), record.revision)
            .pop();
        let Some(entry) = entry.filter(|_| record.outcome().affected > 0) else {
            return;
        };
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            return self.tracer.count_dropped(entry.spans.len());
        };
        let tracer = self.tracer.clone();
        let proxies = self.proxies.clone();
        let record = record.clone();
        tokio::spawn(async move {
            let pending = settled(&proxies, &record).await;
            export(&tracer, &entry.spans, &record, &pending);
            drop(permit);
        });
    }
}
