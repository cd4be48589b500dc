//! Turns the readings of one proxy into rates, and adds up the rates of several.

use crate::{
    latency::{self, Quantiles},
    stats::{ClusterStats, Counters, ProxyStats, Rejection},
};
use ikada_api_types::service_map::{HttpTraffic, Latency, Traffic};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Instant,
};

/// Rates are averages over the latest intervals that fit into this time, or over the last one if it
/// is longer.
const WINDOW_SECONDS: f64 = 17.0;
/// After a hot restart, Envoy adds its parent's counters at its next flush. Intervals that begin
/// sooner than this would show that as traffic.
const HOT_RESTART_SECONDS: f64 = 10.0;

/// What happened between two readings.
#[derive(Clone)]
struct Interval {
    seconds: f64,
    /// Only the clusters that had traffic.
    clusters: BTreeMap<String, (Counters, Option<Quantiles>)>,
    rejections: BTreeMap<Rejection, u64>,
}

/// What happened in one cluster during a meter's window.
#[derive(Default)]
pub(crate) struct Recent {
    pub(crate) counters: Counters,
    /// Each distribution with its number of requests.
    pub(crate) latencies: Vec<(u64, Quantiles)>,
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
    hot_restart_at: Option<Instant>,
    intervals: VecDeque<Interval>,
}

/// Keeps the most called clusters, and returns whether there were more.
fn truncate(stats: &mut ProxyStats, max_clusters: usize) -> bool {
    if stats.clusters.len() <= max_clusters {
        return false;
    }
    let mut all = Vec::from_iter(std::mem::take(&mut stats.clusters));
    all.sort_by_key(|(_, cluster)| Reverse(cluster.counters.calls()));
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
            hot_restart_at: None,
            intervals: VecDeque::new(),
        }
    }

    /// Adds a later reading.
    pub fn add(&mut self, mut stats: ProxyStats, read_at: Instant, max_clusters: usize) {
        let is_truncated = truncate(&mut stats, max_clusters);
        if stats.epoch > self.last.epoch {
            self.hot_restart_at = Some(read_at);
        }
        let is_settled = self.hot_restart_at.is_none_or(|at| {
            self.read_at.saturating_duration_since(at).as_secs_f64() >= HOT_RESTART_SECONDS
        });
        let seconds = read_at
            .saturating_duration_since(self.read_at)
            .as_secs_f64();
        if is_settled && seconds > 0.0 {
            let has_restarted = stats.uptime_seconds < self.last.uptime_seconds;
            let changes = stats.clusters.iter().filter_map(|(name, now)| {
                let change = if has_restarted {
                    now.counters
                } else {
                    self.change(name, &now.counters)?
                };
                (change != Counters::default() || now.latency.is_some())
                    .then(|| (name.clone(), (change, now.latency)))
            });
            let clusters = changes.collect();
            let rejections = stats.rejections.iter().map(|(rejection, now)| {
                let before = self.last.rejections.get(rejection);
                let change = before
                    .filter(|_| !has_restarted)
                    .and_then(|before| now.checked_sub(*before));
                (rejection.clone(), change.unwrap_or(*now))
            });
            let rejections = rejections.collect();
            self.intervals.push_back(Interval {
                seconds,
                clusters,
                rejections,
            });
            while self.intervals.len() > 1 && self.seconds() > WINDOW_SECONDS {
                self.intervals.pop_front();
            }
        }
        let waiting = self.clusters().filter(|(_, cluster)| cluster.waiting > 0);
        self.waited = waiting.map(|(name, _)| name.clone()).collect();
        self.last = stats;
        self.read_at = read_at;
        self.is_truncated = is_truncated;
    }

    fn change(&self, cluster: &str, now: &Counters) -> Option<Counters> {
        match self.last.clusters.get(cluster) {
            Some(before) => Some(now.since(&before.counters)),
            None => (!self.is_truncated).then_some(*now),
        }
    }

    /// The time that its rates cover.
    pub fn seconds(&self) -> f64 {
        self.intervals.iter().map(|interval| interval.seconds).sum()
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

    pub(crate) fn has_causes(&self) -> bool {
        self.last.has_causes
    }

    /// The calls that wait for a connection, if some did so at the reading before too.
    pub(crate) fn waiting(&self, cluster: &str) -> u64 {
        let stats = self.last.clusters.get(cluster);
        stats
            .filter(|_| self.waited.contains(cluster))
            .map_or(0, |stats| stats.waiting)
    }

    pub(crate) fn recent(&self, cluster: &str) -> Recent {
        let mut recent = Recent::default();
        for interval in &self.intervals {
            let Some((change, latency)) = interval.clusters.get(cluster) else {
                continue;
            };
            let sum = recent.counters.combine(change, u64::checked_add);
            recent.counters = sum.unwrap_or(recent.counters);
            let weighted = latency.map(|quantiles| (change.requests.max(1), quantiles));
            recent.latencies.extend(weighted);
        }
        recent
    }

    /// How often this was rejected during the window.
    pub(crate) fn rejected(&self, rejection: &Rejection) -> u64 {
        let counts = self.intervals.iter();
        counts
            .filter_map(|interval| interval.rejections.get(rejection))
            .fold(0, |sum, count| sum.saturating_add(*count))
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
        for (change, latency) in meter
            .intervals
            .iter()
            .filter_map(|interval| interval.clusters.get(cluster))
        {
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
            // The flush interval lags behind the counters, so its requests may have been counted in
            // the reading before.
            self.latencies
                .extend(latency.map(|quantiles| (rate(change.requests.max(1)), quantiles)));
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
