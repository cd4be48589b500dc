//! MeshHealthCheck.

use super::{
    OnOutbounds, Outgoing,
    conf::{decimal, duration, wrapped},
};
use crate::{
    policies::outbound_rules::Lookup,
    wire::{
        encode::pack,
        headers::option,
        naming::SENDER,
        proto::{seconds, u32v},
        resources::{ClusterItem, Protocol},
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::cluster::common_lb_config::{LocalityConfigSpecifier, ZoneAwareLbConfig},
        core::v3::{
            HeaderValueOption, HealthCheck, TypedExtensionConfig,
            header_value_option::HeaderAppendAction,
            health_check::{GrpcHealthCheck, HealthChecker, HttpHealthCheck, Payload, TcpHealthCheck, payload},
        },
    },
    extensions::health_check::event_sinks::file::v3::HealthCheckEventFileSink,
    r#type::v3::{CodecClientType, Int64Range, Percent},
};
use ikada_model::{
    envoy_rules::MAX_HEADERS,
    kinds::{
        mesh_health_check::{Conf, Grpc, Http, Tcp},
        mesh_http_route::HeaderModifier,
    },
};
use serde_json::Value;

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits { found: Lookup::Compute, chain: None, cluster: Some(outbound_cluster) };

/// Only requests over HTTP have headers.
pub(super) fn names_client(conf: &Value) -> bool {
    conf.get("http").is_some()
}

/// Values of fields that no policy sets.
const INTERVAL: i64 = 60;
const TIMEOUT: i64 = 15;
const UNHEALTHY: u32 = 5;
const HEALTHY: u32 = 1;

/// The cluster of a destination.
fn outbound_cluster(item: &mut ClusterItem, outbound: &Outgoing<'_>) {
    let conf: Conf = outbound.conf().unwrap_or_default();
    if let Some(value) = decimal(conf.healthy_panic_threshold.as_ref()) {
        item.cluster.common_lb_config.get_or_insert_default().healthy_panic_threshold = Some(Percent { value });
    }
    if let Some(fail_traffic_on_panic) = conf.fail_traffic_on_panic {
        item.cluster.common_lb_config.get_or_insert_default().locality_config_specifier =
            Some(LocalityConfigSpecifier::ZoneAwareLbConfig(ZoneAwareLbConfig { fail_traffic_on_panic, ..Default::default() }));
    }
    if let Some(checker) = checker(&conf, outbound.destination.protocol, outbound.client) {
        item.cluster.health_checks.push(health_check(&conf, checker));
    }
}

/// How a destination is checked; `None` when the conf has nothing for its protocol.
fn checker(conf: &Conf, protocol: Protocol, client: &str) -> Option<HealthChecker> {
    let http = |c: &Http| of_http(c, protocol, client);
    let tcp = conf.tcp.as_ref().filter(|c| c.disabled != Some(true));
    // A destination that is not TCP is checked as such only where the check of its own protocol is turned off.
    match protocol {
        Protocol::Http | Protocol::Http2 => match conf.http.as_ref()? {
            c if c.disabled == Some(true) => tcp.map(of_tcp),
            c => Some(http(c)),
        },
        Protocol::Grpc => match conf.grpc.as_ref()? {
            c if c.disabled == Some(true) => tcp.map(of_tcp),
            c => Some(of_grpc(c)),
        },
        Protocol::Tcp => tcp.map(of_tcp),
        _ => None,
    }
}

fn of_http(conf: &Http, protocol: Protocol, client: &str) -> HealthChecker {
    let codec = if protocol == Protocol::Http2 { CodecClientType::Http2 } else { CodecClientType::Http1 };
    HealthChecker::HttpHealthCheck(HttpHealthCheck {
        path: conf.path.clone().unwrap_or_else(|| "/".to_owned()),
        request_headers_to_add: headers(conf.request_headers_to_add.as_ref(), client),
        expected_statuses: conf
            .expected_statuses
            .iter()
            .flatten()
            .filter(|status| **status >= 0)
            .map(|status| Int64Range { start: i64::from(*status), end: i64::from(*status) + 1 })
            .collect(),
        codec_client_type: codec as i32,
        ..Default::default()
    })
}

/// Who asks, as in requests, and what the conf adds.
fn headers(conf: Option<&HeaderModifier>, client: &str) -> Vec<HeaderValueOption> {
    let mut all = Vec::new();
    if !client.is_empty() {
        all.extend(option(SENDER, client, HeaderAppendAction::default()));
    }
    let added = conf.and_then(|c| c.add.as_deref()).unwrap_or_default().iter().map(|h| (h, HeaderAppendAction::AppendIfExistsOrAdd));
    let set = conf.and_then(|c| c.set.as_deref()).unwrap_or_default().iter().map(|h| (h, HeaderAppendAction::OverwriteIfExistsOrAdd));
    for (h, action) in added.chain(set) {
        all.extend(h.value.split(',').filter_map(|value| option(&h.name, value, action)).take(MAX_HEADERS));
    }
    all.truncate(MAX_HEADERS);
    all
}

fn of_tcp(conf: &Tcp) -> HealthChecker {
    // Envoy reads hexadecimal digits. The text is sent as it is written: Kuma's manual says base64, but nothing decodes it.
    let payload = |text: &String| {
        let digits: String = text.bytes().map(|b| format!("{b:02x}")).collect();
        (!text.is_empty()).then_some(Payload { payload: Some(payload::Payload::Text(digits)) })
    };
    HealthChecker::TcpHealthCheck(TcpHealthCheck {
        send: conf.send.as_ref().and_then(payload),
        receive: conf.receive.iter().flatten().filter_map(payload).collect(),
        ..Default::default()
    })
}

fn of_grpc(conf: &Grpc) -> HealthChecker {
    HealthChecker::GrpcHealthCheck(GrpcHealthCheck {
        service_name: conf.service_name.clone().unwrap_or_default(),
        authority: conf.authority.clone().unwrap_or_default(),
        ..Default::default()
    })
}

fn health_check(conf: &Conf, checker: HealthChecker) -> HealthCheck {
    let count = |n: Option<i32>| wrapped(n.and_then(|n| u32::try_from(n).ok()));
    let log = conf.event_log_path.as_ref().map(|path| TypedExtensionConfig {
        name: "envoy.health_check.event_sinks.file".to_owned(),
        typed_config: Some(pack(&HealthCheckEventFileSink { event_log_path: path.clone() })),
    });
    HealthCheck {
        interval: duration(conf.interval).or(seconds(INTERVAL)),
        timeout: duration(conf.timeout).or(seconds(TIMEOUT)),
        unhealthy_threshold: count(conf.unhealthy_threshold).or(u32v(UNHEALTHY)),
        healthy_threshold: count(conf.healthy_threshold).or(u32v(HEALTHY)),
        initial_jitter: duration(conf.initial_jitter),
        interval_jitter: duration(conf.interval_jitter),
        interval_jitter_percent: conf.interval_jitter_percent.and_then(|n| u32::try_from(n).ok()).unwrap_or_default(),
        event_logger: log.into_iter().collect(),
        always_log_health_check_failures: conf.always_log_health_check_failures.unwrap_or_default(),
        no_traffic_interval: duration(conf.no_traffic_interval),
        reuse_connection: conf.reuse_connection.and_then(crate::wire::proto::boolv),
        health_checker: Some(checker),
        ..Default::default()
    }
}
