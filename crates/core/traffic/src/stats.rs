//! Reads the text form of Envoy's `/stats` page.

use crate::{destinations::stat_name, latency::Quantiles};
use std::collections::BTreeMap;

/// The value of Envoy's `filter` parameter that leaves what [`ProxyStats::parse`] reads, and what
/// `ikadactl check` reads about rate limit services.
pub const FILTER: &str = concat!(
    r"^cluster_manager\.(cluster_removed|cds\.update_time)$|",
    r"^server\.(uptime|hot_restart_epoch|concurrency|live)$|^cluster\..*\.(grpc\.[0-9]+|",
    r"upstream_rq_(completed|4xx|5xx|403|429|time|(per_try_(idle_)?)?timeout|retry|rx_reset|",
    r"(pending|active)_overflow|pending_(active|failure_eject))|health_check\.network_failure|",
    r"upstream_cx_(total|active|connect_(fail|timeout)|none_healthy|http[123]_total|overflow|",
    r"destroy_(local|remote)_with_active_rq|[rt]x_bytes_total))$|",
    r"\.rbac\.denied$|local_rate_limit\.(enforced|tcp_rate_limit\.rate_limited)$|",
    r"^cluster\.meshglobalratelimit_.*\.membership_(healthy|total)$|^cluster\..*\.ratelimit\.(ok|over_limit|error)$"
);

/// Longer names of clusters are ignored. Kuma's names have at most 253 bytes in each part.
const MAX_NAME_BYTES: usize = 1024;
/// Further clusters of one proxy are ignored.
const MAX_CLUSTERS: usize = 50_000;
/// So are further counters of rejections.
const MAX_REJECTIONS: usize = 100;

/// What Envoy has counted for one cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// HTTP requests that have their final answer. A retried request counts once.
    pub requests: u64,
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
}

impl Rejection {
    fn parse(name: &str) -> Option<Rejection> {
        match name {
            "rate_limit.http_local_rate_limit.enforced" => return Some(Self::LimitedRequest),
            "local_rate_limit.tcp_rate_limit.rate_limited" => return Some(Self::LimitedConnection),
            _ => {}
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
            server_errors: with(self.server_errors, other.server_errors)?,
            grpc_errors: with(self.grpc_errors, other.grpc_errors)?,
            client_errors: with(self.client_errors, other.client_errors)?,
            forbidden: with(self.forbidden, other.forbidden)?,
            grpc_denials: with(self.grpc_denials, other.grpc_denials)?,
            connections: with(self.connections, other.connections)?,
            failed_connections: with(self.failed_connections, other.failed_connections)?,
            no_endpoint: with(self.no_endpoint, other.no_endpoint)?,
            sent_bytes: with(self.sent_bytes, other.sent_bytes)?,
            received_bytes: with(self.received_bytes, other.received_bytes)?,
            too_many_requests: with(self.too_many_requests, other.too_many_requests)?,
            over_limit: with(self.over_limit, other.over_limit)?,
            timeouts: with(self.timeouts, other.timeouts)?,
            connect_timeouts: with(self.connect_timeouts, other.connect_timeouts)?,
            resets: with(self.resets, other.resets)?,
            unconnected_requests: with(self.unconnected_requests, other.unconnected_requests)?,
            abandoned_connections: with(self.abandoned_connections, other.abandoned_connections)?,
            request_overflows: with(self.request_overflows, other.request_overflows)?,
            connection_overflows: with(self.connection_overflows, other.connection_overflows)?,
            retries: with(self.retries, other.retries)?,
            unanswered_health_checks: with(
                self.unanswered_health_checks,
                other.unanswered_health_checks,
            )?,
        })
    }

    /// What was counted since an earlier reading. Counters that have fallen were reset, and have
    /// counted from zero since.
    pub fn since(&self, earlier: &Counters) -> Counters {
        self.combine(earlier, u64::checked_sub).unwrap_or(*self)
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
    /// Whether it has carried HTTP.
    pub is_http: bool,
    /// The durations of the requests in Envoy's last flush interval, which is 5 seconds by default.
    pub latency: Option<Quantiles>,
}

/// One reading of one proxy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProxyStats {
    /// For how long Envoy has counted. A hot restart keeps this, and the counters of the clusters
    /// that the new Envoy has too.
    pub uptime_seconds: u64,
    /// The number of hot restarts.
    pub epoch: u64,
    /// The number of worker threads.
    pub concurrency: u64,
    /// The number of clusters that Envoy has removed, and their counters with them.
    pub removed_clusters: u64,
    /// When Envoy last got an update of its clusters, in milliseconds since 1970 by its clock. A
    /// zone that runs Ikada 0.3.0 reports neither this nor the removed clusters.
    pub clusters_updated_at: Option<u64>,
    /// The clusters that were called, by their name in the statistics.
    pub clusters: BTreeMap<String, ClusterStats>,
    /// How often the proxy has rejected a call.
    pub rejections: BTreeMap<Rejection, u64>,
    /// Whether the page has the counters that give the cause of a failure. The zones of earlier
    /// releases filter those out, and `server.live` too.
    pub has_causes: bool,
}

fn add(counter: &mut u64, count: u64) {
    *counter = counter.saturating_add(count);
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
                "server.live" => stats.has_causes = true,
                _ if name.starts_with("cluster.") => {
                    stats.read_cluster(name, value).unwrap_or_default()
                }
                _ => stats.read_rejection(name, value).unwrap_or_default(),
            }
        }
        stats
            .clusters
            .retain(|_, cluster| cluster.counters.calls() > 0 || cluster.open_connections > 0);
        stats
    }

    fn read_rejection(&mut self, name: &str, value: &str) -> Option<()> {
        let rejection = Rejection::parse(name)?;
        let count = value.parse::<u64>().ok().filter(|count| *count > 0)?;
        if self.rejections.len() < MAX_REJECTIONS {
            self.rejections.insert(rejection, count);
        }
        Some(())
    }

    fn read_cluster(&mut self, name: &str, value: &str) -> Option<()> {
        let (scope, stat) = name.strip_prefix("cluster.")?.rsplit_once('.')?;
        if stat == "upstream_rq_time" {
            let latency = Quantiles::parse(value)?;
            self.cluster(scope)?.latency = Some(latency);
            return Some(());
        }
        let value = value.parse::<u64>().ok().filter(|value| *value > 0)?;
        // The statuses are UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and
        // DATA_LOSS.
        if let ("2" | "4" | "12" | "13" | "14" | "15", Some(cluster)) =
            (stat, scope.strip_suffix(".grpc"))
        {
            let errors = &mut self.cluster(cluster)?.counters.grpc_errors;
            *errors = errors.saturating_add(value);
            return Some(());
        }
        // This is PERMISSION_DENIED, which a denied gRPC call gets in place of a 403.
        if let ("7", Some(cluster)) = (stat, scope.strip_suffix(".grpc")) {
            self.cluster(cluster)?.counters.grpc_denials = value;
            return Some(());
        }
        if let ("over_limit", Some(cluster)) = (stat, scope.strip_suffix(".ratelimit")) {
            self.cluster(cluster)?.counters.over_limit = value;
            return Some(());
        }
        if let ("network_failure", Some(cluster)) = (stat, scope.strip_suffix(".health_check")) {
            self.cluster(cluster)?.counters.unanswered_health_checks = value;
            return Some(());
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
            "upstream_rq_retry" => |c, n| c.counters.retries = n,
            "upstream_rq_pending_active" => |c, n| c.waiting = n,
            "upstream_cx_overflow" => |c, n| c.counters.connection_overflows = n,
            "upstream_cx_connect_timeout" => |c, n| c.counters.connect_timeouts = n,
            "upstream_cx_total" => |c, n| c.counters.connections = n,
            "upstream_cx_connect_fail" => |c, n| c.counters.failed_connections = n,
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
