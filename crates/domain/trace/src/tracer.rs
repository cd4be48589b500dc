//! Starts traces, and queues finished spans for the exporter.

use crate::{Sampler, Span, SpanKind, TraceParent, entry::RecentEntries};
use prometheus_client::metrics::counter::Counter;
use std::{sync::Arc, time::SystemTime};
use tokio::sync::mpsc;

/// The tracer of a node. The default one is off and records nothing.
#[derive(Clone, Default)]
pub struct Tracer(pub(crate) Option<Arc<Enabled>>);

pub(crate) struct Enabled {
    sampler: Sampler,
    queue: mpsc::Sender<Span>,
    dropped: Counter,
    pub recent: RecentEntries,
}

impl Tracer {
    /// Returns a tracer and the queue of its finished spans. `dropped` counts the spans that find
    /// the queue full.
    pub fn new(
        sampler: Sampler,
        capacity: usize,
        dropped: Counter,
    ) -> (Tracer, mpsc::Receiver<Span>) {
        let (queue, spans) = mpsc::channel(capacity.max(1));
        (
            Tracer(Some(Arc::new(Enabled {
                sampler,
                queue,
                dropped,
                recent: RecentEntries::default(),
            }))),
            spans,
        )
    }

    /// Whether spans are recorded.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Starts the span of a request, in its caller's trace or in a new one. It returns `None` if
    /// the trace is not sampled.
    pub fn start(&self, name: &'static str, parent: Option<TraceParent>) -> Option<Span> {
        let sampler = &self.0.as_ref()?.sampler;
        let trace_id = parent.map_or_else(
            || rand::random::<u128>().max(1),
            |parent| parent.context.trace_id,
        );
        sampler.keeps(trace_id, parent).then(|| {
            Span::new(
                trace_id,
                parent.map(|parent| parent.context.span_id),
                name.into(),
                SpanKind::Server,
            )
        })
    }

    /// Ends a span now.
    pub fn finish(&self, span: Span) {
        self.finish_at(span, SystemTime::now());
    }

    /// Ends a span at a given time. It never waits: if the queue is full, the span is dropped.
    pub fn finish_at(&self, span: Span, end: SystemTime) {
        if let Some(enabled) = &self.0
            && enabled
                .queue
                .try_send(Span {
                    end: end.max(span.start),
                    ..span
                })
                .is_err()
        {
            enabled.dropped.inc();
        }
    }

    /// Counts spans that were not started because of a limit.
    pub fn count_dropped(&self, spans: usize) {
        if let Some(enabled) = &self.0 {
            enabled.dropped.inc_by(spans as u64);
        }
    }
}
