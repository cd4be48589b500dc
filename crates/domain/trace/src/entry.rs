//! Carries the traces of a write through the Raft log.
//!
//! Each trace adds one marker to the command: a precondition that always holds, on a `Config` whose
//! name is the `traceparent`. Every version of Ikada reads such an operation and stores nothing for
//! it. Tracing therefore needs no data format, and works during a rolling upgrade.

use crate::{Span, SpanContext, SpanKind, Tracer, wall_clock};
use ikada_model::{Key, Kind};
use ikada_world::{
    Applied, Author, Change, ChangeSet, Command, Expect, Op, ProposeError, Replicator,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime},
};

/// The most traces that one log entry or KDS batch continues.
pub const MAX_PARENTS: usize = 64;
/// The most traced entries that a node remembers for KDS and for its proxies.
const MAX_ENTRIES: usize = 1024;
/// An older entry is no longer traced, for example when a node replays its log or a zone returns
/// after a day.
const MAX_AGE: Duration = Duration::from_secs(300);
const MARKER_PREFIX: &str = "traceparent:";

fn marker(context: SpanContext) -> Op {
    Op::Require {
        key: Key::new(Kind::Config, "", &format!("{MARKER_PREFIX}{context}")),
        expect: Expect::Any,
    }
}

fn read_marker(op: &Op) -> Option<SpanContext> {
    match op {
        Op::Require {
            key,
            expect: Expect::Any,
        } if key.kind == Kind::Config => SpanContext::parse(key.name.strip_prefix(MARKER_PREFIX)?),
        _ => None,
    }
}

fn is_recent(time: SystemTime) -> bool {
    time.elapsed().unwrap_or_default() < MAX_AGE
}

fn failure(error: &ProposeError) -> &'static str {
    match error {
        ProposeError::Rejected(_) => "a precondition failed",
        ProposeError::Unavailable(_) => "the store does not accept writes",
        ProposeError::Unknown => "the store did not answer before the deadline",
        ProposeError::TooLarge { .. } => "the write is too large",
        ProposeError::Unreadable(_) => "a member cannot read the write",
        ProposeError::OverQuota(_) => "the store is at its quota",
    }
}

/// A log entry of a traced write that this node has applied.
#[derive(Debug)]
pub struct TracedEntry {
    /// Its index, which is the revision.
    pub index: u64,
    /// When this node applied it.
    pub applied: SystemTime,
    /// Its `raft apply` span in each trace. An entry from a KDS batch can belong to several.
    pub spans: Vec<SpanContext>,
    /// The kinds that it changed.
    pub kinds: BTreeSet<Kind>,
    /// Who wrote it.
    pub author: Option<Arc<Author>>,
}

/// The latest traced entries, in log order.
#[derive(Default)]
pub(crate) struct RecentEntries(Mutex<VecDeque<Arc<TracedEntry>>>);

impl Tracer {
    /// Proposes a command, with a `raft commit` span below each of the parents.
    ///
    /// # Errors
    /// Those of [`Replicator::propose_as`]. Tracing adds none.
    pub async fn propose(
        &self,
        store: &dyn Replicator,
        command: Command,
        author: Author,
        parents: &[SpanContext],
    ) -> Result<Applied, ProposeError> {
        if parents.is_empty() || !self.is_enabled() {
            return store.propose_as(command, author).await;
        }
        // The box keeps the future of an untraced write small.
        Box::pin(self.propose_traced(store, command, author, parents)).await
    }

    async fn propose_traced(
        &self,
        store: &dyn Replicator,
        command: Command,
        author: Author,
        parents: &[SpanContext],
    ) -> Result<Applied, ProposeError> {
        let operations = command.ops.len();
        // A command of KDS starts with the position of the sync, which is a Config.
        let written = command
            .ops
            .iter()
            .filter(|op| !matches!(op, Op::Require { .. }))
            .map(Op::key);
        let first = written.min_by_key(|key| key.kind == Kind::Config).cloned();
        let spans: Vec<Span> = parents
            .iter()
            .take(MAX_PARENTS)
            .map(|parent| Span::child(*parent, "raft commit", SpanKind::Internal))
            .collect();
        let mut marked = command.clone();
        marked
            .ops
            .extend(spans.iter().map(|span| marker(span.context)));
        let mut outcome = store.propose_as(marked, author.clone()).await;
        if matches!(outcome, Err(ProposeError::TooLarge { .. })) {
            // The command may fit without its markers.
            outcome = store.propose_as(command, author).await;
        }
        if let Ok(applied) = &mut outcome {
            applied.results.truncate(operations);
        }
        let writes = spans.len();
        for mut span in spans {
            if let Some(key) = &first {
                span = span
                    .text("ikada.resource.type", key.kind.name())
                    .text("kuma.mesh", &key.mesh)
                    .text("ikada.resource.name", &key.name);
            }
            span = span.number("ikada.traced_writes", writes);
            self.finish(match &outcome {
                Ok(applied) => span.number("ikada.revision", applied.index),
                Err(error) => span.failed(Some(failure(error))),
            });
        }
        outcome
    }

    /// Records a `raft apply` span for each marker of a command. Call it before the entry's world
    /// is published, so that every reader of that world finds the entry.
    pub fn applied(&self, command: &Command, changes: &ChangeSet) {
        let Some(enabled) = &self.0 else { return };
        let parents: Vec<SpanContext> = command
            .ops
            .iter()
            .rev()
            .map_while(read_marker)
            .take(MAX_PARENTS)
            .collect();
        if parents.is_empty() || changes.is_empty() || !is_recent(wall_clock(changes.time)) {
            return;
        }
        let mut spans = Vec::new();
        for parent in parents {
            let span = Span::child(parent, "raft apply", SpanKind::Internal)
                .since(wall_clock(changes.time));
            spans.push(span.context);
            self.finish(
                span.number("ikada.revision", changes.index)
                    .number("ikada.resources", changes.policy.len()),
            );
        }
        let kinds = changes
            .policy
            .iter()
            .chain(&changes.status)
            .filter_map(Change::key)
            .map(|key| key.kind)
            .collect();
        let entry = TracedEntry {
            index: changes.index,
            applied: SystemTime::now(),
            spans,
            kinds,
            author: changes.author.clone(),
        };
        let mut recent = enabled.recent.0.lock();
        if recent.len() == MAX_ENTRIES {
            recent.pop_front();
        }
        recent.push_back(Arc::new(entry));
    }

    /// The recent traced entries with an index above `after`, up to and including `last`.
    pub fn entries(&self, after: u64, last: u64) -> Vec<Arc<TracedEntry>> {
        let Some(enabled) = &self.0 else {
            return Vec::new();
        };
        let recent = enabled.recent.0.lock();
        let later = recent.range(recent.partition_point(|entry| entry.index <= after)..);
        later
            .take_while(|entry| entry.index <= last)
            .filter(|entry| is_recent(entry.applied))
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Sampler;
    use ikada_fake_store::FakeStore;
    use ikada_model::{Json, Labels};
    use ikada_world::{OpResult, Put};
    use prometheus_client::metrics::counter::Counter;
    use tokio::sync::mpsc;

    struct Store {
        replicator: Arc<FakeStore>,
        tracer: Tracer,
    }

    /// A store that takes commands of up to `limit` operations.
    fn store(limit: usize, capacity: usize, dropped: &Counter) -> (Store, mpsc::Receiver<Span>) {
        let (tracer, spans) = Tracer::new(Sampler::default(), capacity, dropped.clone());
        let replicator = FakeStore::new();
        let observer = tracer.clone();
        replicator.conditions().max_ops = limit;
        replicator.observe(move |command, changes| observer.applied(command, changes));
        (Store { replicator, tracer }, spans)
    }

    async fn write(store: &Store, expect: Expect, traces: u128) -> Result<Applied, ProposeError> {
        let put = Put {
            expect,
            ..Put::new(
                Key::new(Kind::Mesh, "", "m"),
                Labels::new(),
                Json::default(),
            )
        };
        let parents: Vec<_> = (1..=traces)
            .map(|trace_id| SpanContext {
                trace_id,
                span_id: 7,
            })
            .collect();
        store
            .tracer
            .propose(
                &*store.replicator,
                Command {
                    id: store.replicator.new_id(),
                    ops: vec![Op::Put(put)],
                },
                Author::default(),
                &parents,
            )
            .await
    }

    fn finished(spans: &mut mpsc::Receiver<Span>) -> Vec<Span> {
        std::iter::from_fn(|| spans.try_recv().ok()).collect()
    }

    #[tokio::test]
    async fn one_entry_continues_each_of_its_traces_and_stores_nothing_for_them() {
        let (store, mut spans) = store(100, 100, &Counter::default());
        assert_eq!(
            write(&store, Expect::Any, 3).await.unwrap().results,
            [OpResult::Created]
        );
        assert_eq!(store.replicator.world().len(), 1);
        let spans = finished(&mut spans);
        let entries = store.tracer.entries(0, 1);
        for trace_id in 1..=3 {
            let named = |name: &str| {
                spans
                    .iter()
                    .find(|span| span.context.trace_id == trace_id && span.name == name)
                    .unwrap()
            };
            assert_eq!(named("raft commit").parent_id, Some(7));
            assert_eq!(
                named("raft apply").parent_id,
                Some(named("raft commit").context.span_id)
            );
            assert!(entries[0].spans.contains(&named("raft apply").context));
        }
        assert!(store.tracer.entries(1, 9).is_empty());
    }

    #[tokio::test]
    async fn a_write_at_the_size_limit_succeeds_and_a_rejected_one_is_an_error_span() {
        let (store, mut spans) = store(1, 100, &Counter::default());
        write(&store, Expect::Absent, 1).await.unwrap();
        write(&store, Expect::Absent, 1).await.unwrap_err();
        assert_eq!(
            finished(&mut spans)
                .iter()
                .map(|span| span.error)
                .collect::<Vec<_>>(),
            [None, Some("a precondition failed")]
        );
    }

    #[tokio::test]
    async fn memory_is_bounded_while_nothing_is_exported() {
        let dropped = Counter::default();
        let (store, mut spans) = store(1000, 10, &dropped);
        for _ in 0..2 * MAX_ENTRIES {
            write(&store, Expect::Any, 1).await.unwrap();
        }
        assert_eq!(
            (finished(&mut spans).len(), dropped.get()),
            (10, 4 * MAX_ENTRIES as u64 - 10)
        );
        write(&store, Expect::Any, 500).await.unwrap();
        let entries = store.tracer.entries(0, u64::MAX);
        assert_eq!(
            (entries.len(), entries.last().unwrap().spans.len()),
            (MAX_ENTRIES, MAX_PARENTS)
        );
    }
}
