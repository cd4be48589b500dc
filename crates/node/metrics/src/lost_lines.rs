//! The count of log lines that could not be written, which `ikada-log` keeps for the whole process.

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, counter::ConstCounter},
};

#[derive(Debug)]
pub struct LostLines;

impl EncodeMetric for LostLines {
    fn encode(&self, encoder: MetricEncoder) -> std::fmt::Result {
        ConstCounter::new(ikada_log::lost_lines()).encode(encoder)
    }
    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}
