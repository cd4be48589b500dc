//! The requests of one HTTP server. Labels are static strings, so no client can add one.

use super::Timed;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use std::time::Instant;

const METHODS: [&str; 7] = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "PATCH"];

/// `service` is always empty, as in Kuma.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Answered {
    code: u16,
    handler: &'static str,
    method: &'static str,
    service: &'static str,
}

/// Seconds, with Prometheus' default buckets and three shorter ones.
pub(super) fn seconds_histogram() -> Histogram {
    Histogram::new([
        0.000_1, 0.000_5, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    ])
}

fn size_histogram() -> Histogram {
    Histogram::new(exponential_buckets(100.0, 10.0, 8))
}

/// The metrics of one server.
pub struct HttpMetrics {
    durations: Timed<Answered>,
    sizes: Timed<Answered>,
    in_flight: Family<[(&'static str, &'static str); 2], Gauge>,
}

/// A request that counts as in flight until it is dropped.
pub struct HttpRequest {
    durations: Timed<Answered>,
    sizes: Timed<Answered>,
    in_flight: Gauge,
    handler: &'static str,
    began: Instant,
}

impl HttpMetrics {
    pub(super) fn new(registry: &mut Registry, server: &str) -> Self {
        let m = HttpMetrics {
            durations: Family::new_with_constructor(seconds_histogram),
            sizes: Family::new_with_constructor(size_histogram),
            in_flight: Family::default(),
        };
        registry.register(
            format!("{server}_http_request_duration_seconds"),
            "Seconds until the response starts",
            m.durations.clone(),
        );
        registry.register(
            format!("{server}_http_response_size_bytes"),
            "Size of responses that are not streams",
            m.sizes.clone(),
        );
        registry.register(
            format!("{server}_http_requests_inflight"),
            "Requests whose response has not started",
            m.in_flight.clone(),
        );
        m
    }

    /// Starts to measure a request. `handler` is the pattern of its path.
    pub fn begin(&self, handler: &'static str) -> HttpRequest {
        let in_flight = self
            .in_flight
            .get_or_create_owned(&[("handler", handler), ("service", "")]);
        in_flight.inc();
        HttpRequest {
            durations: self.durations.clone(),
            sizes: self.sizes.clone(),
            in_flight,
            handler,
            began: Instant::now(),
        }
    }
}

impl HttpRequest {
    /// The method as a label. All unknown methods share one.
    pub fn method_label(method: &str) -> &'static str {
        METHODS
            .into_iter()
            .find(|known| *known == method)
            .unwrap_or(super::OTHER)
    }

    /// Sets an earlier start.
    #[must_use]
    pub fn since(mut self, began: Instant) -> HttpRequest {
        self.began = began;
        self
    }

    /// Records the response. `size` is `None` for a stream.
    pub fn finish(self, method: &str, code: u16, size: Option<u64>) {
        let labels = Answered {
            code,
            handler: self.handler,
            method: Self::method_label(method),
            service: "",
        };
        self.durations
            .get_or_create(&labels)
            .observe(self.began.elapsed().as_secs_f64());
        if let Some(size) = size {
            self.sizes.get_or_create(&labels).observe(size as f64);
        }
    }
}

impl Drop for HttpRequest {
    fn drop(&mut self) {
        self.in_flight.dec();
    }
}
