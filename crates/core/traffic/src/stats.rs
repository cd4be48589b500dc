//! Reads the text form of Envoy's `/stats` page.

use crate::{
    destinations::stat_name,
    latency::Quantiles,
    rejection::RejectionReason,
    report::{self, ProxyReport},
};
use std::collections::BTreeMap;

/// The value of Envoy's `filter` parameter that leaves what [`ProxyStats::parse`] reads, and what
/// `ikadactl check` reads about rate limit services.
pub const FILTER: &str = concat!(
    r"^cluster_manager\.(cluster_removed|cds\.update_time)$|",
    // Without `server.live`, a global of 0.6.0 names no cause for the failures of a zone.
    r"^server\.(uptime|hot_restart_epoch|concurrency|live)$|^cluster\..*\.(grpc\.[0-9]+|",
    r"ssl\.fail_verify_[a-z_]+|upstream_rq_(total|active|cancelled|tx_reset|pending_total|",
    r"completed|4xx|5xx|[1-5][0-9][0-9]|time|(per_try_(idle_)?)?timeout|retry|rx_reset|",
    r"(pending|active)_overflow|pending_(active|failure_eject))|health_check\.network_failure|",
    r"upstream_cx_(total|active|connect_(fail|timeout|attempts_exceeded)|none_healthy|",
    r"http[123]_total|overflow|destroy_(local|remote)_with_active_rq|[rt]x_bytes_total))$|",
    r"^http\.[^.]*\.(downstream_rq_(total|completed|active|[145]xx|[rt]x_reset|header_timeout|",
    r"ws_on_non_ws_route|failed_path_normalization|overload_close)|no_(route|cluster)|",
    r"downstream_cx_(protocol_error|upgrades_total)|ext_authz\.error|",
    r"rq_(total|direct_response|redirect)|fault\.(aborts|delays)_injected)$|",
    r"^listener\..*\.(no_filter_chain_match|downstream_(global_)?cx_over(flow|load_reject))$|",
    r"^tcp\.[^.]*\.downstream_cx_(total|no_route)$|^listener\..*\.ssl\.fail_verify_(error|san)$|",
    r"\.(rbac|ext_authz)\.denied$|local_rate_limit\.(enforced|tcp_rate_limit\.rate_limited)$|",
    r"^cluster\.meshglobalratelimit_.*\.membership_(healthy|total)$|^cluster\..*\.ratelimit\.(ok|over_limit|error)$"
);

/// Longer names of clusters are ignored. Kuma's names have at most 253 bytes in each part.
const MAX_NAME_BYTES: usize = 1024;
/// Further clusters of one proxy are ignored.
const MAX_CLUSTERS: usize = 50_000;
/// So are further counters of rejections.
const MAX_REJECTIONS: usize = 500;
/// So are further statuses of one cluster.
const MAX_STATUSES: usize = 32;
/// The connections that match no chain of outbound passthrough count as a listener of this name.
const UNMATCHED_PASSTHROUGH: &str = "outbound_passthrough_unmatched";

/// What Envoy has counted for one cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// HTTP requests that have their final answer. A retried request counts once.
    pub requests: u64,
    /// Responses such as `100 Continue`, which Envoy counts as completed requests too.
    pub interim_responses: u64,
    /// Answers with a 5xx status, including Envoy's own for a timeout or a failed connection.
    pub server_errors: u64,
    /// gRPC answers whose status is a fault of the server.
    pub grpc_errors: u64,
    /// Answers with a 4xx status.
    pub client_errors: u64,
    /// Answers with the status 403.
    pub forbidden: u64,
    /// gRPC answers with the status PERMISSION_DENIED.
    pub grpc_denials: u64,
    /// Connection attempts.
    pub connections: u64,
    /// Connection attempts that failed.
    pub failed_connections: u64,
    /// TCP connections of the application for which every attempt has failed.
    pub unconnected_streams: u64,
    /// Calls for which the cluster had no healthy endpoint.
    pub no_endpoint: u64,
    /// Bytes sent to the cluster.
    pub sent_bytes: u64,
    /// Bytes received from it.
    pub received_bytes: u64,
    /// Answers with the status 429.
    pub too_many_requests: u64,
    /// Requests that a rate limit service has rejected.
    pub over_limit: u64,
    /// Requests that OPA has denied. Envoy counts both kinds as answers of the cluster.
    pub authz_denials: u64,
    /// Requests and single attempts that were not answered in time.
    pub timeouts: u64,
    /// Connection attempts that got no answer in time. They also count as failed.
    pub connect_timeouts: u64,
    /// Attempts that the other side has ended without an answer.
    pub resets: u64,
    /// Attempts whose connection could not be opened. Many can wait for one connection.
    pub unconnected_requests: u64,
    /// Connections that the proxy has closed during a request, as after an unanswered probe.
    pub abandoned_connections: u64,
    /// Requests beyond a limit of the circuit breaker.
    pub request_overflows: u64,
    /// Connections beyond its limit. An HTTP request then waits for another connection.
    pub connection_overflows: u64,
    /// Retries of requests.
    pub retries: u64,
    /// Active health checks that got no answer.
    pub unanswered_health_checks: u64,
    /// Requests and TCP streams that got a connection, including retries.
    pub attempts: u64,
    /// Requests and TCP streams that had to wait for a connection.
    pub queued: u64,
    /// Those that ended while they waited.
    pub cancelled: u64,
    /// HTTP/2 requests that the proxy has ended.
    pub sent_resets: u64,
    /// Handshakes in which the proxy has rejected the server's certificate.
    pub rejected_certificates: u64,
    /// Connections that have entered a TCP listener of the same name.
    pub entered_streams: u64,
    /// Requests that have entered an HTTP listener of that name. The rest are of that listener.
    pub entered: u64,
    /// Those that have passed its filters, and reached the router.
    pub routed: u64,
    /// Requests for which the listener has begun a final answer.
    pub answered: u64,
    /// Those with a 5xx status.
    pub answered_errors: u64,
    /// Those with a 4xx status.
    pub answered_client_errors: u64,
    /// The interim responses that it has sent.
    pub interim_answers: u64,
    /// The upgrades that it has accepted. Their status 101 is a final answer.
    pub upgrades: u64,
    /// Requests whose client has left before their end.
    pub client_resets: u64,
    /// Answers that the proxy could not complete.
    pub cut_answers: u64,
    /// Calls that found no route or no cluster.
    pub no_route: u64,
    /// The fixed answers of routes.
    pub direct_answers: u64,
    pub redirects: u64,
    /// Requests that a fault injection has aborted.
    pub injected_aborts: u64,
    /// Requests that it has delayed.
    pub injected_delays: u64,
}

/// Interim and final responses together, as Envoy counts them.
struct CompletedResponses {
    in_cluster: u64,
    at_listener: u64,
}

/// What a proxy has rejected before it chose a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rejection {
    /// The permissions have denied a request. The name is that of the inbound's cluster.
    DeniedRequest(String),
    /// They have denied a connection. The name is that of the listener.
    DeniedConnection(String),
    /// A local rate limit was exceeded. All inbounds share this counter.
    LimitedRequest,
    /// The same for connections.
    LimitedConnection,
    /// A listener has rejected a client's certificate.
    Certificate,
    /// This name has not resolved.
    Lookup(String),
    /// The HTTP listener of this name has rejected a request for another reason.
    Request(String, RejectionReason),
    /// A listener has closed a connection before its filters.
    Connection(RejectionReason),
}

/// The name of a listener, which can be its address, and that of its counter.
fn split_listener_stat(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("listener.")?.rsplit_once('.')
}

/// With legacy names, only its default port tells the listener of outbound passthrough.
fn is_unmatched_passthrough(name: &str) -> bool {
    split_listener_stat(name).is_some_and(|(listener, stat)| {
        stat == "no_filter_chain_match"
            && (matches!(listener, "0.0.0.0_15001" | "[__]_15001")
                || listener.starts_with("self_transparentproxy_passthrough_outbound_"))
    })
}

impl Rejection {
    fn parse(name: &str) -> Option<Rejection> {
        match name {
            "rate_limit.http_local_rate_limit.enforced" => return Some(Self::LimitedRequest),
            "local_rate_limit.tcp_rate_limit.rate_limited" => return Some(Self::LimitedConnection),
            _ if name.contains(".ssl.fail_verify_") => return Some(Self::Certificate),
            _ => {}
        }

        if let Some((listener, stat)) = split_listener_stat(name) {
            return RejectionReason::of_connection(stat)
                .filter(|_| listener != "admin")
                .map(Self::Connection);
        }
        if let Some((scope, stat)) = name.strip_prefix("http.").and_then(|it| it.split_once('.'))
            && let Some(reason) = RejectionReason::of_request(stat)
        {
            return (scope.len() <= MAX_NAME_BYTES)
                .then(|| Self::Request(stat_name(scope), reason));
        }

        let scope = name
            .strip_suffix(".rbac.denied")
            .filter(|scope| scope.len() <= MAX_NAME_BYTES)?;
        Some(match scope.strip_prefix("http.") {
            Some(cluster) => Self::DeniedRequest(stat_name(cluster)),
            None => Self::DeniedConnection(stat_name(scope.trim_end_matches('.'))),
        })
    }
}

impl Counters {
    /// Combines each counter with the same one of `other`. The result is `None` if any combination
    /// is.
    pub(crate) fn combine(
        &self,
        other: &Counters,
        with: impl Fn(u64, u64) -> Option<u64>,
    ) -> Option<Counters> {
        Some(Counters {
            requests: with(self.requests, other.requests)?,
            interim_responses: with(self.interim_responses, other.interim_responses)?,
            server_errors: with(self.server_errors, other.server_errors)?,
            grpc_errors: with(self.grpc_errors, other.grpc_errors)?,
            client_errors: with(self.client_errors, other.client_errors)?,
            forbidden: with(self.forbidden, other.forbidden)?,
            grpc_denials: with(self.grpc_denials, other.grpc_denials)?,
            connections: with(self.connections, other.connections)?,
            failed_connections: with(self.failed_connections, other.failed_connections)?,
            unconnected_streams: with(self.unconnected_streams, other.unconnected_streams)?,
            no_endpoint: with(self.no_endpoint, other.no_endpoint)?,
            sent_bytes: with(self.sent_bytes, other.sent_bytes)?,
            received_bytes: with(self.received_bytes, other.received_bytes)?,
            too_many_requests: with(self.too_many_requests, other.too_many_requests)?,
            over_limit: with(self.over_limit, other.over_limit)?,
            authz_denials: with(self.authz_denials, other.authz_denials)?,
            timeouts: with(self.timeouts, other.timeouts)?,
            connect_timeouts: with(self.connect_timeouts, other.connect_timeouts)?,
            resets: with(self.resets, other.resets)?,
            unconnected_requests: with(self.unconnected_requests, other.unconnected_requests)?,
            abandoned_connections: with(self.abandoned_connections, other.abandoned_connections)?,
            request_overflows: with(self.request_overflows, other.request_overflows)?,
            connection_overflows: with(self.connection_overflows, other.connection_overflows)?,
            attempts: with(self.attempts, other.attempts)?,
            queued: with(self.queued, other.queued)?,
            cancelled: with(self.cancelled, other.cancelled)?,
            sent_resets: with(self.sent_resets, other.sent_resets)?,
            rejected_certificates: with(self.rejected_certificates, other.rejected_certificates)?,
            entered_streams: with(self.entered_streams, other.entered_streams)?,
            entered: with(self.entered, other.entered)?,
            answered: with(self.answered, other.answered)?,
            answered_errors: with(self.answered_errors, other.answered_errors)?,
            answered_client_errors: with(
                self.answered_client_errors,
                other.answered_client_errors,
            )?,
            interim_answers: with(self.interim_answers, other.interim_answers)?,
            upgrades: with(self.upgrades, other.upgrades)?,
            routed: with(self.routed, other.routed)?,
            client_resets: with(self.client_resets, other.client_resets)?,
            cut_answers: with(self.cut_answers, other.cut_answers)?,
            no_route: with(self.no_route, other.no_route)?,
            direct_answers: with(self.direct_answers, other.direct_answers)?,
            redirects: with(self.redirects, other.redirects)?,
            injected_aborts: with(self.injected_aborts, other.injected_aborts)?,
            injected_delays: with(self.injected_delays, other.injected_delays)?,
            retries: with(self.retries, other.retries)?,
            unanswered_health_checks: with(
                self.unanswered_health_checks,
                other.unanswered_health_checks,
            )?,
        })
    }

    /// What was counted since an earlier reading. Counters that have fallen were reset, and have
    /// counted from zero since. Envoy drops those of a cluster, of its TLS and of its listener at
    /// different times, so one that falls says nothing about the others.
    pub fn since(&self, earlier: &Counters) -> Counters {
        let rise = |now: u64, before| now.checked_sub(before).or(Some(now));
        let mut change = self.combine(earlier, rise).unwrap_or(*self);

        // A page is no snapshot, so the difference of two counters can fall without a reset.
        let [now, before] = [self, earlier].map(Counters::completed);
        if now.in_cluster >= before.in_cluster {
            change.requests = self.requests.saturating_sub(earlier.requests);
        }
        if now.at_listener >= before.at_listener {
            change.answered = self.answered.saturating_sub(earlier.answered);
        }
        change
    }

    /// Counts the failed attempts of a TCP connection as retries, except for its last one.
    pub(crate) fn separate_retried_connections(&mut self) {
        let retried = self
            .failed_connections
            .saturating_sub(self.unconnected_streams);
        self.failed_connections -= retried;
        self.connections = self.connections.saturating_sub(retried);
        self.retries = retried;
    }

    fn completed(&self) -> CompletedResponses {
        CompletedResponses {
            in_cluster: self.requests.saturating_add(self.interim_responses),
            at_listener: self.answered.saturating_add(self.interim_answers),
        }
    }

    /// The requests that OPA or a rate limit service has kept from the cluster.
    pub(crate) fn rejected_by_filters(&self) -> u64 {
        self.authz_denials.saturating_add(self.over_limit)
    }

    /// The completed requests that were passed on to the cluster.
    pub(crate) fn forwarded(&self) -> u64 {
        self.requests.saturating_sub(self.rejected_by_filters())
    }

    /// Whether the listener has ever ended a call without its cluster.
    pub(crate) fn may_have_rejected(&self) -> bool {
        self.entered > self.routed || self.unrouted() > 0
    }

    /// The requests that the proxy has ended for their client. It resets an HTTP/2 request, and
    /// closes the connection of an HTTP/1 request.
    pub(crate) fn given_up(&self) -> u64 {
        let ended = self.sent_resets.max(self.abandoned_connections);
        ended
            .saturating_add(self.cancelled)
            .saturating_sub(self.timeouts)
    }

    pub(crate) fn entered_calls(&self) -> u64 {
        self.entered.saturating_add(self.entered_streams)
    }

    /// The calls that the listener has ended with an error, without choosing a cluster.
    pub(crate) fn unrouted(&self) -> u64 {
        let own_errors = self.answered_errors.saturating_sub(self.server_errors);
        self.no_route
            .saturating_add(self.direct_answers.min(own_errors))
    }

    /// The requests of an HTTP cluster, or else the connections, whether or not they succeeded.
    pub fn calls(&self) -> u64 {
        self.requests
            .max(self.connections.saturating_add(self.no_endpoint))
    }
}

/// The statistics of one cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterStats {
    /// The counters since Envoy got the cluster.
    pub counters: Counters,
    /// The connections that are open now.
    pub open_connections: u64,
    /// The calls that wait for a connection now.
    pub waiting: u64,
    /// The requests that have a connection now.
    pub open_requests: u64,
    /// The requests that are open in its listener now.
    pub open_at_listener: u64,
    /// The answers by their HTTP status.
    pub statuses: Vec<(u16, u64)>,
    /// Three quarters of all its requests have ended within this time.
    pub usual_millis: f32,
    /// Whether it has carried HTTP.
    pub is_http: bool,
    /// The durations of the requests in Envoy's last flush interval, which is 5 seconds by default.
    pub latency: Option<Quantiles>,
}

impl ClusterStats {
    pub(crate) fn is_called(&self) -> bool {
        self.counters.calls() > 0 || self.open_connections > 0
    }

    /// Takes the interim responses out of the counters that Envoy has added them to.
    fn separate_interim_responses(&mut self) {
        let counters = &mut self.counters;

        counters.interim_responses = counters.interim_responses.min(counters.requests);
        counters.requests -= counters.interim_responses;

        counters.interim_answers = counters
            .interim_answers
            .saturating_sub(counters.upgrades)
            .min(counters.answered);
        counters.answered -= counters.interim_answers;
    }
}

/// One reading of one proxy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProxyStats {
    /// For how long Envoy has counted. A hot restart keeps this, but of the counters only what
    /// the old Envoy adds after its last flush.
    pub uptime_seconds: u64,
    /// The number of hot restarts.
    pub epoch: u64,
    /// The number of worker threads.
    pub concurrency: u64,
    /// The number of clusters that Envoy has removed, and their counters with them.
    pub removed_clusters: u64,
    /// When Envoy last got an update of its clusters, in milliseconds since 1970 by its clock.
    pub clusters_updated_at: Option<u64>,
    /// The clusters that were called, by their name in the statistics.
    pub clusters: BTreeMap<String, ClusterStats>,
    /// The listeners that were called, while the cluster of their name was not.
    pub listeners: BTreeMap<String, ClusterStats>,
    /// What the node and `ikada-dp` have added to the page.
    pub report: ProxyReport,
    /// How often the proxy has rejected a call.
    pub rejections: BTreeMap<Rejection, u64>,
}

fn add(counter: &mut u64, count: u64) {
    *counter = counter.saturating_add(count);
}

/// The counter for a statistic in a scope below a cluster, such as `cluster.web.grpc`.
fn counter_of_part(part: &str, stat: &str) -> Option<fn(&mut Counters) -> &mut u64> {
    Some(match (part, stat) {
        // These are UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS.
        ("grpc", "2" | "4" | "12" | "13" | "14" | "15") => |c| &mut c.grpc_errors,
        // This is PERMISSION_DENIED, which a denied gRPC call gets in place of a 403.
        ("grpc", "7") => |c| &mut c.grpc_denials,
        ("ratelimit", "over_limit") => |c| &mut c.over_limit,
        ("ext_authz", "denied") => |c| &mut c.authz_denials,
        ("health_check", "network_failure") => |c| &mut c.unanswered_health_checks,
        ("ssl", _) if stat.starts_with("fail_verify_") => |c| &mut c.rejected_certificates,
        _ => return None,
    })
}

impl ProxyStats {
    /// Reads a page, whether or not it is filtered. Lines that it does not know are skipped.
    pub fn parse(page: &str) -> ProxyStats {
        let mut stats = ProxyStats::default();
        for (name, value) in page.lines().filter_map(|line| line.split_once(": ")) {
            match name {
                "server.uptime" => stats.uptime_seconds = value.parse().unwrap_or_default(),
                "server.concurrency" => stats.concurrency = value.parse().unwrap_or_default(),
                "server.hot_restart_epoch" => stats.epoch = value.parse().unwrap_or_default(),
                "cluster_manager.cluster_removed" => {
                    stats.removed_clusters = value.parse().unwrap_or_default()
                }
                "cluster_manager.cds.update_time" => stats.clusters_updated_at = value.parse().ok(),
                report::LINE_NAME => stats.report = ProxyReport::parse(value),
                _ if is_unmatched_passthrough(name) => {
                    stats.read_unmatched_passthrough(value).unwrap_or_default()
                }
                _ if name.starts_with("cluster.") => {
                    stats.read_cluster(name, value).unwrap_or_default()
                }
                _ => stats
                    .read_rejection(name, value)
                    .or_else(|| stats.read_listener(name, value))
                    .unwrap_or_default(),
            }
        }

        for cluster in stats.clusters.values_mut() {
            cluster.separate_interim_responses();
        }
        (stats.clusters, stats.listeners) = std::mem::take(&mut stats.clusters)
            .into_iter()
            .partition(|(_, cluster)| cluster.is_called());
        stats
            .listeners
            .retain(|_, listener| listener.counters.entered_calls() > 0);

        if let Some(sidecar) = &mut stats.report.sidecar {
            let lookups = std::mem::take(&mut sidecar.failed_lookups)
                .into_iter()
                .take(report::MAX_ENTRIES);
            stats
                .rejections
                .extend(lookups.map(|(name, count)| (Rejection::Lookup(name), count)));
        }
        stats
    }

    /// The filter of a listener counts under the name of its destination's cluster.
    fn read_listener(&mut self, name: &str, value: &str) -> Option<()> {
        let (filter, name) = name.split_once('.')?;
        let (scope, stat) = name.split_once('.')?;
        let value = value.parse::<u64>().ok().filter(|value| *value > 0)?;

        let counter: fn(&mut ClusterStats) -> &mut u64 = match (filter, stat) {
            ("tcp", "downstream_cx_total") => |c| &mut c.counters.entered_streams,
            ("http", "downstream_rq_total") => |c| &mut c.counters.entered,
            ("http", "no_route" | "no_cluster") | ("tcp", "downstream_cx_no_route") => {
                |c| &mut c.counters.no_route
            }
            ("http", "downstream_rq_completed") => |c| &mut c.counters.answered,
            ("http", "rq_total") => |c| &mut c.counters.routed,
            ("http", "downstream_rq_1xx") => |c| &mut c.counters.interim_answers,
            ("http", "downstream_cx_upgrades_total") => |c| &mut c.counters.upgrades,
            ("http", "downstream_rq_4xx") => |c| &mut c.counters.answered_client_errors,
            ("http", "downstream_rq_5xx") => |c| &mut c.counters.answered_errors,
            ("http", "downstream_rq_rx_reset") => |c| &mut c.counters.client_resets,
            ("http", "downstream_rq_tx_reset") => |c| &mut c.counters.cut_answers,
            ("http", "downstream_rq_active") => |c| &mut c.open_at_listener,
            ("http", "rq_direct_response") => |c| &mut c.counters.direct_answers,
            ("http", "rq_redirect") => |c| &mut c.counters.redirects,
            ("http", "fault.aborts_injected") => |c| &mut c.counters.injected_aborts,
            ("http", "fault.delays_injected") => |c| &mut c.counters.injected_delays,
            _ => return None,
        };

        let cluster = self.cluster(scope)?;
        cluster.is_http |= filter == "http";
        add(counter(cluster), value);
        Some(())
    }

    fn read_rejection(&mut self, name: &str, value: &str) -> Option<()> {
        self.add_rejection(Rejection::parse(name)?, value)
    }

    fn read_unmatched_passthrough(&mut self, value: &str) -> Option<()> {
        let count = value.parse().ok()?;
        let counters = &mut self.cluster(UNMATCHED_PASSTHROUGH)?.counters;

        add(&mut counters.entered_streams, count);
        add(&mut counters.no_route, count);
        Some(())
    }

    fn add_rejection(&mut self, rejection: Rejection, value: &str) -> Option<()> {
        let count = value.parse::<u64>().ok().filter(|count| *count > 0)?;
        if self.rejections.len() < MAX_REJECTIONS {
            add(self.rejections.entry(rejection).or_default(), count);
        }
        Some(())
    }

    fn read_cluster(&mut self, name: &str, value: &str) -> Option<()> {
        let (scope, stat) = name.strip_prefix("cluster.")?.rsplit_once('.')?;
        if stat == "upstream_rq_time" {
            let cluster = self.cluster(scope)?;
            cluster.latency = Quantiles::parse(value);
            cluster.usual_millis = Quantiles::parse_usual(value).unwrap_or_default();
            return Some(());
        }
        if let ("error", Some(cluster)) = (stat, scope.strip_suffix(".ratelimit"))
            && cluster.len() <= MAX_NAME_BYTES
        {
            let reason = RejectionReason::NoRateLimitService;
            return self.add_rejection(Rejection::Request(stat_name(cluster), reason), value);
        }
        let value = value.parse::<u64>().ok().filter(|value| *value > 0)?;
        if let Some((cluster, part)) = scope.rsplit_once('.')
            && let Some(counter) = counter_of_part(part, stat)
        {
            add(counter(&mut self.cluster(cluster)?.counters), value);
            return Some(());
        }
        if let Some(Ok(status @ 100..600)) = stat.strip_prefix("upstream_rq_").map(str::parse) {
            let cluster = self.cluster(scope)?;
            // 101 ends an upgrade's request.
            if status < 200 && status != 101 {
                add(&mut cluster.counters.interim_responses, value);
            } else if cluster.statuses.len() < MAX_STATUSES {
                cluster.statuses.push((status, value));
            }
        }

        let set: fn(&mut ClusterStats, u64) = match stat {
            "upstream_rq_completed" => |c, n| {
                c.counters.requests = n;
                c.is_http = true;
            },
            "upstream_rq_5xx" => |c, n| c.counters.server_errors = n,
            "upstream_rq_4xx" => |c, n| c.counters.client_errors = n,
            "upstream_rq_403" => |c, n| c.counters.forbidden = n,
            "upstream_rq_429" => |c, n| c.counters.too_many_requests = n,
            "upstream_rq_timeout"
            | "upstream_rq_per_try_timeout"
            | "upstream_rq_per_try_idle_timeout" => |c, n| add(&mut c.counters.timeouts, n),
            "upstream_rq_rx_reset" | "upstream_cx_destroy_remote_with_active_rq" => {
                |c, n| add(&mut c.counters.resets, n)
            }
            "upstream_rq_pending_overflow" | "upstream_rq_active_overflow" => {
                |c, n| add(&mut c.counters.request_overflows, n)
            }
            "upstream_rq_pending_failure_eject" => |c, n| c.counters.unconnected_requests = n,
            "upstream_cx_destroy_local_with_active_rq" => {
                |c, n| c.counters.abandoned_connections = n
            }
            "upstream_rq_total" => |c, n| c.counters.attempts = n,
            "upstream_rq_pending_total" => |c, n| c.counters.queued = n,
            "upstream_rq_cancelled" => |c, n| c.counters.cancelled = n,
            "upstream_rq_tx_reset" => |c, n| c.counters.sent_resets = n,
            "upstream_rq_active" => |c, n| c.open_requests = n,
            "upstream_rq_retry" => |c, n| c.counters.retries = n,
            "upstream_rq_pending_active" => |c, n| c.waiting = n,
            "upstream_cx_overflow" => |c, n| c.counters.connection_overflows = n,
            "upstream_cx_connect_timeout" => |c, n| c.counters.connect_timeouts = n,
            "upstream_cx_total" => |c, n| c.counters.connections = n,
            "upstream_cx_connect_fail" => |c, n| c.counters.failed_connections = n,
            "upstream_cx_connect_attempts_exceeded" => |c, n| c.counters.unconnected_streams = n,
            "upstream_cx_none_healthy" => |c, n| c.counters.no_endpoint = n,
            "upstream_cx_tx_bytes_total" => |c, n| c.counters.sent_bytes = n,
            "upstream_cx_rx_bytes_total" => |c, n| c.counters.received_bytes = n,
            "upstream_cx_active" => |c, n| c.open_connections = n,
            "upstream_cx_http1_total" | "upstream_cx_http2_total" | "upstream_cx_http3_total" => {
                |c, _| c.is_http = true
            }
            _ => return None,
        };
        set(self.cluster(scope)?, value);
        Some(())
    }

    /// The cluster of a scope. Envoy repeats a cluster's request counters in scopes below it, which
    /// are skipped.
    fn cluster(&mut self, scope: &str) -> Option<&mut ClusterStats> {
        let is_part = [".external", ".internal", ".retry", ".canary", ".grpc"]
            .iter()
            .any(|part| scope.ends_with(part))
            || [".zone.", ".grpc."].iter().any(|part| scope.contains(part));
        let has_room = self.clusters.len() < MAX_CLUSTERS || self.clusters.contains_key(scope);
        (!is_part && has_room && scope.len() <= MAX_NAME_BYTES)
            .then(|| self.clusters.entry(scope.to_owned()).or_default())
    }
}
