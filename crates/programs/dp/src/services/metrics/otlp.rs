//! Converts scraped metrics to OTLP requests.

use super::{
    labels::PackedLabels,
    scrape::Scope,
    text::{Family, Kind, Labels, Sample},
};
use opentelemetry_proto::tonic::{
    collector::metrics::v1::ExportMetricsServiceRequest as Request,
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value},
    metrics::v1::{
        AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
        ResourceMetrics, ScopeMetrics, Sum, Summary, SummaryDataPoint, metric::Data,
        number_data_point, summary_data_point::ValueAtQuantile,
    },
    resource::v1::Resource,
};
use prost::Message;
use std::collections::BTreeMap;

/// A request, and a metric in it, is closed when it has this many bytes: twice that in all.
/// Collectors take 4 MiB.
const REQUEST_SIZE: usize = 1 << 20;
const CUMULATIVE: i32 = AggregationTemporality::Cumulative as i32;

/// What all points of an export share. Times are nanoseconds since 1970.
pub struct Export<'a> {
    pub labels: &'a Labels,
    /// Name of the proxy.
    pub instance: &'a str,
    pub start: u64,
    pub time: u64,
}

/// The lines of one histogram or summary.
#[derive(Default)]
struct Distribution {
    count: f64,
    sum: Option<f64>,
    /// Bound or quantile, and its value; ascending.
    steps: Vec<(f64, f64)>,
}

fn attribute(key: &str, value: &str) -> KeyValue {
    let value = AnyValue {
        value: Some(any_value::Value::StringValue(value.to_owned())),
    };
    KeyValue {
        key: key.to_owned(),
        value: Some(value),
        ..KeyValue::default()
    }
}

fn distributions(
    samples: Vec<Sample>,
    step_label: &str,
) -> impl Iterator<Item = (PackedLabels, Distribution)> {
    let mut all = BTreeMap::<PackedLabels, Distribution>::new();
    for sample in samples {
        let step = sample
            .labels
            .get(step_label)
            .and_then(|step| step.parse::<f64>().ok());
        let one = all.entry(sample.labels.without(step_label)).or_default();
        match (sample.suffix, step) {
            ("_sum", _) => one.sum = Some(sample.value),
            ("_count", _) | (_, Some(f64::INFINITY)) => one.count = sample.value,
            (_, step) => one.steps.extend(
                step.filter(|step| step.is_finite())
                    .map(|step| (step, sample.value)),
            ),
        }
    }
    all.values_mut()
        .for_each(|one| one.steps.sort_by(|a, b| a.0.total_cmp(&b.0)));
    all.into_iter()
}

/// Splits messages into lists that fit into a request.
fn in_pieces<M: Message>(messages: impl Iterator<Item = M>) -> impl Iterator<Item = Vec<M>> {
    let mut messages = messages.fuse();
    std::iter::from_fn(move || {
        let mut piece = Vec::new();
        let mut size = 0;
        while size < REQUEST_SIZE {
            let Some(message) = messages.next() else {
                break;
            };
            size += message.encoded_len();
            piece.push(message);
        }
        (!piece.is_empty()).then_some(piece)
    })
}

impl Export<'_> {
    /// Encoded requests with everything in them.
    pub fn requests(&self, scopes: Vec<Scope>) -> Vec<Vec<u8>> {
        let mut requests = Vec::new();
        for scope in scopes {
            let metrics = scope
                .families
                .into_iter()
                .flat_map(|(name, family)| self.metrics(name, family));
            requests.extend(in_pieces(metrics).map(|metrics| {
                self.request(scope.name.as_deref().unwrap_or("kuma"), metrics)
                    .encode_to_vec()
            }));
        }
        requests
    }

    fn request(&self, scope: &str, metrics: Vec<Metric>) -> Request {
        let service = self
            .labels
            .get("kuma.workload")
            .or(self.labels.get("service"))
            .map_or(self.instance, String::as_str);
        let attributes = vec![
            attribute("service.name", service),
            attribute("service.instance.id", self.instance),
        ];
        let scope = InstrumentationScope {
            name: scope.to_owned(),
            ..InstrumentationScope::default()
        };
        let scope_metrics = vec![ScopeMetrics {
            scope: Some(scope),
            metrics,
            ..ScopeMetrics::default()
        }];
        let resource = Some(Resource {
            attributes,
            ..Resource::default()
        });
        Request {
            resource_metrics: vec![ResourceMetrics {
                resource,
                scope_metrics,
                ..ResourceMetrics::default()
            }],
        }
    }

    /// A large family becomes several metrics of one name. A series is never divided.
    fn metrics(
        &self,
        name: String,
        Family {
            kind,
            help,
            samples,
        }: Family,
    ) -> impl Iterator<Item = Metric> + '_ {
        let numbers = move |samples: Vec<Sample>| {
            in_pieces(samples.into_iter().map(move |sample| self.number(&sample)))
        };
        let pieces: Box<dyn Iterator<Item = Data> + '_> = match kind {
            Kind::Counter => Box::new(numbers(samples).map(|data_points| {
                Data::Sum(Sum {
                    data_points,
                    aggregation_temporality: CUMULATIVE,
                    is_monotonic: true,
                })
            })),
            Kind::Gauge | Kind::Untyped => {
                Box::new(numbers(samples).map(|data_points| Data::Gauge(Gauge { data_points })))
            }
            Kind::Histogram => {
                let pieces =
                    in_pieces(distributions(samples, "le").map(move |d| self.histogram(d)));
                Box::new(pieces.map(|data_points| {
                    Data::Histogram(Histogram {
                        data_points,
                        aggregation_temporality: CUMULATIVE,
                    })
                }))
            }
            Kind::Summary => {
                let pieces =
                    in_pieces(distributions(samples, "quantile").map(move |d| self.summary(d)));
                Box::new(pieces.map(|data_points| Data::Summary(Summary { data_points })))
            }
        };
        pieces.map(move |data| Metric {
            name: name.clone(),
            description: help.clone(),
            data: Some(data),
            ..Metric::default()
        })
    }

    fn attributes(&self, own: &PackedLabels) -> Vec<KeyValue> {
        own.and(self.labels)
            .map(|(key, value)| attribute(key, value))
            .collect()
    }

    fn number(&self, sample: &Sample) -> NumberDataPoint {
        NumberDataPoint {
            attributes: self.attributes(&sample.labels),
            start_time_unix_nano: self.start,
            time_unix_nano: self.time,
            value: Some(number_data_point::Value::AsDouble(sample.value)),
            ..NumberDataPoint::default()
        }
    }

    /// A bucket of Prometheus includes those below it, one of OpenTelemetry does not.
    fn histogram(&self, (labels, lines): (PackedLabels, Distribution)) -> HistogramDataPoint {
        let mut count = 0;
        let mut bucket_counts = Vec::new();
        for up_to_here in lines.steps.iter().map(|step| step.1).chain([lines.count]) {
            bucket_counts.push((up_to_here as u64).saturating_sub(count));
            count = count.max(up_to_here as u64);
        }
        HistogramDataPoint {
            attributes: self.attributes(&labels),
            start_time_unix_nano: self.start,
            time_unix_nano: self.time,
            count,
            sum: lines.sum,
            bucket_counts,
            explicit_bounds: lines.steps.iter().map(|step| step.0).collect(),
            ..HistogramDataPoint::default()
        }
    }

    fn summary(&self, (labels, lines): (PackedLabels, Distribution)) -> SummaryDataPoint {
        SummaryDataPoint {
            attributes: self.attributes(&labels),
            start_time_unix_nano: self.start,
            time_unix_nano: self.time,
            count: lines.count as u64,
            sum: lines.sum.unwrap_or_default(),
            quantile_values: lines
                .steps
                .into_iter()
                .map(|(quantile, value)| ValueAtQuantile { quantile, value })
                .collect(),
            ..SummaryDataPoint::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::text::parse, *};

    #[test]
    fn many_metrics_take_several_requests() {
        let families = parse(&(0..50).map(|n| format!("m{n} 1\n")).collect::<String>()).unwrap();
        let labels = Labels::from([("long".to_owned(), "x".repeat(100_000))]);
        let requests = Export {
            labels: &labels,
            instance: "web",
            start: 1,
            time: 2,
        }
        .requests(vec![Scope {
            name: None,
            families,
        }]);
        let counts = requests.iter().map(|bytes| {
            Request::decode(&bytes[..]).unwrap().resource_metrics[0].scope_metrics[0]
                .metrics
                .len()
        });
        assert_eq!(counts.collect::<Vec<_>>(), [11, 11, 11, 11, 6]);
    }

    #[test]
    fn one_large_family_takes_several_requests() {
        let labels = Labels::from([("long".to_owned(), "x".repeat(10_000))]);
        for (kind, names) in [
            ("counter", &["m"][..]),
            ("gauge", &["m"]),
            ("histogram", &["m_sum", "m_count"]),
            ("summary", &["m_sum", "m_count"]),
        ] {
            let lines: String = names
                .iter()
                .flat_map(|name| (0..500).map(move |n| format!("{name}{{n=\"{n}\"}} 1\n")))
                .collect();
            let families = parse(&format!("# TYPE m {kind}\n{lines}")).unwrap();
            let mut points = 0;
            for bytes in (Export {
                labels: &labels,
                instance: "web",
                start: 1,
                time: 2,
            })
            .requests(vec![Scope {
                name: None,
                families,
            }]) {
                assert!(bytes.len() < 4 << 20, "{kind}");
                let m = Request::decode(&bytes[..]).unwrap().resource_metrics[0].scope_metrics[0]
                    .metrics
                    .remove(0);
                points += match m.data.unwrap() {
                    Data::Sum(Sum { data_points, .. }) | Data::Gauge(Gauge { data_points }) => {
                        data_points.len()
                    }
                    Data::Histogram(histogram) => histogram.data_points.len(),
                    Data::Summary(summary) => summary.data_points.len(),
                    Data::ExponentialHistogram(_) => 0,
                };
            }
            assert_eq!(points, 500, "{kind}");
        }
    }
}
