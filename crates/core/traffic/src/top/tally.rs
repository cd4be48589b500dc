//! Splits the failed calls of a cluster by their cause, and adds up the results.
//!
//! Envoy counts each request's final status, but the events behind it for each attempt. So the
//! final failures are handed out to the causes in a fixed order, each up to its own counter. What
//! is left was answered by the other side, and is split as the service's instances have seen it.

use crate::{
    latency::Quantiles,
    meter::{Meter, latency_of, rounded},
    stats::{ClusterStats, Counters},
};
use ikada_api_types::top::{Failure, FailureCause as Cause, Rates};
use std::collections::BTreeMap;

/// The status with which a call has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    /// A 5xx or a gRPC server error.
    ServerError,
    Forbidden,
    TooManyRequests,
    /// The connection was closed without an answer.
    Closed,
}

/// The sum of some clusters. Counts are per second.
#[derive(Clone, Default)]
pub(super) struct Tally {
    pub(super) calls: f64,
    retries: f64,
    waiting: f64,
    failures: BTreeMap<(Status, Cause), f64>,
    latencies: Vec<(f64, Quantiles)>,
}

/// Who has answered the calls of a cluster.
#[derive(Clone, Copy)]
pub(super) enum Upstream<'a> {
    /// The proxy's own application.
    Application,
    /// Other proxies, with what those that were read have counted.
    Instances(&'a Tally),
}

impl Tally {
    /// The recent calls of one cluster.
    pub(super) fn of(
        meter: &Meter,
        (name, cluster): (&String, &ClusterStats),
        upstream: Upstream<'_>,
    ) -> Tally {
        let recent = meter.recent(name);
        let counters = &recent.counters;
        let mut counts = Tally {
            retries: counters.retries as f64,
            ..Tally::default()
        };
        let waiting = meter.waiting(name);
        let is_cut_off = counters.received_bytes == 0;
        if !cluster.is_http || (counters.requests == 0 && is_cut_off) {
            counts.count_connections(counters, cluster.is_http);
        } else {
            let is_blocked = is_cut_off && (waiting > 0 || counters.connect_timeouts > 0);
            counts.count_requests(counters, is_blocked, meter.has_causes(), upstream);
        }
        if is_cut_off && waiting > 0 {
            let stalled = (Status::Closed, Cause::ConnectionFailed);
            counts.failures.entry(stalled).or_default();
        }
        let latencies = recent.latencies.iter();
        counts.latencies = latencies.map(|(n, all)| (*n as f64, *all)).collect();
        let mut rates = Tally::default();
        rates.add(&counts, 1.0 / meter.seconds());
        rates.waiting = waiting as f64;
        rates
    }

    /// This also counts for an HTTP client that gives up before its proxy does.
    fn count_connections(&mut self, counters: &Counters, is_http: bool) {
        let overflows = if is_http {
            0
        } else {
            counters.connection_overflows
        };
        let causes = [
            (Cause::NoHealthyEndpoint, counters.no_endpoint),
            (Cause::CircuitBreaker, overflows),
            (Cause::ConnectionFailed, counters.failed_connections),
        ];
        for (cause, count) in causes {
            self.fail(Status::Closed, cause, count as f64);
        }
        let attempts = counters.calls().saturating_add(overflows);
        self.calls = self
            .failed()
            .max(if is_http { 0.0 } else { attempts as f64 });
    }

    fn count_requests(
        &mut self,
        counters: &Counters,
        is_blocked: bool,
        has_causes: bool,
        upstream: Upstream<'_>,
    ) {
        self.calls = counters.requests as f64;
        // Envoy counts its own answer to a failed gRPC call in both ways.
        let errors = counters.server_errors.max(counters.grpc_errors);
        let mut left = errors.min(counters.requests);
        let mut take = |count: u64| {
            let taken = count.min(left);
            left -= taken;
            taken as f64
        };
        // A request that never gets a connection ends with its timeout, which is not at fault.
        let late = if is_blocked {
            Cause::ConnectionFailed
        } else {
            Cause::Timeout
        };
        let unconnected = counters.unconnected_requests;
        let own = [
            (Cause::NoHealthyEndpoint, counters.no_endpoint),
            (Cause::CircuitBreaker, counters.request_overflows),
            (late, counters.timeouts),
            (
                Cause::ConnectionFailed,
                unconnected.max(counters.failed_connections),
            ),
        ];
        for (cause, count) in own {
            self.fail(Status::ServerError, cause, take(count));
        }
        let resets = take(counters.resets);
        // A connection between proxies carries many requests, and its loss is counted once.
        let is_lost = matches!(upstream, Upstream::Instances(_))
            && counters.timeouts == 0
            && (counters.resets > 0 || counters.abandoned_connections > 0);
        let rest = match () {
            () if !has_causes => Cause::Unknown,
            () if is_lost || is_blocked => Cause::ConnectionFailed,
            () => Cause::Application,
        };
        let forbidden = counters.forbidden.saturating_add(counters.grpc_denials);
        let limited = counters.over_limit.min(counters.too_many_requests);
        self.fail(Status::TooManyRequests, Cause::RateLimit, limited as f64);
        let too_many = counters.too_many_requests - limited;
        let answers = [
            (Status::Closed, Cause::ConnectionFailed, resets),
            (Status::ServerError, rest, left as f64),
            (Status::Forbidden, Cause::Denied, forbidden as f64),
            (Status::TooManyRequests, Cause::RateLimit, too_many as f64),
        ];
        for (status, usual, count) in answers {
            match (upstream, status) {
                (Upstream::Instances(instances), _) => self.split(status, usual, count, instances),
                (Upstream::Application, Status::Closed | Status::ServerError) => {
                    self.fail(Status::ServerError, usual, count)
                }
                (Upstream::Application, _) => self.fail(status, Cause::Application, count),
            }
        }
    }

    /// Splits answers in the proportions that the instances have seen for their status.
    fn split(&mut self, status: Status, usual: Cause, count: f64, instances: &Tally) {
        let seen = || instances.failures.iter().filter(|(key, _)| key.0 == status);
        let total: f64 = seen().map(|(_, rate)| rate).sum();
        if total == 0.0 || usual == Cause::Unknown {
            return self.fail(status, usual, count);
        }
        for ((_, cause), rate) in seen() {
            self.fail(status, *cause, count * rate / total);
        }
    }

    fn fail(&mut self, status: Status, cause: Cause, count: f64) {
        if count > 0.0 {
            *self.failures.entry((status, cause)).or_default() += count;
        }
    }

    /// Adds calls that the proxy has rejected before it chose a cluster.
    pub(super) fn reject(&mut self, status: Status, cause: Cause, rate: f64) {
        self.calls += rate;
        self.fail(status, cause, rate);
    }

    /// Adds what stands for `scale` times as much.
    pub(super) fn add(&mut self, other: &Tally, scale: f64) {
        self.calls += other.calls * scale;
        self.retries += other.retries * scale;
        self.waiting += other.waiting * scale;
        for (key, rate) in &other.failures {
            *self.failures.entry(*key).or_default() += rate * scale;
        }
        let latencies = other.latencies.iter();
        self.latencies
            .extend(latencies.map(|(weight, all)| (weight * scale, *all)));
    }

    pub(super) fn failed(&self) -> f64 {
        self.failures.values().fold(0.0, |sum, rate| sum + rate)
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(super) fn has(&self, status: Status, cause: Cause) -> bool {
        self.failures.contains_key(&(status, cause))
    }

    pub(super) fn is_active(&self) -> bool {
        self.calls > 0.0 || self.has_failures()
    }

    /// Sorts those with the most failures first, and then the busiest.
    pub(super) fn worst_first(&self, other: &Tally) -> std::cmp::Ordering {
        let by_failures = other.has_failures().cmp(&self.has_failures());
        by_failures
            .then(other.failed().total_cmp(&self.failed()))
            .then(other.calls.total_cmp(&self.calls))
    }

    pub(super) fn rates(&self) -> Rates {
        let mut by_cause: BTreeMap<Cause, f64> = BTreeMap::new();
        for ((_, cause), rate) in &self.failures {
            *by_cause.entry(*cause).or_default() += rate;
        }
        let failure = |(cause, rate)| Failure {
            cause,
            rate: rounded(rate),
            policies: Vec::new(),
            detail: None,
        };
        let mut failures: Vec<Failure> = by_cause.into_iter().map(failure).collect();
        failures.sort_by(|a, b| b.rate.total_cmp(&a.rate));
        Rates {
            calls: rounded(self.calls),
            failed: rounded(self.failed().min(self.calls)),
            retries: rounded(self.retries),
            waiting: self.waiting.round(),
            latency: latency_of(&self.latencies),
            failures,
        }
    }
}
