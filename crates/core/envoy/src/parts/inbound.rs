//! Listeners and clusters of a proxy's own ports.

use super::{
    client_address,
    transparent::{self, Transparent},
};
use crate::{
    context::GenerateError,
    destination::endpoints::PLACEHOLDER_PORT,
    memo::Remembered,
    view::ProxyView,
    wire::{
        hcm::{http, manager, prefix_route, static_cluster, tcp_clusters, tcp_proxy, to_cluster},
        naming::{SENDER, listener_copy, self_inbound, socket_path},
        proto::{
            boolv, pipe, sanitize, seconds, socket, tags_metadata, u32v, unified_name_metadata,
        },
        resources::{
            Chain, ClusterItem, Hcm, HttpVersion, ListenerItem, NETWORK_RBAC, NetworkFilter,
            Protocol, ProxyPart, ResourceSet, TLS_INSPECTOR, http_filter, network_filter,
        },
        tls,
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::{
            Cluster,
            cluster::{LbConfig, OriginalDstLbConfig},
        },
        core::v3::{HttpProtocolOptions, TrafficDirection, TransportSocket},
        listener::v3::{FilterChainMatch, Listener},
        rbac::v3::Rbac as Rules,
        route::v3::route::Action,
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
use envoy_types::pb::google::protobuf::Duration;
use ikada_message::message;
use ikada_model::{
    dataplane::{Inbound, addresses::second_addresses},
    forwarding::LOOPBACK_ADDRESSES,
    kinds::mesh_global_rate_limit,
    mesh::TlsMode,
};
use ikada_policy::InboundKey;
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

/// Route table entries and timeouts before policies: twice those of outbounds, so that the client's
/// side gives up first.
const CONNECT: i64 = 10;
const IDLE: i64 = 7200;
const STREAM_IDLE: i64 = 3600;
/// How long a permissive TCP inbound with the scope `mesh` waits for a proxy's ClientHello. A
/// client in plain text waits that long for a server that speaks first. A proxy that is later tries
/// again.
const HELLO_TIMEOUT_NANOS: i32 = 250_000_000;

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

    /// The other addresses of the machine at which it takes redirected connections. With the
    /// scope `mesh`, those of the machine's other processes are redirected too.
    pub(crate) fn second_addresses(&self, proxy: &ProxyView<'_>) -> Vec<IpAddr> {
        let Ok(Some(transparent)) = Transparent::of(proxy) else {
            return Vec::new();
        };
        if !self.inbound.address.is_empty() || !proxy.behaviour().is_ikada() {
            return Vec::new();
        }

        let own: Option<IpAddr> = self.address.parse().ok();
        let recorded = second_addresses(proxy.context.dataplane).into_iter();
        let mut all = Vec::from_iter(recorded.map(|(address, _)| address));
        if proxy.context.metadata.has_mesh_scope() {
            all.extend(self.free_loopback_addresses(proxy));
        }

        all.retain(|address| Some(*address) != own && (address.is_ipv4() || transparent.ipv6));
        all
    }

    /// Envoy rejects two listeners on one address, so an inbound that names one keeps it.
    fn free_loopback_addresses(&self, proxy: &ProxyView<'_>) -> Vec<IpAddr> {
        let mut free = Vec::from(LOOPBACK_ADDRESSES);
        for other in &proxy.dataplane.networking.inbound {
            if other.port == self.inbound.port && !other.address.is_empty() {
                let named = proxy.world.resolve(&other.address);
                let named = named.and_then(|it| it.parse::<IpAddr>().ok());
                free.retain(|address| Some(*address) != named);
            }
        }
        free
    }

    /// The name of the cluster for its calls at loopback addresses, if its own would take them to
    /// the `serviceAddress`. Another program may listen there, or could not be shown their source.
    pub(crate) fn loopback_cluster(&self, proxy: &ProxyView<'_>) -> Option<String> {
        let needs_one = !self.inbound.service_address.is_empty()
            && self.inbound.workload_port() == self.inbound.port
            && !self.is_limiter(proxy);
        needs_one.then(|| listener_copy(&self.cluster, Ipv4Addr::LOCALHOST.into()))
    }

    /// Whether it leads to the rate limit service in `ikada-dp`.
    fn is_limiter(&self, proxy: &ProxyView<'_>) -> bool {
        let metadata = proxy.context.metadata;
        metadata.has_feature(mesh_global_rate_limit::FEATURE) && self.protocol == Protocol::Grpc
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
/// not bind.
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

/// Gives each edited inbound a listener on every second address. One listener for all addresses
/// will not do, because Envoy would also hand it the application's own calls to that port.
pub(crate) fn copy_to_second_addresses(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
) -> Result<(), GenerateError> {
    for i in inbounds(proxy)? {
        for address in i.second_addresses(proxy) {
            let Some(original) = set.listeners.get(&i.listener) else {
                continue;
            };
            let mut copy = ListenerItem::clone(original);
            copy.listener.name = listener_copy(&i.listener, address);
            copy.listener.address = socket(&address.to_string(), i.inbound.port);
            if address.is_loopback()
                && let Some(name) = i.loopback_cluster(proxy)
            {
                add_loopback_cluster(set, &i, &name);
                set_cluster(&mut copy, &name);
            }
            set.add_listener(copy);
        }
    }
    Ok(())
}

/// Copies the inbound's cluster, with the same statistics, so that it calls the dialled address.
/// Where the client's address is not kept, the kernel chooses the same one.
fn add_loopback_cluster(set: &mut ResourceSet, i: &Inb<'_>, name: &str) {
    let Some(original) = set.clusters.get(&i.cluster) else {
        return;
    };
    let dialled = transparent::original_dst(name).cluster;

    let mut copy = ClusterItem::clone(original);
    copy.cluster = message!(Cluster {
        name: dialled.name,
        alt_stat_name: sanitize(&i.cluster),
        cluster_discovery_type: dialled.cluster_discovery_type,
        lb_policy: dialled.lb_policy,
        load_assignment: None,
        upstream_bind_config: None,
        ..copy.cluster
    });
    set.add_cluster(copy);
}

/// Sends all that an inbound forwards to this cluster.
fn set_cluster(inbound: &mut ListenerItem, name: &str) {
    for chain in &mut inbound.chains {
        for tcp in chain.tcp_proxies_mut() {
            tcp.cluster_specifier = Some(tcp_clusters(&[(name.to_owned(), 1)]));
        }
        for route in chain.hcms_mut().flat_map(Hcm::routes_mut) {
            if let Some(Action::Route(action)) = &mut route.action {
                action.cluster_specifier = to_cluster(name).cluster_specifier;
            }
        }
    }
}

/// A cluster that calls the application at the address that the client has dialled.
fn dialled_cluster(i: &Inb<'_>, part: ProxyPart) -> ClusterItem {
    let mut item = transparent::original_dst(&i.cluster);
    item.part = part;
    item.cluster.lb_config = Some(LbConfig::OriginalDstLbConfig(message!(
        OriginalDstLbConfig {
            upstream_port_override: u32v(i.inbound.workload_port()),
        }
    )));
    item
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
    let is_limiter = i.is_limiter(proxy);
    let limiter = is_limiter.then(|| {
        pipe(&socket_path(
            &proxy.context.metadata.workdir,
            mesh_global_rate_limit::SOCKET,
        ))
    });
    let second_addresses = i.second_addresses(proxy);
    let follows_client =
        !second_addresses.is_empty() && i.inbound.service_address.is_empty() && !is_limiter;
    let mut item = if follows_client {
        dialled_cluster(i, part)
    } else {
        let endpoint = limiter.unwrap_or_else(|| socket(address, i.inbound.workload_port()));
        static_cluster(&i.cluster, endpoint, part)
    };
    if is_limiter {
        // Envoy's default would let a burst of requests pass uncounted.
        let limits = item.thresholds();
        let most = u32v(super::limits::MAX_CONCURRENT);
        limits.max_requests = most;
        limits.max_pending_requests = most;
    }
    item.cluster.connect_timeout = seconds(CONNECT);
    if i.protocol.is_http() {
        item.http
            .get_or_insert_default()
            .common_http_protocol_options = Some(message!(HttpProtocolOptions {
            idle_timeout: seconds(IDLE),
        }));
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
    let keeps_clients = transparent && client_address::is_kept_for(proxy, i.inbound);
    let binds_source = keeps_clients
        || is_loopback && reaches_control_plane
        || transparent && !matches!(address, "127.0.0.1" | "::1");
    if binds_source && !is_limiter {
        let is_ipv6 = address.contains(':');
        let mut families = vec![is_ipv6];
        if follows_client && second_addresses.iter().any(|it| it.is_ipv6() != is_ipv6) {
            families.push(!is_ipv6);
        }
        item.cluster.upstream_bind_config =
            Some(client_address::own_source(keeps_clients, &families));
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
    m.common_http_protocol_options = Some(message!(HttpProtocolOptions {
        idle_timeout: seconds(IDLE),
    }));
    m.stream_idle_timeout = seconds(STREAM_IDLE);
    m.forward_client_cert_details = ForwardClientCertDetails::SanitizeSet as i32;
    m.set_current_client_cert_details = Some(message!(SetCurrentClientCertDetails { uri: true }));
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
        &message!(GrpcStats {
            emit_filter_state: true,
        }),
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
        let rbac = message!(Rbac {
            rules: Some(Rules::default()),
            stat_prefix: format!("{}.", sanitize(&i.listener)),
        });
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
        listener: message!(Listener {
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
        }),
        chains: vec![chain],
        part: ProxyPart::Inbound(i.key(proxy), i.protocol),
    };
    if mode == Some(TlsMode::Permissive) || super::plain_text::has_permissive_form(proxy) {
        accept_plain(&mut item);
    }
    if mode.is_some() && !i.protocol.is_http() && proxy.context.metadata.has_mesh_scope() {
        item.listener.listener_filters_timeout = Some(message!(Duration {
            nanos: HELLO_TIMEOUT_NANOS
        }));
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
        Some(message!(FilterChainMatch {
            transport_protocol: protocol.to_owned(),
            application_protocols: alpn.iter().map(|a| (*a).to_owned()).collect(),
        }))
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
        of(transport(super::plain_text::RAW_BUFFER, &[]), &plain),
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
