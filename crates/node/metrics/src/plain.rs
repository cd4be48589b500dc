//! A counter whose name is written as it is: the library would add `_total`, which Kuma's names do
//! not have.

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, TypedMetric},
};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// It only grows. OpenMetrics has no counter without the suffix, so its type is `unknown` there,
/// and `counter` in Prometheus' text format.
#[derive(Clone, Debug, Default)]
pub struct Plain(Arc<AtomicU64>);

impl Plain {
    /// One more.
    pub fn inc(&self) {
        self.inc_by(1);
    }
    /// Adds a number.
    pub fn inc_by(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
}

impl TypedMetric for Plain {
    const TYPE: MetricType = MetricType::Unknown;
}

impl EncodeMetric for Plain {
    fn encode(&self, mut encoder: MetricEncoder) -> Result<(), fmt::Error> {
        encoder.encode_gauge(&self.0.load(Ordering::Relaxed))
    }
    fn metric_type(&self) -> MetricType {
        MetricType::Unknown
    }
}
