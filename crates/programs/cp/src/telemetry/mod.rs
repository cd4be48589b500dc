//! Connects the node's servers and its store to the metrics and the tracer, and starts the OTLP
//! export.

mod grpc;
mod requests;

pub use grpc::count_call;
pub use requests::{ApiRequest, DpRequest};

use crate::diagnostics::Diagnostics;
use ikada_config::Config;
use ikada_metrics::Metrics;
use ikada_model::{Kind, Mode};
use ikada_otlp::{Resource, Settings, SpanCounters, Switches, export_metrics, export_spans};
use ikada_raft::{Observer, Operation, RaftStore};
use ikada_trace::Tracer;
use ikada_world::{Applied, ChangeSet, Command, ProposeError, Reason};
use std::{sync::Arc, time::Duration};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The metrics and the tracer of a node.
pub struct Telemetry {
    pub metrics: Arc<Metrics>,
    pub tracer: Tracer,
}

impl Telemetry {
    /// Observes the store, and starts the exports that are configured. They run on `tracker`, and
    /// send their last data after `stop`.
    pub fn start(
        config: &Config,
        (hostname, instance_id): (&str, &str),
        store: &RaftStore,
        diagnostics: &Arc<Diagnostics>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Arc<Telemetry> {
        let own = &config.telemetry;
        let switches = Switches {
            traces: own.exports_traces,
            trace_endpoint: own.trace_endpoint.as_deref(),
            metrics: own.exports_metrics,
        };
        let settings = Settings::read(switches, &own.variables.0);
        settings
            .warnings
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));
        let defaults = [
            ("service.name", "ikada-cp"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("service.instance.id", instance_id),
            ("host.name", hostname),
            (
                "kuma.zone",
                if config.mode == Mode::Global {
                    "Global"
                } else {
                    config.zone.as_str()
                },
            ),
        ];
        let resource = Resource::new(&defaults, &settings.attributes);
        let metrics = diagnostics.metrics.clone();
        let tasks = &diagnostics.debug.tasks;
        let otlp = &metrics.otlp;
        if let Some(settings) = settings.metrics {
            let source = diagnostics.clone();
            let scrape = Arc::new(move || source.read_metrics(Metrics::encode_text));
            tracker.spawn(tasks.named(
                "OTLP metrics",
                export_metrics(
                    settings,
                    resource.clone(),
                    scrape,
                    otlp.metric_failures.clone(),
                    stop.clone(),
                ),
            ));
        }
        let tracer = settings.traces.map(|settings| {
            let (tracer, queue) =
                Tracer::new(settings.sampler, settings.queue, otlp.spans_dropped.clone());
            let counters = SpanCounters {
                exported: otlp.spans_exported.clone(),
                dropped: otlp.spans_dropped.clone(),
                failures: otlp.trace_failures.clone(),
            };
            tracker.spawn(tasks.named(
                "OTLP traces",
                export_spans(settings, resource, queue, counters, stop.clone()),
            ));
            tracer
        });
        let tracer = tracer.unwrap_or_default();
        store.observe(Box::new(Telemetry {
            metrics: metrics.clone(),
            tracer: tracer.clone(),
        }));
        Arc::new(Telemetry { metrics, tracer })
    }
}

impl Observer for Telemetry {
    fn proposed(
        &self,
        operation: Operation,
        kind: Kind,
        outcome: &Result<Applied, ProposeError>,
        took: Duration,
    ) {
        let operation = match operation {
            Operation::Create => "create",
            Operation::Update => "update",
            Operation::Delete => "delete",
        };
        self.metrics.store.operation(operation, kind, took);
        if let Err(ProposeError::Rejected(rejection)) = outcome
            && matches!(rejection.reason, Reason::Conflict | Reason::AlreadyExists)
        {
            self.metrics.store.conflict(rejection.key.kind);
        }
    }

    fn applied(&self, command: &Command, changes: &ChangeSet) {
        self.tracer.applied(command, changes);
    }
}
