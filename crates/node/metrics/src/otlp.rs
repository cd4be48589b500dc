//! The state of the OTLP export.

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// All values stay 0 while nothing is exported.
pub struct OtlpMetrics {
    /// Spans that the collector has accepted.
    pub spans_exported: Counter,
    /// Spans that are lost.
    pub spans_dropped: Counter,
    /// Failed requests with spans.
    pub trace_failures: Counter,
    /// Failed requests with metrics.
    pub metric_failures: Counter,
}

impl OtlpMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let failures = Family::<[(&'static str, &'static str); 1], Counter>::default();
        let [trace_failures, metric_failures] =
            ["traces", "metrics"].map(|signal| failures.get_or_create_owned(&[("signal", signal)]));
        let m = OtlpMetrics {
            spans_exported: Counter::default(),
            spans_dropped: Counter::default(),
            trace_failures,
            metric_failures,
        };
        registry.register(
            "ikada_otlp_spans_exported",
            "Spans that the collector has accepted",
            m.spans_exported.clone(),
        );
        registry.register(
            "ikada_otlp_spans_dropped",
            "Spans that were lost to a limit or to a failing collector",
            m.spans_dropped.clone(),
        );
        registry.register(
            "ikada_otlp_export_failures",
            "Requests to the collector that failed",
            failures,
        );
        m
    }
}
