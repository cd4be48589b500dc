//! Scraped metrics as OpenTelemetry has them. Pure.

use super::{
    messages::{
        Attribute, CUMULATIVE, Histogram, HistogramPoint, Metric, NumberPoint, Numbers, Quantile, Request, Resource, ResourceMetrics, ScopeMetrics,
        Summary, SummaryPoint, Text,
    },
    scrape::Scope,
    text::{Family, Kind, Labels, Sample},
};
use prost::Message;
use std::collections::BTreeMap;

/// A request is closed when it has this many bytes; collectors take 4 MiB.
const REQUEST_SIZE: usize = 1 << 20;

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

fn attribute(key: &str, value: &str) -> Attribute {
    Attribute { key: key.to_owned(), value: Some(Text { text: Some(value.to_owned()) }) }
}

fn distributions(samples: Vec<Sample>, step_label: &str) -> impl Iterator<Item = (Labels, Distribution)> {
    let mut all = BTreeMap::<Labels, Distribution>::new();
    for mut sample in samples {
        let step = sample.labels.remove(step_label).and_then(|step| step.parse::<f64>().ok());
        let one = all.entry(sample.labels).or_default();
        match (sample.suffix, step) {
            ("_sum", _) => one.sum = Some(sample.value),
            ("_count", _) | (_, Some(f64::INFINITY)) => one.count = sample.value,
            (_, step) => one.steps.extend(step.filter(|step| step.is_finite()).map(|step| (step, sample.value))),
        }
    }
    all.values_mut().for_each(|one| one.steps.sort_by(|a, b| a.0.total_cmp(&b.0)));
    all.into_iter()
}

impl Export<'_> {
    /// Encoded requests with everything in them.
    pub fn requests(&self, scopes: Vec<Scope>) -> Vec<Vec<u8>> {
        let mut requests = Vec::new();
        for scope in scopes {
            let (mut metrics, mut size) = (Vec::new(), 0);
            let mut families = scope.families.into_iter().peekable();
            while let Some((name, family)) = families.next() {
                let metric = self.metric(name, family);
                size += metric.encoded_len();
                metrics.push(metric);
                if size >= REQUEST_SIZE || families.peek().is_none() {
                    requests.push(self.request(scope.name.as_deref().unwrap_or("kuma"), std::mem::take(&mut metrics)).encode_to_vec());
                    size = 0;
                }
            }
        }
        requests
    }

    fn request(&self, scope: &str, metrics: Vec<Metric>) -> Request {
        let service = self.labels.get("kuma.workload").or(self.labels.get("service")).map_or(self.instance, String::as_str);
        let resource = Resource { attributes: vec![attribute("service.name", service), attribute("service.instance.id", self.instance)] };
        let scope_metrics = vec![ScopeMetrics { scope: Some(Text { text: Some(scope.to_owned()) }), metrics }];
        Request { resource_metrics: vec![ResourceMetrics { resource: Some(resource), scope_metrics }] }
    }

    fn metric(&self, name: String, Family { kind, help, samples }: Family) -> Metric {
        let mut metric = Metric { name, description: help, ..Metric::default() };
        match kind {
            Kind::Counter => metric.sum = Some(Numbers { points: self.numbers(&samples), temporality: CUMULATIVE, is_monotonic: true }),
            Kind::Gauge | Kind::Untyped => metric.gauge = Some(Numbers { points: self.numbers(&samples), ..Numbers::default() }),
            Kind::Histogram => {
                metric.histogram =
                    Some(Histogram { points: distributions(samples, "le").map(|d| self.histogram(d)).collect(), temporality: CUMULATIVE });
            }
            Kind::Summary => metric.summary = Some(Summary { points: distributions(samples, "quantile").map(|d| self.summary(d)).collect() }),
        }
        metric
    }

    fn attributes(&self, own: &Labels) -> Vec<Attribute> {
        own.iter().chain(self.labels.iter().filter(|(key, _)| !own.contains_key(*key))).map(|(key, value)| attribute(key, value)).collect()
    }

    fn numbers(&self, samples: &[Sample]) -> Vec<NumberPoint> {
        samples
            .iter()
            .map(|s| NumberPoint { start: self.start, time: self.time, value: Some(s.value), attributes: self.attributes(&s.labels) })
            .collect()
    }

    /// A bucket of Prometheus includes those below it, one of OpenTelemetry does not.
    fn histogram(&self, (labels, lines): (Labels, Distribution)) -> HistogramPoint {
        let (mut count, mut bucket_counts) = (0, Vec::new());
        for up_to_here in lines.steps.iter().map(|step| step.1).chain([lines.count]) {
            bucket_counts.push((up_to_here as u64).saturating_sub(count));
            count = count.max(up_to_here as u64);
        }
        let bounds = lines.steps.iter().map(|step| step.0).collect();
        HistogramPoint { start: self.start, time: self.time, count, sum: lines.sum, bucket_counts, bounds, attributes: self.attributes(&labels) }
    }

    fn summary(&self, (labels, lines): (Labels, Distribution)) -> SummaryPoint {
        let quantiles = lines.steps.into_iter().map(|(quantile, value)| Quantile { quantile, value }).collect();
        SummaryPoint {
            start: self.start,
            time: self.time,
            count: lines.count as u64,
            sum: lines.sum,
            quantiles,
            attributes: self.attributes(&labels),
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
        let requests = Export { labels: &labels, instance: "web", start: 1, time: 2 }.requests(vec![Scope { name: None, families }]);
        let counts = requests.iter().map(|bytes| Request::decode(&bytes[..]).unwrap().resource_metrics[0].scope_metrics[0].metrics.len());
        assert_eq!(counts.collect::<Vec<_>>(), [11, 11, 11, 11, 6]);
    }
}
