//! The UDP listeners of a gateway.
//!
//! Envoy's UDP proxy cannot divide traffic among clusters. So each listener has one cluster, whose
//! endpoints have the weights of their backends. An edit of the backends changes only those.

use super::direct::{addresses, assignment};
use crate::{
    clusters,
    context::{Generated, type_urls},
    wire::{
        encode::pack,
        proto::{boolv, listener_filter, sanitize, socket_address, u32v},
        resources::encoded,
    },
};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                Address, TrafficDirection, UdpSocketConfig, address, socket_address::Protocol,
            },
            listener::v3::{Listener, UdpListenerConfig},
        },
        extensions::filters::udp::udp_proxy::v3::{
            Route, UdpProxyConfig, udp_proxy_config::RouteSpecifier,
        },
    },
    google::protobuf::UInt64Value,
    xds::{
        core::v3::TypedExtensionConfig,
        r#type::matcher::v3::{
            Matcher,
            matcher::{OnMatch, on_match},
        },
    },
};
use ikada_message::message;
use ikada_model::kinds::mesh_gateway::{UdpBackend, UdpListener};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

/// It takes the share of a backend without endpoints. No socket can be bound to port 0.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// The sum of the endpoints' weights, before they are rounded up.
const TOTAL_WEIGHT: u64 = 1 << 24;
/// A session lasts a minute after its last datagram, so Envoy's default of 1,024 would allow only
/// 17 DNS queries a second.
const MAX_SESSIONS: u32 = 16_384;
/// Envoy's default of 1,500 drops larger DNS answers.
const MAX_DATAGRAM_BYTES: u64 = 9000;

/// The listener, its cluster and the cluster's endpoints, which all have the same name.
pub(super) fn resources(gateway: &str, ip: &str, spec: &UdpListener) -> [Generated; 3] {
    let name = format!("{gateway}:UDP:{}", spec.port);
    let mut item = clusters::eds(&name);
    item.thresholds().max_connections = u32v(MAX_SESSIONS);
    let endpoints = assignment(&name, &weights(&spec.backends));
    [
        encoded(type_urls::LISTENER, &name, &listener(&name, ip, spec.port)),
        encoded(type_urls::CLUSTER, &name, &item.cluster),
        encoded(type_urls::ENDPOINT, &name, &endpoints),
    ]
}

fn weights(backends: &[UdpBackend]) -> BTreeMap<SocketAddr, u32> {
    let weight_of = |backend: &UdpBackend| u64::from(backend.weight.unwrap_or(1));
    let sum: u64 = backends.iter().map(weight_of).sum();
    let mut all = BTreeMap::new();
    for backend in backends.iter().filter(|backend| weight_of(backend) > 0) {
        let mut endpoints = Vec::from_iter(addresses(&backend.endpoints));
        if endpoints.is_empty() {
            endpoints.push(NOWHERE);
        }
        let share = (TOTAL_WEIGHT * weight_of(backend)).div_ceil(sum * endpoints.len() as u64);
        for endpoint in endpoints {
            *all.entry(endpoint).or_insert(0) += u32::try_from(share).unwrap_or(1);
        }
    }
    all
}

fn listener(name: &str, ip: &str, port: u32) -> Listener {
    let sockets = || {
        message!(UdpSocketConfig {
            max_rx_datagram_size: Some(message!(UInt64Value {
                value: MAX_DATAGRAM_BYTES,
            })),
        })
    };
    let route = message!(TypedExtensionConfig {
        name: "route".to_owned(),
        typed_config: Some(pack(&message!(Route {
            cluster: name.to_owned(),
        }))),
    });
    let always = message!(OnMatch {
        on_match: Some(on_match::OnMatch::Action(route)),
    });
    let proxy = message!(UdpProxyConfig {
        stat_prefix: sanitize(name),
        upstream_socket_config: Some(sockets()),
        route_specifier: Some(RouteSpecifier::Matcher(message!(Matcher {
            on_no_match: Some(Box::new(always)),
        }))),
    });
    let mut at = socket_address(ip, port);
    at.protocol = Protocol::Udp as i32;
    message!(Listener {
        name: name.to_owned(),
        address: Some(message!(Address {
            address: Some(address::Address::SocketAddress(at)),
        })),
        traffic_direction: TrafficDirection::Inbound as i32,
        enable_reuse_port: boolv(true),
        udp_listener_config: Some(message!(UdpListenerConfig {
            downstream_socket_config: Some(sockets()),
        })),
        listener_filters: vec![listener_filter(
            "envoy.filters.udp_listener.udp_proxy",
            &proxy,
        )],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_divide_the_share_of_their_backend() {
        let backend = |weight, ports: &[u16]| UdpBackend {
            weight: Some(weight),
            endpoints: ports
                .iter()
                .map(|port| format!("127.0.0.1:{port}"))
                .collect(),
        };
        let half = u32::MAX / 2;
        let found = weights(&[
            backend(2 * half, &[1, 2]),
            backend(half, &[2]),
            backend(half, &[]),
            backend(0, &[3]),
        ]);
        let quarters = found
            .iter()
            .map(|(address, weight)| (address.port(), weight >> 22));
        assert_eq!(Vec::from_iter(quarters), [(0, 1), (1, 1), (2, 2)]);
        assert!(weights(&[backend(0, &[1])]).is_empty());
    }
}
