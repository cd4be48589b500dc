//! HealthCheck. Unlike its successor, it probes a service of any protocol.

use super::{ChosenBy, Legacy, added, spec};
use crate::{
    policies::health_check as successor,
    wire::resources::{ClusterItem, Protocol},
};
use envoy_types::pb::envoy::config::core::v3::health_check::{HealthChecker, TcpHealthCheck};
use ikada_message::message;
use ikada_model::{
    Kind, Resource,
    envoy_rules::MAX_HEADERS,
    kinds::health_check::{HealthCheck, Tcp},
};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    chosen: ChosenBy::RoutedService,
    cluster: Some(cluster),
    ..Legacy::of(Kind::HealthCheck)
};

/// Sets the health check of a cluster.
#[expect(deprecated, reason = "Kuma writes event_log_path")]
pub(crate) fn cluster(item: &mut ClusterItem, policy: Option<&Resource>, protocol: Protocol) {
    let Some(HealthCheck { conf, .. }) = policy.and_then(spec::<HealthCheck>) else {
        return;
    };
    let mut converted = conf.successor();
    converted.event_log_path = None;
    // Earlier versions stored paths that Envoy rejects. Such a policy checks only that a connection
    // opens.
    let has_path = conf.http.as_ref().is_some_and(|http| {
        !http
            .path
            .contains(|c: char| c.is_ascii_control() && c != '\t')
    });
    let mut checker = match converted.http.as_ref().filter(|_| has_path) {
        Some(http) => successor::of_http(http, protocol, ""),
        None => {
            let tcp = conf.tcp.clone().unwrap_or_default();
            let payload = |text: &String| successor::payload(&Tcp::bytes(text));
            let send = tcp.send.as_ref().and_then(payload);
            let receive = tcp.receive.iter().filter_map(payload).collect();
            HealthChecker::TcpHealthCheck(message!(TcpHealthCheck { send, receive }))
        }
    };
    if let (HealthChecker::HttpHealthCheck(check), Some(http)) = (&mut checker, &conf.http) {
        check.request_headers_to_add = added(http.headers(), MAX_HEADERS);
    }
    successor::set_panic_mode(item, &converted);
    let mut check = successor::health_check(&converted, checker);
    check.event_log_path = conf.event_log_path.clone();
    item.cluster.health_checks = vec![check];
}
