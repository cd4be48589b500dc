//! TCP keepalive between machines. The probes of an application end at its own sidecar, so the
//! sidecar has to notice a dead peer and close the application's connection.

use super::proto::u32v;
use crate::parts::client_address;
use envoy_types::pb::envoy::config::{
    cluster::v3::{
        Cluster,
        cluster::{ClusterDiscoveryType, DiscoveryType},
    },
    core::v3::{SocketOption, TcpKeepalive, address::Address, socket_option},
    endpoint::v3::{LbEndpoint, lb_endpoint::HostIdentifier},
};
use ikada_message::message;
use std::net::IpAddr;

const IPPROTO_TCP: i64 = 6;
const TCP_USER_TIMEOUT: i64 = 18;
const USER_TIMEOUT_MILLIS: i64 = 20_000;

/// These probes close a connection 30 seconds after the last packet of its peer.
pub(crate) fn probes() -> TcpKeepalive {
    message!(TcpKeepalive {
        keepalive_time: u32v(10),
        keepalive_interval: u32v(5),
        keepalive_probes: u32v(4),
    })
}

/// Makes a cluster probe its connections, unless it does so already or they need no probes.
pub(crate) fn probe_servers(cluster: &mut Cluster) {
    if needs_probes(cluster) {
        let options = cluster.upstream_connection_options.get_or_insert_default();
        options.tcp_keepalive.get_or_insert_with(probes);
    }
}

/// Makes a cluster close a connection whose data stays unacknowledged. The kernel does not probe
/// such a connection, and would retransmit for 15 minutes, with pauses of up to two.
///
/// Linux also applies this to a live peer that does not read, so it suits only HTTP/2.
pub(crate) fn limit_retransmissions(cluster: &mut Cluster) {
    let binding = cluster.upstream_bind_config.get_or_insert_default();
    binding.socket_options.push(message!(SocketOption {
        level: IPPROTO_TCP,
        name: TCP_USER_TIMEOUT,
        value: Some(socket_option::Value::IntValue(USER_TIMEOUT_MILLIS)),
    }));
}

/// A connection within the machine needs them only if it has its client's address. The kernel
/// forgets a half-closed one that has no packets, and then sends the late answer to that address.
fn needs_probes(cluster: &Cluster) -> bool {
    let is_static = cluster.cluster_discovery_type
        == Some(ClusterDiscoveryType::Type(DiscoveryType::Static as i32));
    let mut addresses = cluster
        .load_assignment
        .iter()
        .flat_map(|assignment| &assignment.endpoints)
        .flat_map(|locality| &locality.lb_endpoints)
        .filter_map(address_of);
    // With these options, Envoy cannot connect to a Unix socket.
    let has_pipe = addresses
        .clone()
        .any(|address| matches!(address, Address::Pipe(_)));
    // Only the clusters that lead to the proxy's own application choose their source address.
    let binding = cluster.upstream_bind_config.as_ref();
    let is_inbound = binding.is_some_and(|it| it.source_address.is_some());
    let is_local = is_inbound || is_static && addresses.all(is_loopback);

    !has_pipe && (!is_local || binding.is_some_and(client_address::is_transparent))
}

fn address_of(endpoint: &LbEndpoint) -> Option<&Address> {
    let HostIdentifier::Endpoint(endpoint) = endpoint.host_identifier.as_ref()? else {
        return None;
    };
    endpoint.address.as_ref()?.address.as_ref()
}

fn is_loopback(address: &Address) -> bool {
    let Address::SocketAddress(socket) = address else {
        return false;
    };
    socket
        .address
        .parse()
        .is_ok_and(|ip: IpAddr| ip.is_loopback())
}
