//! Splits the failed calls of a cluster by their symptom, and adds up the results.
//!
//! Envoy counts each request's final status, but the events behind it for each attempt. So the
//! final failures are handed out to the symptoms in a fixed order, each up to its own counter. What
//! is left was answered by the other side, and is split as the service's instances have seen it.

use crate::{
    graph::is_passthrough,
    latency::Quantiles,
    meter::{MeterWindow, Recent, latency_of, rounded},
    rejection::{RejectionReason, rejected_requests},
    stats::{ClusterStats, Counters, Rejection},
};
use ikada_api_types::{
    service_map::{MapNode, NodeKind},
    top::{Failure, FailureSymptom as Symptom, Rates},
};
use std::collections::BTreeMap;

/// The status with which a call has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Status {
    /// A 5xx or a gRPC server error.
    ServerError,
    Forbidden,
    TooManyRequests,
    /// The connection was closed without an answer.
    Closed,
    /// The call waits, or its client has left.
    Unanswered,
    /// The sidecar of a client does not get this status, or does not count it as a failure.
    Other,
}

/// What the failed calls that are counted together have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FailureKind {
    status: Status,
    symptom: Symptom,
    /// It is set if the symptom is `Rejected`.
    rejection: Option<RejectionReason>,
}

impl FailureKind {
    fn new(status: Status, symptom: Symptom) -> FailureKind {
        FailureKind {
            status,
            symptom,
            rejection: None,
        }
    }

    fn rejected(status: Status, reason: RejectionReason) -> FailureKind {
        FailureKind {
            status,
            symptom: Symptom::Rejected,
            rejection: Some(reason),
        }
    }
}

/// The sum of some clusters. Counts are per second.
#[derive(Clone, Default)]
pub(crate) struct Tally {
    pub(crate) calls: f64,
    retries: f64,
    pub(crate) waiting: f64,
    /// The calls that a fault injection has delayed.
    pub(crate) delayed: f64,
    /// It has the counters of some proxy, so that a lack of failures means something.
    pub(crate) is_read: bool,
    statuses: BTreeMap<u16, f64>,
    failures: BTreeMap<FailureKind, f64>,
    latencies: Vec<(f64, Quantiles)>,
}

/// Who has answered the calls of a cluster.
#[derive(Clone, Copy)]
pub(crate) enum Upstream<'a> {
    /// The proxy's own application.
    Application,
    /// Other proxies, with what those that were read have counted.
    Instances(&'a Tally),
    /// A server outside of the mesh.
    External,
}

impl<'a> Upstream<'a> {
    pub(crate) fn of(called: &MapNode, instances: &'a Tally) -> Upstream<'a> {
        match called.kind {
            NodeKind::External | NodeKind::Passthrough => Upstream::External,
            _ => Upstream::Instances(instances),
        }
    }
}

/// Whether a cluster has got the calls of its listener. A route can send them elsewhere.
fn serves_listener(cluster: &ClusterStats, counted: &Counters) -> bool {
    let tried = counted.attempts as f64
        + counted.queued as f64
        + counted.calls() as f64
        + counted.connection_overflows as f64;

    cluster.counters.entered_calls() > 0 && tried >= counted.entered_calls() as f64 * 0.8
}

/// The requests whose client has left before their answer began. To leave a stream is no failure.
pub(crate) fn abandoned(cluster: &ClusterStats, recent: &Recent, upstream: Upstream<'_>) -> f64 {
    let counted = &recent.counters;
    let total = &cluster.counters;

    if !matches!(upstream, Upstream::Application) && serves_listener(cluster, counted) {
        let unanswered =
            counted.entered as f64 - recent.opened_at_listener - counted.answered as f64;
        let limit = counted
            .client_resets
            .min(total.entered.saturating_sub(total.answered));
        return unanswered.clamp(0.0, limit as f64);
    }

    let ended = counted.attempts as f64 + counted.cancelled as f64 - recent.opened_in_cluster;
    let unanswered = ended - counted.forwarded() as f64 - counted.retries as f64;
    let limit = counted.given_up().min(
        total
            .attempts
            .saturating_add(total.cancelled)
            .saturating_sub(total.forwarded()),
    );
    unanswered.clamp(0.0, limit as f64)
}

/// Takes what OPA and rate limit services have rejected out of a cluster's statuses. A policy can
/// replace the usual status of either.
fn without_rejections_by_filters(counters: &Counters) -> Counters {
    let denied = counters.authz_denials.min(counters.forbidden);
    let limited = counters.over_limit.min(counters.too_many_requests);
    let beyond_4xx = counters
        .rejected_by_filters()
        .saturating_sub(counters.client_errors.max(denied.saturating_add(limited)));

    Counters {
        requests: counters.forwarded(),
        forbidden: counters.forbidden - denied,
        too_many_requests: counters.too_many_requests - limited,
        server_errors: counters.server_errors.saturating_sub(beyond_4xx),
        // A rejected gRPC call gets PERMISSION_DENIED from OPA, and UNAVAILABLE from a rate limit.
        grpc_denials: counters.grpc_denials.saturating_sub(counters.authz_denials),
        grpc_errors: counters.grpc_errors.saturating_sub(counters.over_limit),
        ..*counters
    }
}

impl Tally {
    /// The recent calls of one cluster.
    pub(crate) fn of(
        window: MeterWindow<'_>,
        (name, cluster): (&String, &ClusterStats),
        upstream: Upstream<'_>,
    ) -> Tally {
        let meter = window.meter;
        let recent = window.recent(name);
        let counters = &recent.counters;
        let silence = meter.silence(name, cluster);
        let mut waiting = meter.waiting(name);
        let is_cut_off = counters.received_bytes == 0;
        let is_blocked = is_cut_off && (waiting > 0 || counters.connect_timeouts > 0);

        let mut counts = Tally {
            retries: counters.retries as f64,
            delayed: counters.injected_delays as f64,
            ..Tally::default()
        };
        // The listener of a `kuma.io/service` changes to TCP while no instance is ready.
        if !cluster.is_http || counters.entered_streams > counters.requests {
            if serves_listener(cluster, counters) && !matches!(upstream, Upstream::Application) {
                counts.count_streams(&recent);
            } else {
                counts.count_connections(counters, false);
            }
            let empty = silence.empty_connections().min(counters.attempts) as f64;
            counts.add_answers(Status::Closed, Symptom::Closed, empty, upstream);
            let hung = (silence.hung_connections() as f64).min(counters.attempts as f64 - empty);
            counts.fail(Status::Unanswered, Symptom::Unanswered, hung);
        } else if counters.requests == 0 && is_cut_off && cluster.counters.queued == 0 {
            counts.count_connections(counters, true);
        } else {
            counts.count_requests(counters, is_blocked, upstream);
            let symptom = if is_blocked {
                Symptom::ConnectionFailed
            } else {
                Symptom::Unanswered
            };
            counts.reject(
                Status::Unanswered,
                symptom,
                abandoned(cluster, &recent, upstream),
            );
        }
        counts.count_own_answers(counters, is_passthrough(name));
        for (reason, count) in rejected_requests(window, (name, cluster), &recent) {
            counts.reject_for(reason, count as f64);
        }

        if is_cut_off && waiting > 0 {
            counts
                .failures
                .entry(FailureKind::new(
                    Status::Unanswered,
                    Symptom::ConnectionFailed,
                ))
                .or_default();
        } else if silence.is_hang() {
            waiting = silence.waiting();
            counts
                .failures
                .entry(FailureKind::new(Status::Unanswered, Symptom::Unanswered))
                .or_default();
        } else if silence.has_requests() {
            waiting = silence.waiting();
        }

        counts.latencies = recent
            .latencies
            .iter()
            .map(|(n, all)| (*n as f64, *all))
            .collect();
        for (status, count) in &recent.statuses {
            *counts.statuses.entry(*status).or_default() += *count as f64;
        }

        let mut rates = Tally::default();
        rates.add(&counts, 1.0 / window.seconds());
        rates.waiting = waiting as f64;
        rates
    }

    /// The failed lookups of a name, each of which has ended a call.
    pub(crate) fn of_lookups(window: MeterWindow<'_>, name: &str) -> Tally {
        let count = window.rejected(&Rejection::Lookup(name.to_owned()));

        let mut rates = Tally::default();
        rates.reject(
            Status::Closed,
            Symptom::ConnectionFailed,
            count as f64 / window.seconds(),
        );
        rates
    }

    /// The requests that the listeners of a gateway have rejected. Its clusters count the others.
    pub(crate) fn of_gateway_listener(
        window: MeterWindow<'_>,
        listener: (&String, &ClusterStats),
        is_backend: impl Fn(&str) -> bool,
    ) -> Tally {
        let mut recent = window.recent(listener.0);

        // The errors of routes and backends must not make rejections of what a filter has answered
        // with success, such as the preflights of CORS.
        let counted = &mut recent.counters;
        counted.client_errors = counted.direct_answers.saturating_add(counted.no_route);
        counted.server_errors = counted.direct_answers;
        for (name, _) in window.meter.clusters().filter(|it| is_backend(it.0)) {
            let backend = window.recent(name).counters;
            counted.client_errors = counted.client_errors.saturating_add(backend.client_errors);
            counted.server_errors = counted.server_errors.saturating_add(backend.server_errors);
        }

        let mut counts = rejected_requests(window, listener, &recent);
        counts.push((RejectionReason::NoRoute, recent.counters.no_route));

        let mut rates = Tally::default();
        for (reason, count) in counts {
            rates.reject_for(reason, count as f64 / window.seconds());
        }
        rates
    }

    /// Adds the calls that the listener has answered without the cluster.
    fn count_own_answers(&mut self, counters: &Counters, is_passthrough: bool) {
        let kind = if is_passthrough {
            FailureKind::rejected(Status::ServerError, RejectionReason::Passthrough)
        } else {
            FailureKind::new(Status::ServerError, Symptom::NoRoute)
        };

        self.calls +=
            counters.no_route as f64 + counters.direct_answers as f64 + counters.redirects as f64;
        self.add_failures(kind, counters.unrouted() as f64);
        self.reject(
            Status::ServerError,
            Symptom::InjectedFault,
            counters.injected_aborts as f64,
        );
    }

    /// Counts TCP connections as the application has opened them, however often Envoy has tried.
    fn count_streams(&mut self, recent: &Recent) {
        let counters = &recent.counters;
        let entered = counters.entered_streams.saturating_add(counters.requests);
        self.calls =
            (entered.saturating_sub(counters.no_route) as f64 - recent.newly_waiting).max(0.0);
        self.retries = (counters.connections as f64 - entered as f64).max(0.0);

        let mut left = (self.calls - counters.attempts as f64).max(0.0);
        for (symptom, count) in [
            (Symptom::NoHealthyEndpoint, counters.no_endpoint),
            (
                Symptom::CircuitBreaker,
                counters
                    .connection_overflows
                    .saturating_add(counters.request_overflows),
            ),
            (
                Symptom::ConnectionFailed,
                counters
                    .failed_connections
                    .saturating_add(counters.cancelled),
            ),
        ] {
            let taken = left.min(count as f64);
            left -= taken;
            self.fail(Status::Closed, symptom, taken);
        }
    }

    /// Counts attempts, where no listener has counted the calls.
    fn count_connections(&mut self, counters: &Counters, is_http: bool) {
        let overflows = if is_http {
            0
        } else {
            counters.connection_overflows
        };
        let symptoms = [
            (Symptom::NoHealthyEndpoint, counters.no_endpoint),
            (Symptom::CircuitBreaker, overflows),
            (Symptom::ConnectionFailed, counters.failed_connections),
        ];
        for (symptom, count) in symptoms {
            self.fail(Status::Closed, symptom, count as f64);
        }
        let attempts = counters.calls().saturating_add(overflows);
        self.calls = self
            .failed()
            .max(if is_http { 0.0 } else { attempts as f64 });
    }

    fn count_requests(&mut self, counters: &Counters, is_blocked: bool, upstream: Upstream<'_>) {
        self.calls = counters.requests as f64;
        self.fail(
            Status::Forbidden,
            Symptom::Denied,
            counters.authz_denials as f64,
        );
        self.fail(
            Status::TooManyRequests,
            Symptom::RateLimit,
            counters.over_limit as f64,
        );
        let counters = &without_rejections_by_filters(counters);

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
            Symptom::ConnectionFailed
        } else {
            Symptom::Timeout
        };
        let unconnected = counters.unconnected_requests;
        let own = [
            (Symptom::NoHealthyEndpoint, counters.no_endpoint),
            (Symptom::CircuitBreaker, counters.request_overflows),
            (late, counters.timeouts),
            (
                Symptom::ConnectionFailed,
                unconnected.max(counters.failed_connections),
            ),
        ];
        for (symptom, count) in own {
            self.fail(Status::ServerError, symptom, take(count));
        }
        let resets = take(counters.resets);
        // A connection between proxies carries many requests, and its loss is counted once.
        let is_lost = matches!(upstream, Upstream::Instances(_))
            && counters.timeouts == 0
            && (counters.resets > 0 || counters.abandoned_connections > 0);
        let rest = match () {
            () if is_blocked => Symptom::ConnectionFailed,
            () if is_lost => Symptom::Closed,
            () => Symptom::Application,
        };
        let forbidden = counters.forbidden.saturating_add(counters.grpc_denials);
        let too_many = counters.too_many_requests;
        let answers = [
            (Status::Closed, Symptom::Closed, resets),
            (Status::ServerError, rest, left as f64),
            (Status::Forbidden, Symptom::Denied, forbidden as f64),
            (Status::TooManyRequests, Symptom::RateLimit, too_many as f64),
        ];
        for (status, usual, count) in answers {
            // A sidecar answers for the application that has closed its connection.
            let is_answered = matches!(upstream, Upstream::Application) && status == Status::Closed;
            self.add_answers(
                if is_answered {
                    Status::ServerError
                } else {
                    status
                },
                usual,
                count,
                upstream,
            );
        }
        if is_lost {
            self.fail(Status::Closed, Symptom::Closed, counters.cut_answers as f64);
        }
    }

    fn add_answers(&mut self, status: Status, usual: Symptom, count: f64, upstream: Upstream<'_>) {
        match (upstream, status) {
            (Upstream::Instances(instances), _) if instances.is_read => {
                self.split(status, usual, count, instances)
            }
            _ if matches!(
                usual,
                Symptom::Closed | Symptom::ConnectionFailed | Symptom::Unknown
            ) =>
            {
                self.fail(status, usual, count)
            }
            (Upstream::Instances(_), _) => self.fail(status, Symptom::Unknown, count),
            _ => self.fail(status, Symptom::Application, count),
        }
    }

    /// Splits answers in the proportions that the instances have seen for their status.
    fn split(&mut self, status: Status, usual: Symptom, count: f64, instances: &Tally) {
        let seen = || instances.failures.iter().filter(|it| it.0.status == status);
        let total: f64 = seen().map(|(_, rate)| rate).sum();
        if total == 0.0 || usual == Symptom::Unknown {
            return self.fail(status, usual, count);
        }
        for (kind, rate) in seen() {
            self.add_failures(*kind, count * rate / total);
        }
    }

    fn fail(&mut self, status: Status, symptom: Symptom, count: f64) {
        self.add_failures(FailureKind::new(status, symptom), count);
    }

    fn add_failures(&mut self, kind: FailureKind, count: f64) {
        if count > 0.0 {
            *self.failures.entry(kind).or_default() += count;
        }
    }

    /// Adds calls that the proxy has rejected before it chose a cluster.
    pub(crate) fn reject(&mut self, status: Status, symptom: Symptom, rate: f64) {
        self.calls += rate;
        self.fail(status, symptom, rate);
    }

    /// The same for a reason other than a permission or a rate limit.
    pub(crate) fn reject_for(&mut self, reason: RejectionReason, rate: f64) {
        let status = match reason {
            RejectionReason::Upgrade | RejectionReason::NoAuthorization => Status::Forbidden,
            RejectionReason::Overload | RejectionReason::NoRateLimitService => Status::ServerError,
            RejectionReason::ConnectionLimit => Status::Closed,
            _ => Status::Other,
        };

        self.calls += rate;
        self.add_failures(FailureKind::rejected(status, reason), rate);
    }

    /// Adds what stands for `scale` times as much.
    pub(crate) fn add(&mut self, other: &Tally, scale: f64) {
        self.calls += other.calls * scale;
        self.retries += other.retries * scale;
        self.waiting += other.waiting * scale;
        self.delayed += other.delayed * scale;
        self.is_read |= other.is_read;
        for (status, rate) in &other.statuses {
            *self.statuses.entry(*status).or_default() += rate * scale;
        }
        for (key, rate) in &other.failures {
            *self.failures.entry(*key).or_default() += rate * scale;
        }
        let latencies = other.latencies.iter();
        self.latencies
            .extend(latencies.map(|(weight, all)| (weight * scale, *all)));
    }

    pub(crate) fn failed(&self) -> f64 {
        self.failures.values().fold(0.0, |sum, rate| sum + rate)
    }

    /// The rate of each symptom, the highest first. An application's own 403 or 429 is no fault,
    /// and [`Tally::rejections`] has the symptoms that are their own cause.
    pub(crate) fn symptoms(&self) -> Vec<(Symptom, f64)> {
        let mut sums = BTreeMap::<Symptom, f64>::new();
        for (kind, rate) in &self.failures {
            let needs_cause = match kind.symptom {
                Symptom::Application => kind.status == Status::ServerError,
                Symptom::Rejected => false,
                _ => true,
            };
            if needs_cause {
                *sums.entry(kind.symptom).or_default() += rate;
            }
        }

        let mut all = Vec::from_iter(sums);
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        all
    }

    /// The rates of the calls that proxies have rejected by themselves.
    pub(crate) fn rejections(&self) -> BTreeMap<RejectionReason, f64> {
        let mut sums = BTreeMap::new();
        for (kind, rate) in &self.failures {
            if let Some(reason) = kind.rejection {
                *sums.entry(reason).or_default() += rate;
            }
        }
        sums
    }

    pub(crate) fn keep_symptoms_of(&mut self, other: &Tally) {
        self.failures
            .retain(|key, _| other.failures.contains_key(key));
    }

    /// Whether most failures are a 403 or a 429.
    pub(crate) fn is_mostly_rejected(&self) -> bool {
        let rejected = self
            .failures
            .iter()
            .filter(|(kind, _)| matches!(kind.status, Status::Forbidden | Status::TooManyRequests));
        rejected.map(|(_, rate)| rate).sum::<f64>() > self.failed() / 2.0
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(crate) fn has(&self, status: Status, symptom: Symptom) -> bool {
        self.failures
            .contains_key(&FailureKind::new(status, symptom))
    }

    pub(crate) fn is_active(&self) -> bool {
        self.calls > 0.0 || self.has_failures()
    }

    /// Sorts those with the most failures first, and then the busiest.
    pub(crate) fn worst_first(&self, other: &Tally) -> std::cmp::Ordering {
        let by_failures = other.has_failures().cmp(&self.has_failures());
        by_failures
            .then(other.failed().total_cmp(&self.failed()))
            .then(other.calls.total_cmp(&self.calls))
    }

    pub(crate) fn rates(&self) -> Rates {
        let mut by_symptom: BTreeMap<Symptom, f64> = BTreeMap::new();
        // A row has one entry for all reasons of rejections, which the incidents tell apart.
        for (kind, rate) in &self.failures {
            *by_symptom.entry(kind.symptom).or_default() += rate;
        }

        let failure = |(symptom, rate)| Failure::new(symptom, rounded(rate));
        let mut failures: Vec<Failure> = by_symptom.into_iter().map(failure).collect();
        failures.sort_by(|a, b| b.rate.total_cmp(&a.rate));
        Rates {
            calls: rounded(self.calls),
            failed: rounded(self.failed().min(self.calls)),
            retries: rounded(self.retries),
            waiting: self.waiting.round(),
            statuses: self
                .statuses
                .iter()
                .map(|(status, rate)| (status.to_string(), rounded(*rate)))
                .collect(),
            latency: latency_of(&self.latencies),
            failures,
        }
    }
}
