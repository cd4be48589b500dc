//! Exports the control plane's spans and metrics to an OpenTelemetry collector, over gRPC or HTTP.
//!
//! Each signal has one task and at most one request in flight. No other task waits for them: spans
//! reach the exporter through a bounded queue, and metrics are read from the text that Prometheus
//! scrapes.

mod collector;
mod metrics;
mod resource;
mod settings;
mod spans;
#[cfg(test)]
mod tests;

pub use metrics::export_metrics;
pub use resource::Resource;
pub use settings::{MetricSettings, Settings, Switches, TraceSettings};
pub use spans::{SpanCounters, export_spans};

use std::time::Duration;

/// How long a stopping node waits for its last export.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
