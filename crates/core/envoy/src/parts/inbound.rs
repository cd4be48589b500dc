//! Listeners and clusters of a proxy's own ports.

use crate::{
    context::GenerateError,
    destination::endpoints::PLACEHOLDER_PORT,
    memo::Remembered,
    view::ProxyView,
    wire::{
        hcm::{http, manager, prefix_route, static_cluster, tcp_proxy, to_cluster},
        naming::{SENDER, self_inbound, socket_path},
        proto::{
            boolv, pipe, sanitize, seconds, socket, socket_address, tags_metadata,
            unified_name_metadata,
        },
        resources::{
            Chain, HttpVersion, ListenerItem, NETWORK_RBAC, NetworkFilter, Protocol, ProxyPart,
            ResourceSet, TLS_INSPECTOR, http_filter, network_filter,
        },
        tls,
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{BindConfig, HttpProtocolOptions, TrafficDirection, TransportSocket},
        listener::v3::{FilterChainMatch, Listener},
        rbac::v3::Rbac as Rules,
    },
    extensions::filters::{
        http::grpc_stats::v3::FilterConfig as GrpcStats,
        network::{
            http_connection_manager::v3::http_connection_manager::{
                ForwardClientCertDetails, SetCurrentClientCertDetails,
            },
            rbac::v3::Rbac,
        },
    },
};
use ikada_model::forwarding::{SOURCE_V4, SOURCE_V6};
use ikada_model::{dataplane::Inbound, kinds::mesh_global_rate_limit, mesh::TlsMode};
use ikada_policy::InboundKey;
use std::{net::IpAddr, sync::Arc};

/// Route table entries and timeouts before policies: twice those of outbounds, so that the client's
/// side gives up first.
const CONNECT: i64 = 10;
const IDLE: i64 = 7200;
const STREAM_IDLE: i64 = 3600;

/// The TLS of inbounds before policies.
#[derive(PartialEq, Eq, Hash)]
struct ServerKey(Arc<tls::Membership>);

impl Remembered for ServerKey {
    type Value = TransportSocket;
    const NAME: &'static str = "inbound_tls";
    fn weight(&self, socket: &TransportSocket) -> usize {
        prost::Message::encoded_len(socket)
    }
}

/// An inbound with what its names are made of.
pub(crate) struct Inb<'a> {
    pub(crate) inbound: &'a Inbound,
    /// IP that it binds.
    pub(crate) address: String,
    pub(crate) section: String,
    pub(crate) protocol: Protocol,
    pub(crate) cluster: String,
    pub(crate) listener: String,
}

impl Inb<'_> {
    /// How rules know it.
    fn key(&self, proxy: &ProxyView<'_>) -> InboundKey {
        InboundKey {
            address: proxy
                .dataplane
                .networking
                .inbound_address(self.inbound)
                .to_owned(),
            port: self.inbound.port,
        }
    }
}

/// Inbounds that get a listener: all but placeholders; a gateway has none.
pub(crate) fn inbounds<'a>(proxy: &ProxyView<'a>) -> Result<Vec<Inb<'a>>, GenerateError> {
    let networking = &proxy.dataplane.networking;
    if proxy.dataplane.is_gateway() {
        return Ok(Vec::new());
    }
    let mut out = Vec::with_capacity(networking.inbound.len());
    for inbound in networking
        .inbound
        .iter()
        .filter(|i| i.port != PLACEHOLDER_PORT)
    {
        let text = networking.inbound_address(inbound);
        let address = proxy
            .world
            .resolve(text)
            .ok_or_else(|| {
                proxy.invalid(format!(
                    "inbound address {text:?} is not an IP address and could not be resolved"
                ))
            })?
            .to_owned();
        if inbound.port == 0 || inbound.port > 65535 || inbound.service_port > 65535 {
            return Err(proxy.invalid(format!(
                "inbound port {} is not in [1, 65535]",
                inbound.port
            )));
        }
        let section = inbound.section();
        out.push(Inb {
            protocol: inbound
                .protocol()
                .map_or(Protocol::Unknown, Protocol::parse),
            cluster: proxy
                .naming
                .inbound_cluster(inbound.workload_port(), &section),
            listener: proxy
                .naming
                .inbound_listener(&address, inbound.port, &section),
            inbound,
            address,
            section,
        });
    }
    Ok(out)
}

/// Adds a cluster and a listener per inbound. `transparent`: traffic is redirected, so listeners do
/// not bind and the application sees 127.0.0.6 as its client.
pub(crate) fn generate(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    transparent: bool,
) -> Result<(), GenerateError> {
    for i in inbounds(proxy)? {
        add_cluster(proxy, set, &i, transparent)?;
        add_listener(proxy, set, &i, transparent);
    }
    Ok(())
}

fn add_cluster(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    i: &Inb<'_>,
    transparent: bool,
) -> Result<(), GenerateError> {
    let text = proxy.dataplane.networking.workload_address(i.inbound);
    let address = proxy.world.resolve(text).ok_or_else(|| {
        proxy.invalid(format!(
            "service address {text:?} is not an IP address and could not be resolved"
        ))
    })?;
    let part = ProxyPart::Inbound(i.key(proxy), i.protocol);
    // The rate limit service believes what Envoy says about the client, so no other process may
    // reach it.
    let is_limiter = proxy
        .context
        .metadata
        .has_feature(mesh_global_rate_limit::FEATURE)
        && i.protocol == Protocol::Grpc;
    let limiter = is_limiter.then(|| {
        pipe(&socket_path(
            &proxy.context.metadata.workdir,
            mesh_global_rate_limit::SOCKET,
        ))
    });
    let mut item = static_cluster(
        &i.cluster,
        limiter.unwrap_or_else(|| socket(address, i.inbound.workload_port())),
        part,
    );
    if is_limiter {
        // Envoy's default would let a burst of requests pass uncounted.
        let limits = item.thresholds();
        let most = crate::wire::proto::u32v(super::limits::MAX_CONCURRENT);
        limits.max_requests = most;
        limits.max_pending_requests = most;
    }
    item.cluster.connect_timeout = seconds(CONNECT);
    if i.protocol.is_http() {
        item.http
            .get_or_insert_default()
            .common_http_protocol_options = Some(HttpProtocolOptions {
            idle_timeout: seconds(IDLE),
            ..Default::default()
        });
        item.speak(if i.protocol == Protocol::Http {
            HttpVersion::One
        } else {
            HttpVersion::Two
        });
    }
    let ip: Option<IpAddr> = address.parse().ok();
    let is_loopback = ip.is_some_and(|ip| ip.is_loopback());
    // A control plane would take the clients of a TCP inbound for its local administrator. An HTTP
    // inbound adds a forwarding header.
    let reaches_control_plane = !i.protocol.is_http()
        && proxy
            .context
            .settings
            .control_plane_ports
            .contains(&i.inbound.workload_port());
    let binds_source = is_loopback && reaches_control_plane
        || transparent && !matches!(address, "127.0.0.1" | "::1");
    if binds_source && !is_limiter {
        let source = &if address.contains(':') {
            SOURCE_V6.to_string()
        } else {
            SOURCE_V4.to_string()
        };
        item.cluster.upstream_bind_config = Some(BindConfig {
            source_address: Some(socket_address(source, 0)),
            ..Default::default()
        });
    }
    set.add_cluster(item);
    Ok(())
}

/// Network filters of one chain, without access control.
fn filters(proxy: &ProxyView<'_>, i: &Inb<'_>) -> Vec<NetworkFilter> {
    if !i.protocol.is_http() {
        let mut tcp = tcp_proxy(&i.cluster, &i.cluster);
        tcp.idle_timeout = seconds(IDLE);
        let mut out = Vec::new();
        if i.protocol == Protocol::Kafka {
            out.push(NetworkFilter::Other(Box::new(
                crate::wire::contrib::kafka_broker(&sanitize(&i.cluster)),
            )));
        }
        out.push(NetworkFilter::TcpProxy(Box::new(tcp)));
        return out;
    }
    let (route_config, virtual_host) = match i.inbound.service() {
        _ if proxy.naming.unified => (i.listener.clone(), i.listener.clone()),
        Some(service) => (format!("inbound:{service}"), service.to_owned()),
        None => (i.listener.clone(), i.listener.clone()),
    };
    let mut action = to_cluster(&i.cluster);
    action.timeout = seconds(0);
    let routes = vec![prefix_route("/", action)];
    let mut hcm = manager(
        &i.cluster,
        &proxy.known_internal(),
        &route_config,
        &virtual_host,
        routes,
    );
    super::web_sockets::accept(proxy, &mut hcm);
    super::http10::accept(proxy, &mut hcm);
    super::delivery::mark_undelivered(proxy, &mut hcm);
    super::resilience::drain_after_failure(proxy, &mut hcm);
    hcm.routes.request_headers_to_remove = vec![SENDER.to_owned()];
    let m = &mut hcm.manager;
    m.common_http_protocol_options = Some(HttpProtocolOptions {
        idle_timeout: seconds(IDLE),
        ..Default::default()
    });
    m.stream_idle_timeout = seconds(STREAM_IDLE);
    m.forward_client_cert_details = ForwardClientCertDetails::SanitizeSet as i32;
    m.set_current_client_cert_details = Some(SetCurrentClientCertDetails {
        uri: true,
        ..Default::default()
    });
    if i.protocol == Protocol::Grpc {
        m.http_filters.insert(0, grpc_stats());
    }
    super::limits::raise_inbound(proxy, &mut hcm);
    vec![http(hcm)]
}

/// `envoy.filters.http.grpc_stats`.
pub(crate) fn grpc_stats()
-> envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpFilter {
    http_filter(
        "envoy.filters.http.grpc_stats",
        &GrpcStats {
            emit_filter_state: true,
            ..Default::default()
        },
    )
}

fn add_listener(proxy: &ProxyView<'_>, set: &mut ResourceSet, i: &Inb<'_>, transparent: bool) {
    let mode = proxy.inbound_tls();
    let mut chain = Chain {
        filters: filters(proxy, i),
        ..Default::default()
    };
    if mode.is_some() {
        set.uses_mesh_secrets = true;
        // With mTLS and nothing that allows, everything is denied.
        let rbac = Rbac {
            rules: Some(Rules::default()),
            stat_prefix: format!("{}.", sanitize(&i.listener)),
            ..Default::default()
        };
        chain.filters.insert(
            0,
            NetworkFilter::Other(Box::new(network_filter(NETWORK_RBAC, &rbac))),
        );
        chain.transport_socket =
            Some(proxy.memo.intern(ServerKey(proxy.membership.clone()), || {
                tls::downstream(proxy.membership)
            }));
    }
    let metadata = if i.inbound.tags.is_empty() {
        unified_name_metadata(&self_inbound(&i.section))
    } else {
        tags_metadata(&i.inbound.tags)
    };
    let mut item = ListenerItem {
        listener: Listener {
            name: i.listener.clone(),
            address: socket(&i.address, i.inbound.port),
            metadata: Some(metadata),
            stat_prefix: proxy.naming.stat_prefix(&i.listener),
            traffic_direction: TrafficDirection::Inbound as i32,
            max_connections_to_accept_per_socket_event: crate::parts::limits::accept_batch(proxy),
            enable_reuse_port: boolv(proxy.context.metadata.has_feature("feature-reuse-port")),
            // A redirected connection has the socket options of the passthrough listener.
            tcp_keepalive: super::resilience::client_probes(proxy).filter(|_| !transparent),
            bind_to_port: if transparent { boolv(false) } else { None },
            ..Default::default()
        },
        chains: vec![chain],
        part: ProxyPart::Inbound(i.key(proxy), i.protocol),
    };
    if mode == Some(TlsMode::Permissive) {
        accept_plain(&mut item);
    }
    set.add_listener(item);
}

/// Has an inbound take traffic from outside of the mesh as well, plain or encrypted by the
/// application. It has no identity, so no access control applies to it.
pub(crate) fn accept_plain(inbound: &mut ListenerItem) {
    let [secured] = inbound.chains.as_slice() else {
        return;
    };
    if !secured.is_tls() {
        return;
    }
    let transport = |protocol: &str, alpn: &[&str]| {
        Some(FilterChainMatch {
            transport_protocol: protocol.to_owned(),
            application_protocols: alpn.iter().map(|a| (*a).to_owned()).collect(),
            ..Default::default()
        })
    };
    let mut plain = Chain {
        transport_socket: None,
        ..secured.clone()
    };
    plain
        .filters
        .retain(|f| !matches!(f, NetworkFilter::Other(f) if f.name == NETWORK_RBAC));
    let of = |filter_chain_match, chain: &Chain| Chain {
        filter_chain_match,
        ..chain.clone()
    };
    inbound.chains = vec![
        of(transport("raw_buffer", &[]), &plain),
        of(transport("tls", &[]), &plain),
        of(transport("tls", &[tls::ALPN]), secured),
    ];
    inbound.inspect_tls();
}

/// Undoes [`accept_plain`].
pub(crate) fn refuse_plain(inbound: &mut ListenerItem) {
    if let Some(secured) = inbound.chains.iter().find(|c| c.is_tls()) {
        inbound.chains = vec![Chain {
            filter_chain_match: None,
            ..secured.clone()
        }];
        inbound
            .listener
            .listener_filters
            .retain(|f| f.name != TLS_INSPECTOR);
    }
}
