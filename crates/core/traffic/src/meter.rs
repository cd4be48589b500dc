//! Turns the readings of one proxy into rates, and adds up the rates of several.

use crate::{
    destinations::counts_by_address,
    latency::{self, Quantiles},
    report::SidecarReport,
    silence::ClusterSilence,
    stats::{ClusterStats, Counters, ProxyStats, Rejection},
};
use ikada_api_types::service_map::{HttpTraffic, Latency, Traffic};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Instant,
};

/// Rates are averages over the latest intervals that fit into this time, or over the last one if it
/// is longer.
const WINDOW_SECONDS: f64 = 17.0;

/// What happened between two readings.
struct Interval {
    seconds: f64,
    /// Only the clusters that had traffic.
    clusters: BTreeMap<String, Recent>,
    rejections: BTreeMap<Rejection, u64>,
}

/// What happened in one cluster during an interval or a window.
#[derive(Default, PartialEq)]
pub(crate) struct Recent {
    pub(crate) counters: Counters,
    /// Each distribution with its number of requests.
    pub(crate) latencies: Vec<(u64, Quantiles)>,
    pub(crate) statuses: Vec<(u16, u64)>,
    /// How many more requests are open at its end, in the cluster and in its listener.
    pub(crate) opened_in_cluster: f64,
    pub(crate) opened_at_listener: f64,
    /// How many more calls wait for a connection.
    pub(crate) newly_waiting: f64,
}

impl Recent {
    pub(crate) fn between(before: &ClusterStats, now: &ClusterStats) -> Recent {
        let counters = now.counters.since(&before.counters);
        let rise = |of: fn(&ClusterStats) -> u64| of(now) as f64 - of(before) as f64;
        let statuses = now.statuses.iter().map(|(status, count)| {
            let earlier = before
                .statuses
                .iter()
                .find(|it| it.0 == *status)
                .map_or(0, |it| it.1);
            (*status, count.checked_sub(earlier).unwrap_or(*count))
        });

        Recent {
            counters,
            // The flush interval lags behind the counters, so its requests may have been counted in
            // the reading before.
            latencies: Vec::from_iter(now.latency.map(|it| (counters.requests.max(1), it))),
            statuses: statuses.filter(|(_, count)| *count > 0).collect(),
            opened_in_cluster: rise(|it| it.open_requests),
            opened_at_listener: rise(|it| it.open_at_listener),
            newly_waiting: rise(|it| it.waiting),
        }
    }

    fn add(&mut self, later: &Recent) {
        self.counters = self
            .counters
            .combine(&later.counters, u64::checked_add)
            .unwrap_or(self.counters);
        self.latencies.extend(&later.latencies);
        self.statuses.extend(&later.statuses);
        self.opened_in_cluster += later.opened_in_cluster;
        self.opened_at_listener += later.opened_at_listener;
        self.newly_waiting += later.newly_waiting;
    }
}

/// The latest intervals of a meter.
#[derive(Clone, Copy)]
pub(crate) struct MeterWindow<'a> {
    pub(crate) meter: &'a Meter,
    first: usize,
}

impl<'a> MeterWindow<'a> {
    fn intervals(self) -> impl Iterator<Item = &'a Arc<Interval>> {
        self.meter.intervals.range(self.first..)
    }

    pub(crate) fn seconds(self) -> f64 {
        self.intervals().map(|interval| interval.seconds).sum()
    }

    pub(crate) fn recent(self, cluster: &str) -> Recent {
        let mut sum = Recent::default();
        for change in self.intervals().filter_map(|it| it.clusters.get(cluster)) {
            sum.add(change);
        }
        sum
    }

    /// How often this was rejected.
    pub(crate) fn rejected(self, rejection: &Rejection) -> u64 {
        let counts = self
            .intervals()
            .filter_map(|it| it.rejections.get(rejection));
        counts.fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// The requests that filters have rejected in the name of any cluster.
    pub(crate) fn rejected_in_clusters(self) -> u64 {
        let changes = self.intervals().flat_map(|it| it.clusters.values());
        changes.fold(0, |sum, change| {
            sum.saturating_add(change.counters.rejected_by_filters())
        })
    }
}

/// The recent traffic of one proxy.
#[derive(Clone)]
pub struct Meter {
    last: ProxyStats,
    /// The clusters in which calls waited for a connection at the reading before the last.
    waited: BTreeSet<String>,
    read_at: Instant,
    /// The last reading lacks some clusters, so one that is missing there may have been called
    /// before.
    is_truncated: bool,
    intervals: VecDeque<Arc<Interval>>,
    /// For the clusters whose calls have no answer: when they had one, and their counters then.
    silences: BTreeMap<String, (Instant, Counters)>,
    /// When each cluster last failed to pass a call on.
    failures: BTreeMap<String, Instant>,
}

/// Keeps the most called clusters and listeners, and returns whether there were more.
fn truncate(stats: &mut ProxyStats, max_clusters: usize) -> bool {
    stats.clusters.append(&mut stats.listeners);
    if stats.clusters.len() <= max_clusters {
        return false;
    }
    let mut all = Vec::from_iter(std::mem::take(&mut stats.clusters));
    all.sort_by_key(|(_, cluster)| {
        Reverse(
            cluster
                .counters
                .calls()
                .max(cluster.counters.entered_calls()),
        )
    });
    stats.clusters = all.into_iter().take(max_clusters).collect();
    true
}

impl Meter {
    /// Starts with a first reading. Only the `max_clusters` most called clusters are kept.
    pub fn new(mut stats: ProxyStats, read_at: Instant, max_clusters: usize) -> Meter {
        let is_truncated = truncate(&mut stats, max_clusters);
        Meter {
            last: stats,
            waited: BTreeSet::new(),
            read_at,
            is_truncated,
            intervals: VecDeque::new(),
            silences: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    /// Adds a later reading.
    pub fn add(&mut self, mut stats: ProxyStats, read_at: Instant, max_clusters: usize) {
        let is_truncated = truncate(&mut stats, max_clusters);
        let seconds = read_at
            .saturating_duration_since(self.read_at)
            .as_secs_f64();
        if seconds > 0.0 {
            // The Envoy of a hot restart inherits the uptime, but counts from zero too.
            let has_restarted =
                stats.uptime_seconds < self.last.uptime_seconds || stats.epoch != self.last.epoch;
            let clusters = self.compare_clusters(&stats, has_restarted, read_at);
            let rejections = stats.rejections.iter().map(|(rejection, now)| {
                let before = self.last.rejections.get(rejection);
                let change = before
                    .filter(|_| !has_restarted)
                    .and_then(|before| now.checked_sub(*before));
                (rejection.clone(), change.unwrap_or(*now))
            });
            let rejections = rejections.filter(|(_, count)| *count > 0).collect();
            self.intervals.push_back(Arc::new(Interval {
                seconds,
                clusters,
                rejections,
            }));
            while self.intervals.len() > 1 && self.seconds() > WINDOW_SECONDS {
                self.intervals.pop_front();
            }
        } else {
            self.silences.clear();
        }
        let waiting = self.clusters().filter(|(_, cluster)| cluster.waiting > 0);
        self.waited = waiting.map(|(name, _)| name.clone()).collect();
        self.last = stats;
        self.read_at = read_at;
        self.is_truncated = is_truncated;
    }

    /// Returns what has happened in each cluster, and follows its silence and its failures.
    fn compare_clusters(
        &mut self,
        stats: &ProxyStats,
        has_restarted: bool,
        read_at: Instant,
    ) -> BTreeMap<String, Recent> {
        let unused = ClusterStats::default();
        let mut earlier_silences = std::mem::take(&mut self.silences);
        self.failures
            .retain(|name, _| stats.clusters.contains_key(name));

        let mut changes = BTreeMap::new();
        for (name, now) in &stats.clusters {
            let before = match self.last.clusters.get(name) {
                Some(before) if !has_restarted => before,
                None if self.is_truncated && !has_restarted => continue,
                _ => &unused,
            };
            let mut change = Recent::between(before, now);
            // No listener counts the calls by address to one service.
            if counts_by_address(name) {
                change.counters.separate_retried_connections();
            }
            let counted = &change.counters;

            let has_answer = counted.received_bytes > 0
                && (!now.is_http || counted.forwarded() > counted.timeouts);
            let earlier = earlier_silences.remove(name).filter(|_| !has_restarted);
            let has_calls = counted.attempts > 0 || now.open_requests > 0 || now.waiting > 0;
            let had_calls = earlier.is_some() && self.window().recent(name).counters.attempts > 0;
            if !has_answer && (has_calls || had_calls) {
                // Calls that are all still open may have begun just before this reading.
                let since = if counted.attempts <= now.open_requests {
                    read_at
                } else {
                    self.read_at
                };
                self.silences
                    .insert(name.clone(), earlier.unwrap_or((since, before.counters)));
            }

            if counted.failed_connections > 0
                || counted.no_endpoint > 0
                || now.waiting.min(before.waiting) > 0
            {
                self.failures.insert(name.clone(), read_at);
            }
            if change != Recent::default() {
                changes.insert(name.clone(), change);
            }
        }
        changes
    }

    /// The time that its rates cover.
    pub fn seconds(&self) -> f64 {
        self.window().seconds()
    }

    /// When the proxy was last read.
    pub fn read_at(&self) -> Instant {
        self.read_at
    }

    /// Whether it was read twice, which rates need.
    pub fn has_rates(&self) -> bool {
        !self.intervals.is_empty()
    }

    /// Whether the last reading had more clusters than were kept.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    pub(crate) fn clusters(&self) -> impl Iterator<Item = (&String, &ClusterStats)> {
        self.last.clusters.iter()
    }

    /// The calls that wait for a connection, if some did so at the reading before too.
    pub(crate) fn waiting(&self, cluster: &str) -> u64 {
        let stats = self.last.clusters.get(cluster);
        stats
            .filter(|_| self.waited.contains(cluster))
            .map_or(0, |stats| stats.waiting)
    }

    pub(crate) fn window(&self) -> MeterWindow<'_> {
        MeterWindow {
            meter: self,
            first: 0,
        }
    }

    /// The shortest window that covers this time, or else the whole.
    pub(crate) fn latest(&self, seconds: f64) -> MeterWindow<'_> {
        let mut windows = (0..self.intervals.len())
            .rev()
            .map(|first| MeterWindow { meter: self, first });
        windows
            .find(|window| window.seconds() + 0.001 >= seconds)
            .unwrap_or(self.window())
    }

    pub(crate) fn silence<'a>(
        &'a self,
        name: &str,
        cluster: &'a ClusterStats,
    ) -> ClusterSilence<'a> {
        let (since, before) = match self.silences.get(name) {
            Some((since, before)) => (*since, before),
            None => (self.read_at, &cluster.counters),
        };

        ClusterSilence {
            cluster,
            has_begun: self.silences.contains_key(name),
            seconds: self.read_at.saturating_duration_since(since).as_secs_f64(),
            before,
        }
    }

    pub(crate) fn last_failed_to_connect(&self, cluster: &str) -> Option<Instant> {
        self.failures.get(cluster).copied()
    }

    /// The last report of `ikada-dp`.
    pub fn report(&self) -> Option<&SidecarReport> {
        self.last.report.sidecar.as_ref()
    }

    pub(crate) fn unresolved_names(&self) -> impl Iterator<Item = &str> {
        self.last
            .rejections
            .keys()
            .filter_map(|rejection| match rejection {
                Rejection::Lookup(name) => Some(name.as_str()),
                _ => None,
            })
    }
}

/// The sum of the rates of some clusters.
#[derive(Default)]
pub(crate) struct Sum {
    is_measured: bool,
    is_http: bool,
    requests: f64,
    errors: f64,
    client_errors: f64,
    forbidden: f64,
    connections: f64,
    failed_connections: f64,
    open_connections: f64,
    sent_bytes: f64,
    received_bytes: f64,
    latencies: Vec<(f64, Quantiles)>,
}

/// More digits would only make the answer longer.
pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

/// The quantiles of several distributions, each with its weight.
pub(crate) fn latency_of(parts: &[(f64, Quantiles)]) -> Option<Latency> {
    let quantile = |percent| latency::combined(parts, percent).map(rounded);
    Some(Latency {
        p50: quantile(50.0)?,
        p95: quantile(95.0)?,
        p99: quantile(99.0)?,
    })
}

impl Sum {
    /// Records that there was no traffic unless some is added.
    pub(crate) fn mark_measured(&mut self) {
        self.is_measured = true;
    }

    /// Adds one cluster of a proxy that stands for `scale` proxies.
    pub(crate) fn add(&mut self, meter: &Meter, cluster: &str, scale: f64) {
        let Some(stats) = meter
            .last
            .clusters
            .get(cluster)
            .filter(|_| meter.has_rates())
        else {
            return;
        };
        self.is_measured = true;
        self.is_http |= stats.is_http;
        self.open_connections += stats.open_connections as f64 * scale;
        let per_second = scale / meter.seconds();
        let rate = |count: u64| count as f64 * per_second;
        for recent in meter
            .intervals
            .iter()
            .filter_map(|interval| interval.clusters.get(cluster))
        {
            let change = &recent.counters;
            self.requests += rate(change.requests);
            // Envoy counts its own answer to a failed gRPC call in both ways.
            self.errors += rate(
                change
                    .server_errors
                    .max(change.grpc_errors)
                    .min(change.requests),
            );
            self.client_errors += rate(change.client_errors);
            self.forbidden += rate(change.forbidden);
            self.connections += rate(change.connections.saturating_add(change.no_endpoint));
            self.failed_connections +=
                rate(change.failed_connections.saturating_add(change.no_endpoint));
            self.sent_bytes += rate(change.sent_bytes);
            self.received_bytes += rate(change.received_bytes);
            self.latencies.extend(
                recent
                    .latencies
                    .iter()
                    .map(|(count, quantiles)| (rate(*count), *quantiles)),
            );
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        // An HTTP connection stays open for reuse, but an open TCP connection is a call.
        let is_open = !self.is_http && self.open_connections > 0.0;
        is_open || self.requests + self.connections + self.sent_bytes + self.received_bytes > 0.0
    }

    pub(crate) fn traffic(&self) -> Option<Traffic> {
        self.is_measured.then(|| Traffic {
            http: self.is_http.then(|| HttpTraffic {
                requests: rounded(self.requests),
                errors: rounded(self.errors),
                client_errors: rounded(self.client_errors),
                forbidden: rounded(self.forbidden),
                latency: latency_of(&self.latencies),
            }),
            connections: rounded(self.connections),
            failed_connections: rounded(self.failed_connections),
            open_connections: self.open_connections.round(),
            sent_bytes: self.sent_bytes.round(),
            received_bytes: self.received_bytes.round(),
        })
    }
}
