//! Reads from Envoy's counters how the application has answered its calls.

use super::port::{ApplicationPort, PortProtocol};
use ikada_dp_common::admin::{self, AdminAddress};
use std::collections::HashMap;

/// The statistics of the inbounds' clusters, under their legacy and their unified names.
const PATH: &str = "/stats?usedonly&filter=%5Ecluster%5C.(localhost_%7Cself_inbound_dp_)";
/// The gRPC statuses that blame the server: UNKNOWN, INTERNAL, UNAVAILABLE and DATA_LOSS.
pub const GRPC_ERRORS: [&str; 4] = ["2", "13", "14", "15"];

/// What has happened to the calls of one port within some time. For TCP, a call is a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallCounts {
    pub begun: u64,
    /// Calls that got a server error, or whose connection the application closed.
    pub errors: u64,
    /// Calls that their client or a timeout ended.
    pub abandoned: u64,
    /// Whether those are more than were open before this time, so that some also began in it.
    pub is_abandoned_at_once: bool,
    /// Whether the application has sent any answer that is no server error.
    pub has_success: bool,
}

/// One reading of the counters, by name.
#[derive(Default)]
pub struct InboundCounters(HashMap<String, u64>);

impl InboundCounters {
    pub async fn read(admin: &AdminAddress) -> anyhow::Result<InboundCounters> {
        let answer = admin::fetch(admin, http::Request::get(PATH), super::ADMIN_TIMEOUT).await?;
        let status = answer.status();
        anyhow::ensure!(status.is_success(), "/stats returned {status}");
        Ok(Self::parse(&String::from_utf8_lossy(answer.body())))
    }

    fn parse(text: &str) -> InboundCounters {
        let counters = text.lines().filter_map(|line| {
            let (name, value) = line.split_once(": ")?;
            Some((name.to_owned(), value.parse::<u64>().ok()?))
        });
        InboundCounters(counters.collect())
    }

    fn sum(&self, port: &ApplicationPort, counter: &str) -> u64 {
        port.clusters
            .iter()
            .filter_map(|cluster| self.0.get(&format!("cluster.{cluster}.{counter}")))
            .sum()
    }

    /// The calls that have lost their connection, or got none, since an earlier reading.
    pub fn closed_since(&self, earlier: &InboundCounters, port: &ApplicationPort) -> u64 {
        let names = [
            "upstream_cx_destroy_remote_with_active_rq",
            "upstream_rq_rx_reset",
            "upstream_cx_connect_fail",
        ];
        names
            .iter()
            .map(|name| self.sum(port, name).saturating_sub(earlier.sum(port, name)))
            .sum()
    }

    /// The calls of a port between an earlier reading and this one.
    pub fn calls_since(&self, earlier: &InboundCounters, port: &ApplicationPort) -> CallCounts {
        let added = |name: &str| self.sum(port, name).saturating_sub(earlier.sum(port, name));
        if port.protocol == PortProtocol::Tcp {
            return CallCounts {
                begun: added("upstream_cx_total"),
                has_success: added("upstream_cx_rx_bytes_total") > 0,
                ..CallCounts::default()
            };
        }

        let grpc_errors = GRPC_ERRORS.map(|status| added(&format!("grpc.{status}")));
        let failed = added("upstream_rq_5xx").max(grpc_errors.iter().sum());
        let completed = added("upstream_rq_completed");
        // Envoy counts its own answers for limits and timeouts as the cluster's.
        let answered_by_envoy = added("upstream_rq_pending_overflow")
            + added("upstream_rq_active_overflow")
            + added("upstream_rq_timeout");
        // Envoy ends an HTTP/2 request by a reset, and an HTTP/1 request by closing its connection.
        let reset =
            added("upstream_rq_tx_reset").max(added("upstream_cx_destroy_local_with_active_rq"));
        let abandoned = reset + added("upstream_rq_cancelled");
        let open = earlier.sum(port, "upstream_rq_active")
            + earlier.sum(port, "upstream_rq_pending_active");

        CallCounts {
            // A request stays pending while the application's accept queue is full.
            begun: added("upstream_rq_total").max(added("upstream_rq_pending_total")),
            errors: failed.min(completed).saturating_sub(answered_by_envoy),
            abandoned,
            is_abandoned_at_once: abandoned > open,
            has_success: completed > failed || added("grpc.success") > 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The calls after each of these counters has grown by three.
    fn calls(protocol: PortProtocol, counters: &[&str]) -> CallCounts {
        let port = ApplicationPort::local(80, protocol);
        let [earlier, later] = [4, 7].map(|value| {
            let lines: Vec<_> = counters
                .iter()
                .map(|name| format!("cluster.localhost_80.{name}: {value}"))
                .collect();
            InboundCounters::parse(&lines.join("\n"))
        });
        later.calls_since(&earlier, &port)
    }

    #[test]
    fn only_the_applications_server_errors_are_errors() {
        for (counters, errors, has_success) in [
            (vec!["upstream_rq_4xx"], 0, true),
            (vec!["upstream_rq_2xx", "grpc.5"], 0, true),
            (vec!["upstream_rq_5xx"], 3, false),
            (vec!["upstream_rq_2xx", "grpc.14"], 3, false),
            (vec!["upstream_rq_5xx", "upstream_rq_timeout"], 0, false),
        ] {
            let all = [counters, vec!["upstream_rq_completed"]].concat();
            let calls = calls(PortProtocol::Grpc, &all);

            assert_eq!(calls.errors, errors, "{all:?}");
            assert_eq!(calls.has_success, has_success, "{all:?}");
        }
    }

    #[test]
    fn calls_that_were_open_before_are_not_abandoned_at_once() {
        let counters = ["upstream_rq_tx_reset", "upstream_rq_active"];
        assert!(calls(PortProtocol::Http2, &counters[..1]).is_abandoned_at_once);
        assert!(!calls(PortProtocol::Http2, &counters).is_abandoned_at_once);
    }

    #[test]
    fn received_bytes_are_a_success_only_for_tcp() {
        let bytes = ["upstream_cx_rx_bytes_total"];
        assert!(calls(PortProtocol::Tcp, &bytes).has_success);
        assert!(!calls(PortProtocol::Http2, &bytes).has_success);
    }
}
