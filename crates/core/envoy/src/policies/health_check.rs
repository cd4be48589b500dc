//! MeshHealthCheck.

use super::{
    OnOutbounds, Outgoing,
    conf::{decimal, duration, wrapped},
};
use crate::{
    destination::{Destination, Target, failover},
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
            HeaderValueOption, HealthCheck, TypedExtensionConfig, address,
            header_value_option::HeaderAppendAction,
            health_check::{
                GrpcHealthCheck, HealthChecker, HttpHealthCheck, Payload, TcpHealthCheck, payload,
            },
        },
        endpoint::v3::lb_endpoint::HostIdentifier,
    },
    extensions::health_check::event_sinks::file::v3::HealthCheckEventFileSink,
    r#type::v3::{CodecClientType, Int64Range, Percent},
};
use ikada_message::message;
use ikada_model::{
    envoy_rules::MAX_HEADERS,
    kinds::{
        mesh_external_service::MeshExternalService,
        mesh_health_check::{Conf, Grpc, Http, Tcp},
        mesh_http_route::HeaderModifier,
    },
};
use serde_json::Value;
use std::net::IpAddr;

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Compute,
    chain: None,
    cluster: Some(outbound_cluster),
};

/// Only requests over HTTP have headers.
pub(super) fn names_client(conf: &Value) -> bool {
    conf.get("http").is_some()
}

/// Values of fields that no policy sets.
const INTERVAL: i64 = 60;
const TIMEOUT: i64 = 15;
const UNHEALTHY: u32 = 5;
const HEALTHY: u32 = 1;

/// Those values as a conf.
pub(super) fn defaults() -> Value {
    let [interval, timeout] = [INTERVAL, TIMEOUT].map(ikada_model::GoDuration::from_secs);
    serde_json::json!({
        "interval": interval,
        "timeout": timeout,
        "unhealthyThreshold": UNHEALTHY,
        "healthyThreshold": HEALTHY,
    })
}

/// The cluster of a destination.
fn outbound_cluster(item: &mut ClusterItem, outbound: &Outgoing<'_>) {
    let conf: Conf = outbound.conf().unwrap_or_default();
    set_panic_mode(item, &conf);
    if let Some(mut checker) = checker(&conf, outbound.destination.protocol, outbound.client) {
        name_external_host(&mut checker, item, outbound.destination);
        // It replaces that of a HealthCheck: Envoy rejects a cluster with two.
        item.cluster.health_checks = vec![health_check(&conf, checker)];
    }
}

/// Sets what happens when few instances are healthy.
pub(super) fn set_panic_mode(item: &mut ClusterItem, conf: &Conf) {
    if conf.fail_traffic_on_panic == Some(true) {
        failover::restore_panic_threshold(item);
    }
    if let Some(value) = decimal(conf.healthy_panic_threshold.as_ref()) {
        item.cluster
            .common_lb_config
            .get_or_insert_default()
            .healthy_panic_threshold = Some(message!(Percent { value }));
    }
    if let Some(fail_traffic_on_panic) = conf.fail_traffic_on_panic {
        item.cluster
            .common_lb_config
            .get_or_insert_default()
            .locality_config_specifier = Some(LocalityConfigSpecifier::ZoneAwareLbConfig(
            message!(ZoneAwareLbConfig {
                fail_traffic_on_panic,
            }),
        ));
    }
}

/// Makes the checks of a MeshExternalService ask each server for its own name, as requests do.
/// Envoy would send the name of the cluster. A server that is known by its IP address is asked for
/// the TLS server name, or else for its address.
fn name_external_host(
    checker: &mut HealthChecker,
    item: &mut ClusterItem,
    destination: &Destination,
) {
    let Target::Resource { resource, .. } = &destination.target else {
        return;
    };
    let Some(spec) = resource.view::<MeshExternalService>() else {
        return;
    };
    let host = match checker {
        HealthChecker::HttpHealthCheck(http) if http.host.is_empty() => &mut http.host,
        HealthChecker::GrpcHealthCheck(grpc) if grpc.authority.is_empty() => &mut grpc.authority,
        _ => return,
    };
    let server_name = spec
        .tls
        .as_ref()
        .filter(|tls| tls.enabled)
        .and_then(|tls| tls.verification.as_ref()?.server_name.as_ref());
    let host_of = |address: &str| match (address.parse::<IpAddr>(), server_name) {
        (Ok(_), Some(name)) => name.clone(),
        (Ok(IpAddr::V6(ip)), None) => format!("[{ip}]"),
        _ => address.to_owned(),
    };
    let Some(assignment) = &mut item.cluster.load_assignment else {
        // A sidecar checks through the egress, which replaces the host only for servers with a DNS
        // name.
        let by_ip = spec
            .endpoints
            .iter()
            .flatten()
            .filter(|endpoint| endpoint.address.parse::<IpAddr>().is_ok());
        *host = by_ip
            .min_by_key(|endpoint| endpoint.priority.unwrap_or(0))
            .map(|endpoint| host_of(&endpoint.address))
            .unwrap_or_default();
        return;
    };
    for lb_endpoint in assignment
        .endpoints
        .iter_mut()
        .flat_map(|group| &mut group.lb_endpoints)
    {
        let Some(HostIdentifier::Endpoint(endpoint)) = &mut lb_endpoint.host_identifier else {
            continue;
        };
        let Some(address::Address::SocketAddress(at)) =
            endpoint.address.as_ref().and_then(|a| a.address.as_ref())
        else {
            continue;
        };
        endpoint
            .health_check_config
            .get_or_insert_default()
            .hostname = host_of(&at.address);
    }
}

/// How a destination is checked; `None` when the conf has nothing for its protocol.
fn checker(conf: &Conf, protocol: Protocol, client: &str) -> Option<HealthChecker> {
    let http = |c: &Http| of_http(c, protocol, client);
    let tcp = conf.tcp.as_ref().filter(|c| c.disabled != Some(true));
    // A destination that is not TCP is checked as such only where the check of its own protocol is
    // turned off.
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

pub(super) fn of_http(conf: &Http, protocol: Protocol, client: &str) -> HealthChecker {
    let codec = if protocol == Protocol::Http2 {
        CodecClientType::Http2
    } else {
        CodecClientType::Http1
    };
    // Envoy takes the host in a field of its own, and rejects it among the headers.
    let mut others = conf.request_headers_to_add.clone().unwrap_or_default();
    let mut host = None;
    for list in others.add.iter_mut().chain(&mut others.set) {
        host = list
            .extract_if(.., |header| header.name.eq_ignore_ascii_case("host"))
            .last()
            .or(host);
    }
    HealthChecker::HttpHealthCheck(message!(HttpHealthCheck {
        host: host.map(|header| header.value).unwrap_or_default(),
        path: conf.path.clone().unwrap_or_else(|| "/".to_owned()),
        request_headers_to_add: headers(Some(&others), client),
        expected_statuses: conf
            .expected_statuses
            .iter()
            .flatten()
            .filter(|status| **status >= 0)
            .map(|status| message!(Int64Range {
                start: i64::from(*status),
                end: i64::from(*status) + 1,
            }))
            .collect(),
        codec_client_type: codec as i32,
    }))
}

/// Who asks, as in requests, and what the conf adds.
fn headers(conf: Option<&HeaderModifier>, client: &str) -> Vec<HeaderValueOption> {
    let mut all = Vec::new();
    if !client.is_empty() {
        all.extend(option(SENDER, client, HeaderAppendAction::default()));
    }
    let added = conf
        .and_then(|c| c.add.as_deref())
        .unwrap_or_default()
        .iter()
        .map(|h| (h, HeaderAppendAction::AppendIfExistsOrAdd));
    let set = conf
        .and_then(|c| c.set.as_deref())
        .unwrap_or_default()
        .iter()
        .map(|h| (h, HeaderAppendAction::OverwriteIfExistsOrAdd));
    for (h, action) in added.chain(set) {
        all.extend(
            h.value
                .split(',')
                .filter_map(|value| option(&h.name, value, action))
                .take(MAX_HEADERS),
        );
    }
    all.truncate(MAX_HEADERS);
    all
}

/// Bytes to send or expect, as the hexadecimal digits that Envoy reads.
pub(super) fn payload(bytes: &[u8]) -> Option<Payload> {
    let digits = hex::encode(bytes);
    (!bytes.is_empty()).then_some(message!(Payload {
        payload: Some(payload::Payload::Text(digits)),
    }))
}

fn of_tcp(conf: &Tcp) -> HealthChecker {
    // The text is sent as it is written: Kuma's manual says base64, but nothing decodes it.
    let payload = |text: &String| payload(text.as_bytes());
    HealthChecker::TcpHealthCheck(message!(TcpHealthCheck {
        send: conf.send.as_ref().and_then(payload),
        receive: conf.receive.iter().flatten().filter_map(payload).collect(),
    }))
}

fn of_grpc(conf: &Grpc) -> HealthChecker {
    HealthChecker::GrpcHealthCheck(message!(GrpcHealthCheck {
        service_name: conf.service_name.clone().unwrap_or_default(),
        authority: conf.authority.clone().unwrap_or_default(),
    }))
}

pub(super) fn health_check(conf: &Conf, checker: HealthChecker) -> HealthCheck {
    let count = |n: Option<i32>| wrapped(n.and_then(|n| u32::try_from(n).ok()));
    let log = conf.event_log_path.as_ref().map(|path| {
        message!(TypedExtensionConfig {
            name: "envoy.health_check.event_sinks.file".to_owned(),
            typed_config: Some(pack(&message!(HealthCheckEventFileSink {
                event_log_path: path.clone(),
            }))),
        })
    });
    message!(HealthCheck {
        interval: duration(conf.interval).or(seconds(INTERVAL)),
        timeout: duration(conf.timeout).or(seconds(TIMEOUT)),
        unhealthy_threshold: count(conf.unhealthy_threshold).or(u32v(UNHEALTHY)),
        healthy_threshold: count(conf.healthy_threshold).or(u32v(HEALTHY)),
        initial_jitter: duration(conf.initial_jitter),
        interval_jitter: duration(conf.interval_jitter),
        interval_jitter_percent: conf
            .interval_jitter_percent
            .and_then(|n| u32::try_from(n).ok())
            .unwrap_or_default(),
        event_logger: log.into_iter().collect(),
        always_log_health_check_failures: conf.always_log_health_check_failures.unwrap_or_default(),
        no_traffic_interval: duration(conf.no_traffic_interval),
        reuse_connection: conf.reuse_connection.and_then(crate::wire::proto::boolv),
        health_checker: Some(checker),
    })
}
