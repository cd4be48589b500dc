//! The counters of one Envoy that say what became of a call.

use crate::{endpoints::split_cluster, stat_name};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::SocketAddr};

/// Further endpoints of one proxy are ignored.
const MAX_ENDPOINTS: usize = 10_000;

/// What an Envoy has counted for one endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EndpointCounts {
    /// Connection attempts.
    pub connections: u64,
    /// Attempts that failed, including their TLS handshake.
    pub failed_connections: u64,
    /// Requests, or TCP streams, that got a connection.
    pub requests: u64,
    /// Requests that got a 5xx status or no answer.
    pub errors: u64,
}

/// What an Envoy has counted for some clusters, and on its inbound listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Counts {
    /// Connection attempts to the clusters.
    pub connections: u64,
    /// Attempts that failed.
    pub failed_connections: u64,
    /// Attempts that failed because nothing answered.
    pub connect_timeouts: u64,
    /// Calls for which a cluster had no healthy endpoint.
    pub no_endpoint: u64,
    /// Calls that a circuit breaker rejected.
    pub overflows: u64,
    /// Requests, or TCP streams, that got a connection.
    pub requests: u64,
    /// Requests that were repeated.
    pub retries: u64,
    /// Responses with a 5xx status.
    pub server_errors: u64,
    /// Requests and connections that the other side has ended during a call.
    pub resets: u64,
    /// Bytes sent to the clusters.
    pub sent_bytes: u64,
    /// Handshakes in which a certificate was missing or rejected.
    pub rejected_certificates: u64,
    /// Connections or requests that a permission allowed.
    pub allowed: u64,
    /// Connections or requests that a permission or an OPA policy denied.
    pub denied: u64,
    /// Connections or requests that a rate limit rejected.
    pub rate_limited: u64,
    /// Connections that matched no filter chain.
    pub unmatched: u64,
    /// The calls that wait for a connection now.
    pub pending: u64,
    /// The number of the clusters' endpoints now, healthy or not.
    pub members: u64,
    /// The endpoints.
    pub endpoints: BTreeMap<SocketAddr, EndpointCounts>,
}

impl Counts {
    /// The value of Envoy's `filter` parameter that leaves the statistics of a client's side.
    pub const CLIENT_FILTER: &str =
        r"^cluster\..*\.(upstream_(cx|rq)_[a-z_]+|membership_total|ssl\.fail_verify_[a-z_]+)$";

    /// Reads the text form of `/stats` and `/clusters`. `is_wanted` gets the name of a cluster as
    /// [`stat_name`] writes it.
    pub fn parse(stats: &str, clusters: &str, is_wanted: impl Fn(&str) -> bool) -> Counts {
        let mut counts = Counts::default();
        for (name, value) in stats.lines().filter_map(|line| line.split_once(": ")) {
            let counter = match name.strip_prefix("cluster.") {
                Some(name) => counts.of_cluster(name, &is_wanted),
                None => counts.of_listener(name),
            };
            if let (Some(counter), Ok(value)) = (counter, value.parse()) {
                *counter = counter.saturating_add(value);
            }
        }
        for line in clusters.lines() {
            counts.read_endpoint(line, &is_wanted);
        }
        counts
    }

    fn of_cluster(&mut self, name: &str, is_wanted: impl Fn(&str) -> bool) -> Option<&mut u64> {
        let (scope, stat) = name.rsplit_once('.')?;
        let counter = match stat {
            "upstream_cx_total" => &mut self.connections,
            "upstream_cx_connect_fail" => &mut self.failed_connections,
            "upstream_cx_connect_timeout" => &mut self.connect_timeouts,
            "upstream_cx_none_healthy" => &mut self.no_endpoint,
            "upstream_cx_overflow" | "upstream_rq_pending_overflow" => &mut self.overflows,
            "upstream_rq_total" => &mut self.requests,
            "upstream_rq_retry" => &mut self.retries,
            "upstream_rq_5xx" => &mut self.server_errors,
            "upstream_rq_rx_reset" | "upstream_cx_destroy_remote_with_active_rq" => {
                &mut self.resets
            }
            "upstream_cx_tx_bytes_total" => &mut self.sent_bytes,
            "upstream_rq_pending_active" => &mut self.pending,
            "membership_total" => &mut self.members,
            "over_limit" => &mut self.rate_limited,
            _ if stat.starts_with("fail_verify_") => &mut self.rejected_certificates,
            _ => return None,
        };
        // These scopes repeat the statuses of their cluster.
        if scope.ends_with(".internal") || scope.ends_with(".external") || scope.ends_with(".retry")
        {
            return None;
        }
        let cluster = scope
            .strip_suffix(".ssl")
            .or(scope.strip_suffix(".ratelimit"))
            .unwrap_or(scope);
        is_wanted(&stat_name(cluster)).then_some(counter)
    }

    fn of_listener(&mut self, name: &str) -> Option<&mut u64> {
        let (scope, stat) = name.rsplit_once('.')?;
        let decides = scope.ends_with(".rbac") || scope.ends_with(".ext_authz");
        match stat {
            "allowed" if decides => Some(&mut self.allowed),
            "denied" if decides => Some(&mut self.denied),
            "rate_limited" => Some(&mut self.rate_limited),
            "no_filter_chain_match" => Some(&mut self.unmatched),
            _ if stat.starts_with("fail_verify_") => Some(&mut self.rejected_certificates),
            _ => None,
        }
    }

    /// Reads a line such as `web::10.0.0.1:80::cx_total::3`.
    fn read_endpoint(&mut self, line: &str, is_wanted: impl Fn(&str) -> bool) -> Option<()> {
        let (rest, value) = line.rsplit_once("::")?;
        let (rest, stat) = rest.rsplit_once("::")?;
        let counter: fn(&mut EndpointCounts) -> &mut u64 = match stat {
            "cx_total" => |counts| &mut counts.connections,
            "cx_connect_fail" => |counts| &mut counts.failed_connections,
            "rq_total" => |counts| &mut counts.requests,
            "rq_error" => |counts| &mut counts.errors,
            _ => return None,
        };
        let value: u64 = value.parse().ok().filter(|value| *value > 0)?;
        let (cluster, address) = split_cluster(rest)?;
        if self.endpoints.len() < MAX_ENDPOINTS && is_wanted(&stat_name(cluster)) {
            let counter = counter(self.endpoints.entry(address.parse().ok()?).or_default());
            *counter = counter.saturating_add(value);
        }
        Some(())
    }

    /// What was counted after an earlier reading. Endpoints without a change are left out.
    #[must_use]
    pub fn since(&self, before: &Counts) -> Counts {
        let rise = |of: fn(&Counts) -> u64| of(self).saturating_sub(of(before));
        let endpoints = self.endpoints.iter().filter_map(|(address, now)| {
            let then = before.endpoints.get(address).copied().unwrap_or_default();
            let rise = |of: fn(&EndpointCounts) -> u64| of(now).saturating_sub(of(&then));
            let counts = EndpointCounts {
                connections: rise(|counts| counts.connections),
                failed_connections: rise(|counts| counts.failed_connections),
                requests: rise(|counts| counts.requests),
                errors: rise(|counts| counts.errors),
            };
            (counts != EndpointCounts::default()).then_some((*address, counts))
        });
        Counts {
            connections: rise(|counts| counts.connections),
            failed_connections: rise(|counts| counts.failed_connections),
            connect_timeouts: rise(|counts| counts.connect_timeouts),
            no_endpoint: rise(|counts| counts.no_endpoint),
            overflows: rise(|counts| counts.overflows),
            requests: rise(|counts| counts.requests),
            retries: rise(|counts| counts.retries),
            server_errors: rise(|counts| counts.server_errors),
            resets: rise(|counts| counts.resets),
            sent_bytes: rise(|counts| counts.sent_bytes),
            rejected_certificates: rise(|counts| counts.rejected_certificates),
            allowed: rise(|counts| counts.allowed),
            denied: rise(|counts| counts.denied),
            rate_limited: rise(|counts| counts.rate_limited),
            unmatched: rise(|counts| counts.unmatched),
            pending: self.pending,
            members: self.members,
            endpoints: endpoints.collect(),
        }
    }

    /// Whether no call was passed on or rejected.
    pub(super) fn is_idle(&self) -> bool {
        let all = [
            self.connections,
            self.requests,
            self.sent_bytes,
            self.no_endpoint,
            self.overflows,
            self.denied,
            self.rate_limited,
            self.rejected_certificates,
        ];
        all.iter().all(|count| *count == 0)
    }
}
