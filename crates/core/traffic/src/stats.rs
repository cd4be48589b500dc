//! Reads the text form of Envoy's `/stats` page.

use crate::latency::Quantiles;
use std::collections::BTreeMap;

/// The value of Envoy's `filter` parameter that leaves what [`ProxyStats::parse`] reads, and what
/// `ikadactl check` reads about rate limit services.
pub const FILTER: &str = concat!(
    r"^server\.(uptime|hot_restart_epoch|concurrency)$|^cluster\..*\.(grpc\.[0-9]+|upstream_rq_(completed|4xx|5xx|403|time)|",
    r"upstream_cx_(total|active|connect_fail|none_healthy|http[123]_total|[rt]x_bytes_total))$|",
    r"^cluster_manager\.(cluster_removed|cds\.update_time)$|",
    r"^cluster\.meshglobalratelimit_.*\.membership_(healthy|total)$|^cluster\..*\.ratelimit\.(ok|over_limit|error)$"
);

/// Longer names of clusters are ignored. Kuma's names have at most 253 bytes in each part.
const MAX_NAME_BYTES: usize = 1024;
/// Further clusters of one proxy are ignored.
const MAX_CLUSTERS: usize = 50_000;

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
        })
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
                _ => stats.read_cluster(name, value).unwrap_or_default(),
            }
        }
        stats
            .clusters
            .retain(|_, cluster| cluster.counters.calls() > 0 || cluster.open_connections > 0);
        stats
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
        let set: fn(&mut ClusterStats, u64) = match stat {
            "upstream_rq_completed" => |c, n| {
                c.counters.requests = n;
                c.is_http = true;
            },
            "upstream_rq_5xx" => |c, n| c.counters.server_errors = n,
            "upstream_rq_4xx" => |c, n| c.counters.client_errors = n,
            "upstream_rq_403" => |c, n| c.counters.forbidden = n,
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
