//! Writes the changed insights of many proxies in few commands.

use super::queue::BURST;
use crate::{CONFLICT_RETRIES, Proxies, Proxy, ProxyId};
use ikada_model::{Json, Labels};
use ikada_world::{Expect, Op, ProposeError, Put, Reason, World};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The most insights in one command, and the most bytes of their specs. An entry may have 2 MiB,
/// including keys and framing. A larger one would keep a slow node from its heartbeats.
const BATCH: usize = 128;
const BATCH_BYTES: usize = 3 << 19;
/// The number of insights that are built before the task yields.
const AT_ONCE: usize = 32;
/// The first write of a new stream waits this long for others to join it.
const GATHER: Duration = Duration::from_millis(50);
/// A flush looks at every connected proxy, so the wait is at least this long for each.
const GATHER_PER_PROXY: Duration = Duration::from_micros(20);

/// The most insights per flush interval in which only response counters have changed. Ten thousand
/// busy proxies would otherwise starve other writes.
const COUNTED: usize = 500;
/// How long the next flush waits after a burst.
const BURST_PAUSE: Duration = Duration::from_secs(2);

/// Splits writes into groups that fit into one entry each.
fn by_size<T>(puts: Vec<(Op, T)>) -> Vec<Vec<(Op, T)>> {
    let mut groups = vec![Vec::new()];
    let mut bytes = 0;
    for put in puts {
        let size = if let Op::Put(p) = &put.0 {
            p.spec.text().len()
        } else {
            0
        };
        bytes += size;
        match groups.last_mut() {
            Some(group) if group.is_empty() || bytes <= BATCH_BYTES => group.push(put),
            _ => {
                bytes = size;
                groups.push(vec![put]);
            }
        }
    }
    groups
}

impl Proxies {
    /// Writes changed insights: soon after a connect or a certificate, else at most once per flush
    /// interval. Idle when nothing changes.
    pub async fn run_insights(self: Arc<Self>, stop: CancellationToken) {
        let interval = self
            .options
            .insights
            .flush_interval
            .max(Duration::from_millis(100));
        let mut next = tokio::time::Instant::now() + interval;

        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = self.progress.insight_wake.notified() => {
                    let gather = GATHER_PER_PROXY.mul_f64(self.count() as f64);
                    tokio::time::sleep(gather.clamp(GATHER, BURST_PAUSE)).await;
                }
                () = tokio::time::sleep_until(next) => {}
            }
            let now = tokio::time::Instant::now();
            let due = now >= next;
            if due {
                next = now + interval;
            }
            let written = self.flush(if due { COUNTED } else { 0 }).await;
            if written > BURST || self.connect.arrivals.is_crowded() {
                // Without a pause, thousands of connecting proxies would each be written at every
                // step.
                tokio::select! {
                    () = stop.cancelled() => break,
                    () = tokio::time::sleep(interval.min(BURST_PAUSE)) => {}
                }
            }
        }

        // A planned stop loses nothing, and what is still open ends with it.
        for proxy in self.all() {
            let mut state = proxy.state.lock();
            state.subscription.disconnect();
            state.insight_dirty = true;
        }
        // The proxies move to other nodes now, whose writes can conflict with this one.
        for _ in 0..CONFLICT_RETRIES {
            // Without a quorum, each attempt would delay the stop by the deadline of a write.
            if self.store.fitness().stale.is_some() {
                return;
            }
            self.flush_insights().await;
        }
    }

    /// Writes all changed insights, and returns their number.
    pub(crate) async fn flush_insights(&self) -> usize {
        self.flush(usize::MAX).await
    }

    /// Writes the dirty insights and up to `counted` with changed counters, and returns their
    /// number. This is the node's only writer, so its writes never conflict with each other. What
    /// the store rejects is retried with the next flush.
    async fn flush(&self, counted: usize) -> usize {
        self.mark_counted(counted);
        let (dirty, later) = self.take_dirty_insights();
        if self.options.insights.subscription_limit == 0 {
            return 0;
        }
        if later > 0 {
            self.progress.insight_wake.notify_one();
        }

        let mut unwritten = Vec::new();
        // A node that stops has no heartbeats to keep, and little time.
        let is_stopping = self.stopping.load(Ordering::Relaxed);
        for batch in dirty.chunks(if is_stopping { 8 * BATCH } else { BATCH }) {
            if !unwritten.is_empty() {
                unwritten.extend_from_slice(batch);
                continue;
            }
            if dirty.len() > BATCH && !is_stopping {
                self.connect.arrivals.until_resumed().await;
            }

            let world = self.store.world();
            let mut puts = Vec::with_capacity(batch.len());
            for streams in batch {
                // The insight of a deleted Dataplane would never be removed.
                let Some(proxy) = streams
                    .first()
                    .filter(|it| world.get(&it.id.key()).is_some())
                else {
                    continue;
                };
                // Streams are served by the same threads.
                if puts.len() % AT_ONCE == AT_ONCE - 1 {
                    tokio::task::yield_now().await;
                }
                puts.push((
                    self.insight_put(&world, &proxy.id, streams),
                    streams.clone(),
                ));
            }
            unwritten.extend(self.write_insights(puts).await);
        }

        if !unwritten.is_empty() {
            self.requeue_insights(unwritten);
        }
        dirty.len() + later
    }

    pub(crate) fn insight_put(&self, world: &World, id: &ProxyId, streams: &[Arc<Proxy>]) -> Op {
        let spec = Json::from_value(&self.insight_spec(world, id, streams));
        // Another node may write it too, for an earlier or later stream of the proxy.
        let expect = world
            .get(&id.insight())
            .map_or(Expect::Absent, |stored| Expect::Version(stored.version));
        // With the owner a deletion between here and the entry rejects the command instead of
        // leaving an insight behind.
        Op::Put(Put {
            owner: Some(id.key()),
            expect,
            ..Put::new(id.insight(), Labels::new(), spec)
        })
    }

    /// Writes insights in as few commands as their size allows, and returns the unwritten ones. A
    /// command is halved if it is too large, if one of its Dataplanes is deleted, or if another
    /// node has written one of its insights.
    pub(crate) async fn write_insights(
        &self,
        puts: Vec<(Op, Vec<Arc<Proxy>>)>,
    ) -> Vec<Vec<Arc<Proxy>>> {
        let mut todo = by_size(puts);
        let mut overtaken = Vec::new();
        while let Some(mut puts) = todo.pop() {
            if puts.is_empty() {
                continue;
            }
            let ops = puts.iter().map(|(op, _)| op.clone()).collect();
            match self.store.propose_ops(ops).await {
                Ok(_) => {}
                Err(ProposeError::Rejected(_) | ProposeError::TooLarge { .. })
                    if puts.len() > 1 =>
                {
                    let half = puts.split_off(puts.len() / 2);
                    todo.extend([half, puts]);
                }
                Err(error @ ProposeError::TooLarge { .. }) => {
                    let proxy = puts
                        .first()
                        .and_then(|(_, s)| s.first())
                        .map(|p| p.id.to_string());
                    tracing::warn!(
                        proxy,
                        %error,
                        "an insight is not written: the metadata of the proxy's node is too large"
                    );
                }
                // The next attempt builds on what the other node has written.
                Err(ProposeError::Rejected(r))
                    if matches!(r.reason, Reason::Conflict | Reason::AlreadyExists) =>
                {
                    overtaken.extend(puts.into_iter().map(|(_, streams)| streams));
                    self.progress.insight_wake.notify_one();
                }
                // Its Dataplane is deleted.
                Err(ProposeError::Rejected(_)) => {}
                Err(error) => {
                    todo.push(puts);
                    overtaken.extend(todo.into_iter().flatten().map(|(_, streams)| streams));
                    tracing::warn!(
                        %error,
                        proxies = overtaken.len(),
                        "cannot write insights; retrying later"
                    );
                    return overtaken;
                }
            }
        }
        overtaken
    }
}
