//! What an ingress needs for [tunnels](ikada_model::tunnel): the plan for its tunnel process and,
//! if it is open, the filter chains that pass tunnels to that process.
//!
//! Envoy drains a chain that changes, and with it the calls in its tunnels. So a chain is made of
//! nothing but a key, and every address is in a cluster.

use crate::{
    parts::{dynamic_config::DynamicConfig, limits::MAX_CONCURRENT},
    view::ProxyView,
    wire::{
        hcm::{static_cluster, tcp_proxy},
        naming::socket_path,
        proto::{pipe, seconds, socket, u32v},
        resources::{Chain, NetworkFilter, ProxyPart, ResourceSet},
    },
    zone_proxy::generate::listen_address,
};
use envoy_types::pb::envoy::config::{core::v3::Address, listener::v3::FilterChainMatch};
use ikada_message::message;
use ikada_model::tunnel::{self, ClosedZone, OpenIngress, TunnelPlan};
use ikada_topology::{TunnelIngress, TunnelMap};
use std::net::{IpAddr, SocketAddr};

/// The cluster of the own tunnel process. That of another ingress has its key as a suffix.
const CLUSTER: &str = "system_tunnels";
/// About what a Unix socket holds. Envoy's default is four times as much for each stalled call.
const BUFFER_BYTES: u32 = 256 * 1024;
/// Tunnels are pinged, also during a call. This ends a connection whose peer was rejected and never
/// closes it.
const IDLE_SECONDS: i64 = 120;

/// Adds the plan and the clusters, and returns the chains for the ingress's listener.
pub(super) fn generate(proxy: &ProxyView<'_>, set: &mut ResourceSet) -> Vec<Chain> {
    let context = proxy.context;
    if !context.metadata.has_feature(tunnel::FEATURE) {
        return Vec::new();
    }

    let zone = context.settings.zone.as_str();
    let tunnels = TunnelMap::new(context.world, Some(zone));
    let mut of_zone = tunnels.ingresses(zone).iter();
    let Some(own) = of_zone.find(|it| it.resource.key == context.dataplane.key) else {
        return Vec::new();
    };
    let Some(plan) = plan(proxy, &tunnels, own) else {
        return Vec::new();
    };

    let mut dynamic = DynamicConfig::default();
    let document = serde_json::json!(plan).to_string();
    dynamic.add(tunnel::PLAN_PATH, document.into());
    dynamic.generate(proxy, set, false);

    if plan.is_closed {
        return Vec::new();
    }

    let mut chains = Vec::new();
    for ingress in tunnels.accepting_in(zone) {
        let Some(key) = ingress.key() else {
            continue;
        };
        if ingress.key() == own.key() {
            let path = socket_path(&context.metadata.workdir, tunnel::SOCKET);
            chains.push(add_passage(set, key, CLUSTER, pipe(&path)));
        } else if let Some(other) = forwarding_address(proxy, &ingress, plan.listener) {
            let address = socket(&other.ip().to_string(), other.port().into());
            chains.push(add_passage(set, key, &format!("{CLUSTER}_{key}"), address));
        }
    }
    chains
}

/// It is `None` for an ingress that has no part in any tunnel. The plan does not wait for a key,
/// because the process that it starts makes one.
fn plan(
    proxy: &ProxyView<'_>,
    tunnels: &TunnelMap<'_>,
    own: &TunnelIngress<'_>,
) -> Option<TunnelPlan> {
    let served = tunnels.served_by(own);
    let keeps_calls = !own.is_closed() && own.key().is_some();
    let accepts_tunnels = (own.is_open() || keeps_calls) && !served.is_empty();
    if !own.is_closed() && !accepts_tunnels {
        return None;
    }

    let closed_zone = |zone: &str| {
        let mut keys = Vec::new();
        if accepts_tunnels {
            let accepted = tunnels.accepted_of(zone);
            keys.extend(accepted.iter().filter_map(|it| it.key().map(str::to_owned)));
        }
        let port = own.spec.tunnel_port(zone).and_then(|it| it.try_into().ok());
        (zone.to_owned(), ClosedZone { keys, port })
    };
    let dialled = if own.is_closed() {
        tunnels.dialled_from(own.zone)
    } else {
        Vec::new()
    };

    Some(TunnelPlan {
        zone: own.zone.to_owned(),
        listener: listener_of(proxy, own)?,
        is_closed: own.is_closed(),
        open_ingresses: dialled.iter().filter_map(open_ingress).collect(),
        closed_zones: served.into_iter().map(closed_zone).collect(),
        withdrawn: tunnels.withdrawn_peers(own),
    })
}

fn open_ingress(ingress: &TunnelIngress<'_>) -> Option<OpenIngress> {
    let (_, host, port) = ingress.spec.advertised()?;
    Some(OpenIngress {
        zone: ingress.zone.to_owned(),
        key: ingress.key()?.to_owned(),
        host: host.to_owned(),
        port: port.try_into().ok()?,
    })
}

/// Where the Envoy of an ingress in this zone listens.
fn listener_of(proxy: &ProxyView<'_>, ingress: &TunnelIngress<'_>) -> Option<SocketAddr> {
    let networking = &ingress.spec.networking;
    let ip: IpAddr = listen_address(proxy, &networking.address)?.parse().ok()?;
    let port = networking.port.try_into().ok()?;
    Some(SocketAddr::new(ip.to_canonical(), port))
}

/// The address of another ingress of this zone, unless a connection to it could arrive at `own`
/// again. A dead ingress may still be stored with the address of its successor.
fn forwarding_address(
    proxy: &ProxyView<'_>,
    other: &TunnelIngress<'_>,
    own: SocketAddr,
) -> Option<SocketAddr> {
    let address = listener_of(proxy, other).filter(|it| !it.ip().is_unspecified())?;
    let may_be_own_ip = own.ip().is_unspecified() || own.ip() == address.ip();
    let may_loop = may_be_own_ip && own.port() == address.port();
    (!may_loop).then_some(address)
}

/// Adds a cluster, and returns the chain that passes it the tunnels to a key, unread.
fn add_passage(set: &mut ResourceSet, key: &str, cluster: &str, address: Option<Address>) -> Chain {
    let mut item = static_cluster(cluster, address, ProxyPart::System);
    item.cluster.per_connection_buffer_limit_bytes = u32v(BUFFER_BYTES);
    // The tunnel process has a limit for each zone. A lower one here would be shared by all.
    let limits = item.thresholds();
    limits.max_connections = u32v(MAX_CONCURRENT);
    limits.max_pending_requests = u32v(MAX_CONCURRENT);
    set.add_cluster(item);

    let mut forwarder = tcp_proxy(cluster, cluster);
    forwarder.idle_timeout = seconds(IDLE_SECONDS);

    Chain {
        // Envoy does not go back on a criterion. With the transport protocol, this chain would hide
        // the idle one from all other TLS connections.
        filter_chain_match: Some(message!(FilterChainMatch {
            application_protocols: vec![tunnel::alpn_protocol(key)],
        })),
        filters: vec![NetworkFilter::TcpProxy(Box::new(forwarder))],
        ..Default::default()
    }
}
