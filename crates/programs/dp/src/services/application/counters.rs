//! Reads from Envoy's counters how the application has answered its calls.

use super::port::{ApplicationPort, PortProtocol};
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_instance_health::CallCounts;
use ikada_listeners::closed_port;
use std::collections::HashMap;

/// The statistics of the inbounds' clusters, under their legacy and their unified names, and
/// [`closed_port::REFUSALS`].
const PATH: &str = "/stats?usedonly&filter=%5E(cluster%5C.(localhost_%7Cself_inbound_dp_)\
                    %7Clocal_rate_limit%5C.ikada_closed_port)";
/// The gRPC statuses that blame the server: UNKNOWN, INTERNAL, UNAVAILABLE and DATA_LOSS.
pub const GRPC_ERRORS: [&str; 4] = ["2", "13", "14", "15"];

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

    /// The calls of a port between an earlier reading and this one.
    pub fn calls_since(&self, earlier: &InboundCounters, port: &ApplicationPort) -> CallCounts {
        let added = |name: &str| self.sum(port, name).saturating_sub(earlier.sum(port, name));
        let has_refusal = added("upstream_cx_connect_fail") > 0
            || self.0.get(closed_port::REFUSALS) > earlier.0.get(closed_port::REFUSALS);
        if port.protocol == PortProtocol::Tcp {
            return CallCounts {
                begun: added("upstream_cx_total"),
                has_refusal,
                has_success: added("upstream_cx_rx_bytes_total") > 0,
                ..CallCounts::default()
            };
        }

        let grpc_errors = GRPC_ERRORS.map(|status| added(&format!("grpc.{status}")));
        let limited = added("ratelimit.over_limit");
        let rejected = added("ext_authz.denied") + limited;
        // A policy can give its rejections a 5xx status, and a limited gRPC call gets UNAVAILABLE.
        let own_5xx = rejected.saturating_sub(added("upstream_rq_3xx") + added("upstream_rq_4xx"));
        let failed = added("upstream_rq_5xx")
            .saturating_sub(own_5xx)
            .max(grpc_errors.iter().sum::<u64>().saturating_sub(limited));
        // These count as completed calls too, although they are no final answer of the application.
        let others = added("upstream_rq_1xx").saturating_sub(added("upstream_rq_101")) + rejected;
        let completed = added("upstream_rq_completed").saturating_sub(others);
        // Envoy counts its own answers for limits and timeouts as the cluster's.
        let answered_by_envoy = added("upstream_rq_pending_overflow")
            + added("upstream_rq_active_overflow")
            + added("upstream_rq_timeout");
        // Envoy ends an HTTP/2 request by a reset, and an HTTP/1 request by closing its connection.
        let reset =
            added("upstream_rq_tx_reset").max(added("upstream_cx_destroy_local_with_active_rq"));

        CallCounts {
            // A request stays pending while the application's accept queue is full.
            begun: added("upstream_rq_total").max(added("upstream_rq_pending_total")),
            errors: failed.min(completed).saturating_sub(answered_by_envoy),
            closed: added("upstream_cx_destroy_remote_with_active_rq")
                + added("upstream_rq_rx_reset")
                + added("upstream_cx_connect_fail"),
            abandoned: reset + added("upstream_rq_cancelled"),
            has_refusal,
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
    fn interim_responses_and_rejections_by_the_sidecar_are_no_success() {
        for (counters, has_success) in [
            (vec!["upstream_rq_1xx"], false),
            (vec!["upstream_rq_1xx", "upstream_rq_101"], true),
            (vec!["upstream_rq_4xx", "ext_authz.denied"], false),
            (vec!["upstream_rq_4xx", "ratelimit.over_limit"], false),
        ] {
            let all = [counters, vec!["upstream_rq_completed"]].concat();

            assert_eq!(
                calls(PortProtocol::Http, &all).has_success,
                has_success,
                "{all:?}"
            );
        }
    }

    #[test]
    fn a_rejection_with_a_5xx_status_is_no_error_of_the_application() {
        let port = ApplicationPort::local(80, PortProtocol::Http);
        let counters = InboundCounters::parse(
            "cluster.localhost_80.upstream_rq_completed: 12\n\
             cluster.localhost_80.upstream_rq_5xx: 9\n\
             cluster.localhost_80.ratelimit.over_limit: 9",
        );

        let calls = counters.calls_since(&InboundCounters::default(), &port);

        assert_eq!(calls.errors, 0);
        assert!(calls.has_success);
    }

    #[test]
    fn received_bytes_are_a_success_only_for_tcp() {
        let bytes = ["upstream_cx_rx_bytes_total"];
        assert!(calls(PortProtocol::Tcp, &bytes).has_success);
        assert!(!calls(PortProtocol::Http2, &bytes).has_success);
    }
}
