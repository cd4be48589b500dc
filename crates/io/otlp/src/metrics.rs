//! Exports the Prometheus metrics of the node, with their names and labels, as cumulative OTLP
//! metrics.
//!
//! The registry can only be read as text. That text is converted here, so that a new metric needs
//! no code for OTLP.

use crate::{
    FLUSH_TIMEOUT, MetricSettings, Resource,
    collector::Collector,
    resource::{attribute, scope, unix_nanos},
};
use ikada_otlp_client::{Deadline, Signal};
use opentelemetry_proto::tonic::{
    collector::metrics::v1::ExportMetricsServiceRequest,
    common::v1::{KeyValue, any_value::Value},
    metrics::v1::{
        AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
        ResourceMetrics, ScopeMetrics, Sum, metric::Data, number_data_point,
    },
};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use std::{sync::Arc, time::SystemTime};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Metrics are split into requests of about this size, in bytes. A collector accepts 4 MiB by
/// default.
const REQUEST_BYTES: usize = 1 << 20;
const CUMULATIVE: i32 = AggregationTemporality::Cumulative as i32;

/// One line of the text.
struct Sample<'a> {
    name: &'a str,
    attributes: Vec<KeyValue>,
    /// The label `le` of a bucket.
    bound: Option<f64>,
    value: f64,
}

/// Reads a label's value up to its closing quote, and returns the rest of the line.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(
                chars
                    .next()
                    .map(|escaped| if escaped == 'n' { '\n' } else { escaped })?,
            ),
            other => value.push(other),
        }
    }
}

fn sample(line: &str) -> Option<Sample<'_>> {
    let (name, mut rest) = line.split_at(line.find(['{', ' '])?);
    let mut attributes = Vec::new();
    let mut bound = None;
    while let Some((key, after)) = rest
        .strip_prefix(['{', ','])
        .and_then(|labels| labels.split_once("=\""))
    {
        let (value, after) = quoted(after)?;
        rest = after;
        match key {
            "le" => bound = Some(value.parse().ok()?),
            // In Prometheus an empty label is the same as none.
            _ if value.is_empty() => {}
            _ => attributes.push(attribute(key, Value::StringValue(value))),
        }
    }
    Some(Sample {
        name,
        attributes,
        bound,
        value: rest.rsplit(' ').next()?.parse().ok()?,
    })
}

/// The start of the process and the time of the reading, in nanoseconds since 1970.
#[derive(Clone, Copy)]
struct Period {
    start: u64,
    now: u64,
}

fn add_to_histogram(points: &mut Vec<HistogramDataPoint>, sample: Sample<'_>, period: Period) {
    // The lines of one label set follow each other.
    if points
        .last()
        .is_none_or(|point| point.attributes != sample.attributes)
    {
        let attributes = sample.attributes;
        points.push(HistogramDataPoint {
            attributes,
            start_time_unix_nano: period.start,
            time_unix_nano: period.now,
            ..HistogramDataPoint::default()
        });
    }
    let Some(point) = points.last_mut() else {
        return;
    };
    if let Some(bound) = sample.bound {
        // A Prometheus bucket includes the lower ones, and an OTLP bucket does not.
        let in_bucket = (sample.value as u64).saturating_sub(point.count);
        point.bucket_counts.push(in_bucket);
        point.count += in_bucket;
        point
            .explicit_bounds
            .extend(Some(bound).filter(|bound| bound.is_finite()));
    } else if sample.name.ends_with("_sum") {
        point.sum = Some(sample.value);
    }
}

fn add(data: &mut Data, sample: Sample<'_>, period: Period) {
    let point = |sample: Sample<'_>, start| NumberDataPoint {
        attributes: sample.attributes,
        start_time_unix_nano: start,
        time_unix_nano: period.now,
        value: Some(number_data_point::Value::AsDouble(sample.value)),
        ..NumberDataPoint::default()
    };
    match data {
        Data::Gauge(gauge) => gauge.data_points.push(point(sample, 0)),
        Data::Sum(sum) => sum.data_points.push(point(sample, period.start)),
        Data::Histogram(histogram) => add_to_histogram(&mut histogram.data_points, sample, period),
        Data::ExponentialHistogram(_) | Data::Summary(_) => {}
    }
}

/// Converts Prometheus text in which each family starts with `# HELP` and `# TYPE`. Families
/// without samples are left out.
fn convert(text: &str, period: Period) -> Vec<Metric> {
    let family = |block: &str| {
        let mut lines = block.lines();
        let (name, description) = lines
            .next()?
            .trim_start_matches("# HELP ")
            .split_once(' ')?;
        let mut data = match lines.next()?.rsplit(' ').next()? {
            "counter" => Data::Sum(Sum {
                data_points: Vec::new(),
                aggregation_temporality: CUMULATIVE,
                is_monotonic: true,
            }),
            "histogram" => Data::Histogram(Histogram {
                data_points: Vec::new(),
                aggregation_temporality: CUMULATIVE,
            }),
            _ => Data::Gauge(Gauge::default()),
        };
        let mut samples = lines
            .filter(|line| !line.starts_with('#'))
            .filter_map(sample)
            .peekable();
        samples.peek()?;
        samples.for_each(|sample| add(&mut data, sample, period));
        Some(Metric {
            name: name.to_owned(),
            description: description.to_owned(),
            data: Some(data),
            ..Metric::default()
        })
    };
    text.split("\n# HELP ").filter_map(family).collect()
}

fn requests(resource: &Resource, metrics: Vec<Metric>) -> Vec<Vec<u8>> {
    let mut groups = Vec::<Vec<Metric>>::new();
    let mut size = 0;
    for metric in metrics {
        let length = metric.encoded_len();
        match groups.last_mut().filter(|_| size + length <= REQUEST_BYTES) {
            Some(group) => {
                group.push(metric);
                size += length;
            }
            None => {
                groups.push(vec![metric]);
                size = length;
            }
        }
    }
    let encode = |metrics| {
        let scope_metrics = vec![ScopeMetrics {
            scope: Some(scope()),
            metrics,
            ..ScopeMetrics::default()
        }];
        let resource_metrics = vec![ResourceMetrics {
            resource: Some(resource.encode()),
            scope_metrics,
            ..ResourceMetrics::default()
        }];
        ExportMetricsServiceRequest { resource_metrics }.encode_to_vec()
    };
    groups.into_iter().map(encode).collect()
}

/// Exports the text of `scrape` at each interval, and once more at `stop`. A failed export is not
/// retried, because the next one has its counts.
pub async fn export_metrics(
    settings: MetricSettings,
    resource: Resource,
    scrape: Arc<dyn Fn() -> String + Send + Sync>,
    failures: Counter,
    stop: CancellationToken,
) {
    let mut collector = Collector::new(Signal::Metrics, settings.destination, failures);
    let start = unix_nanos(SystemTime::now());
    loop {
        let is_last = stop
            .run_until_cancelled(sleep(settings.interval))
            .await
            .is_none();
        let scrape = scrape.clone();
        let resource = resource.clone();
        let read = move || {
            requests(
                &resource,
                convert(
                    &scrape(),
                    Period {
                        start,
                        now: unix_nanos(SystemTime::now()),
                    },
                ),
            )
        };
        let messages = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        let now = Instant::now();
        let deadline = Deadline {
            retry_until: now,
            abort_at: Some(
                now + if is_last {
                    FLUSH_TIMEOUT
                } else {
                    settings.deadline
                },
            ),
        };
        let send = async {
            for message in messages {
                if collector.send(message, deadline).await.is_none() {
                    break;
                }
            }
        };
        if is_last {
            return send.await;
        }
        stop.run_until_cancelled(send).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{
        encoding::text::encode,
        metrics::{family::Family, gauge, histogram},
        registry::Registry,
    };
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    const PERIOD: Period = Period { start: 1, now: 2 };

    fn converted(registry: &Registry) -> Vec<Metric> {
        let mut text = String::new();
        encode(&mut text, registry).unwrap();
        convert(&text, PERIOD)
    }

    #[test]
    fn counters_and_histograms_are_cumulative_and_buckets_are_not() {
        let mut registry = Registry::default();
        let counter = Counter::<u64>::default();
        let family = Family::<[(&str, &str); 1], _>::new_with_constructor(
            (|| histogram::Histogram::new([1.0, 10.0])) as fn() -> histogram::Histogram,
        );
        registry.register("writes", "Writes", counter.clone());
        registry.register("store", "Seconds", family.clone());
        counter.inc_by(3);
        for (operation, seconds) in [("get", 0.5), ("get", 0.5), ("get", 20.0), ("list", 5.0)] {
            family
                .get_or_create(&[("operation", operation)])
                .observe(seconds);
        }
        let metrics = converted(&registry);
        let (Some(Data::Sum(sum)), Some(Data::Histogram(store))) =
            (&metrics[0].data, &metrics[1].data)
        else {
            panic!("{metrics:?}")
        };
        assert_eq!(
            (sum.is_monotonic, sum.data_points[0].value),
            (true, Some(number_data_point::Value::AsDouble(3.0)))
        );
        let mut points: Vec<_> = store
            .data_points
            .iter()
            .map(|p| {
                (
                    p.count,
                    p.sum,
                    p.bucket_counts.clone(),
                    p.explicit_bounds.clone(),
                )
            })
            .collect();
        points.sort_by_key(|point| point.0);
        assert_eq!(
            points,
            [
                (1, Some(5.0), vec![0, 1, 0], vec![1.0, 10.0]),
                (3, Some(21.0), vec![2, 0, 1], vec![1.0, 10.0])
            ]
        );
    }

    #[test]
    fn any_label_value_survives_the_conversion() {
        let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
        let pieces = [
            "a",
            "\"",
            "\\",
            "\n",
            "n",
            ",",
            "}",
            "{",
            " ",
            "=\"",
            "é",
            "\n# HELP x y",
            "\r",
            "le=\"1\"",
        ];
        for _ in 0..500 {
            let value: String = (0..random.random_range(1..8))
                .map(|_| *pieces.choose(&mut random).unwrap())
                .collect();
            let mut registry = Registry::default();
            let family = Family::<[(&str, String); 2], gauge::Gauge>::default();
            registry.register("clients", "Clients", family.clone());
            family
                .get_or_create(&[("version", value.clone()), ("tenant", String::new())])
                .set(-7);
            let metrics = converted(&registry);
            let [
                Metric {
                    data: Some(Data::Gauge(read)),
                    ..
                },
            ] = &metrics[..]
            else {
                panic!("{value:?}: {metrics:?}")
            };
            assert_eq!(
                read.data_points[0].attributes,
                [attribute("version", Value::StringValue(value))]
            );
            assert_eq!(
                read.data_points[0].value,
                Some(number_data_point::Value::AsDouble(-7.0))
            );
        }
    }

    #[test]
    fn many_metrics_are_split_into_requests() {
        let metric = Metric {
            description: "x".repeat(REQUEST_BYTES / 3),
            ..Metric::default()
        };
        assert_eq!(requests(&Resource::default(), vec![metric; 5]).len(), 3);
    }
}
