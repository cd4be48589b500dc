//! Exports finished spans in batches.

use crate::{
    FLUSH_TIMEOUT, Resource, TraceSettings,
    collector::Collector,
    resource::{attribute, scope, unix_nanos},
};
use ikada_otlp_client::{Deadline, Signal};
use ikada_trace::{Span, SpanKind, Value};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::any_value,
    trace::v1::{self as proto, ResourceSpans, ScopeSpans, status::StatusCode},
};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use std::time::Duration;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// The W3C flag of a sampled trace.
const SAMPLED: u32 = 1;

/// The metrics of the exporter.
#[derive(Clone, Default)]
pub struct SpanCounters {
    /// Spans that the collector has accepted.
    pub exported: Counter,
    /// Spans that are lost.
    pub dropped: Counter,
    /// Requests that failed.
    pub failures: Counter,
}

fn convert(span: &Span) -> proto::Span {
    let value = |value: &Value| match value {
        Value::Text(text) => any_value::Value::StringValue(text.clone()),
        Value::Integer(number) => any_value::Value::IntValue(*number),
        Value::Float(number) => any_value::Value::DoubleValue(*number),
    };
    let kind = match span.kind {
        SpanKind::Internal => proto::span::SpanKind::Internal,
        SpanKind::Server => proto::span::SpanKind::Server,
        SpanKind::Client => proto::span::SpanKind::Client,
    };
    proto::Span {
        trace_id: span.context.trace_id.to_be_bytes().into(),
        span_id: span.context.span_id.to_be_bytes().into(),
        parent_span_id: span
            .parent_id
            .map(|id| id.to_be_bytes().to_vec())
            .unwrap_or_default(),
        flags: SAMPLED,
        name: span.name.to_string(),
        kind: kind.into(),
        start_time_unix_nano: unix_nanos(span.start),
        end_time_unix_nano: unix_nanos(span.end),
        attributes: span
            .attributes
            .iter()
            .map(|(key, of)| attribute(key, value(of)))
            .collect(),
        status: span.error.map(|message| proto::Status {
            message: message.to_owned(),
            code: StatusCode::Error.into(),
        }),
        ..proto::Span::default()
    }
}

struct Exporter {
    collector: Collector,
    resource: Resource,
    counters: SpanCounters,
    /// The spans that are being collected or sent.
    batch: Vec<Span>,
}

impl Exporter {
    /// Sends the batch, with retries until `limit` has passed, and empties it.
    async fn send(&mut self, limit: Duration) {
        let scope_spans = vec![ScopeSpans {
            scope: Some(scope()),
            spans: self.batch.iter().map(convert).collect(),
            ..ScopeSpans::default()
        }];
        let resource_spans = vec![ResourceSpans {
            resource: Some(self.resource.encode()),
            scope_spans,
            ..ResourceSpans::default()
        }];
        let message = ExportTraceServiceRequest { resource_spans }.encode_to_vec();
        let count = self.batch.len() as u64;
        let end = Instant::now() + limit;
        let rejected = self
            .collector
            .send(
                message,
                Deadline {
                    retry_until: end,
                    abort_at: Some(end),
                },
            )
            .await;
        let lost = rejected.map_or(count, |rejected| rejected.min(count));
        self.counters.exported.inc_by(count - lost);
        self.counters.dropped.inc_by(lost);
        self.batch.clear();
    }
}

/// Exports spans until `stop`, and then tries briefly to export the rest. It has no timer while
/// there are no spans.
pub async fn export_spans(
    settings: TraceSettings,
    resource: Resource,
    mut queue: mpsc::Receiver<Span>,
    counters: SpanCounters,
    stop: CancellationToken,
) {
    let TraceSettings {
        destination,
        batch: size,
        delay,
        deadline,
        ..
    } = settings;
    let mut exporter = Exporter {
        collector: Collector::new(Signal::Traces, destination, counters.failures.clone()),
        resource,
        counters,
        batch: Vec::new(),
    };
    let run = async {
        while queue.recv_many(&mut exporter.batch, size).await > 0 {
            let due = Instant::now() + delay;
            while exporter.batch.len() < size {
                let room = size - exporter.batch.len();
                if !timeout_at(due, queue.recv_many(&mut exporter.batch, room))
                    .await
                    .is_ok_and(|received| received > 0)
                {
                    break;
                }
            }
            exporter.send(deadline).await;
        }
    };
    stop.run_until_cancelled(run).await;
    queue.close();
    let flush = async {
        while !exporter.batch.is_empty() || queue.recv_many(&mut exporter.batch, size).await > 0 {
            exporter.send(FLUSH_TIMEOUT).await;
        }
    };
    timeout(FLUSH_TIMEOUT, flush).await.ok();
}
