//! Replaces the limits and HTTP options of Envoy that an application would not meet without a mesh.
//! `docs/reference/limits.md` lists those that stay, each with its reason.
//!
//! The size of headers stays: nghttp2 answers a field of more than 64 KiB by closing the
//! connection, which between sidecars carries other calls too.

use super::resilience::RESILIENCE_FEATURE;
use crate::{
    view::{MeshView, ProxyView},
    wire::{
        proto::{matching, seconds, u32v},
        resources::{Chain, ClusterItem, Hcm, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::{
    envoy::{
        config::{cluster::v3::cluster::LbPolicy, core::v3::TrafficDirection},
        extensions::upstreams::http::v3::http_protocol_options::{
            UpstreamProtocolOptions, explicit_http_config::ProtocolConfig,
        },
    },
    google::protobuf::UInt32Value,
};

/// The connections, requests and waiting requests of one cluster. This is more than the ports from
/// which a machine can connect to one server.
pub(crate) const MAX_CONCURRENT: u32 = 65_536;
const MAX_HEADERS: u32 = 1000;
/// As on an inbound, this is twice the default of a client's MeshTimeout.
const STREAM_IDLE_SECONDS: i64 = 3600;

/// The upgrades that are ignored instead of rejected. RE2 cannot express "all but `websocket`".
pub(crate) const IGNORED_UPGRADES: &str = "[^Ww].*";
/// A patch may allow any upgrade in a gateway's routes, which its listener does not contain.
const IGNORED_UPGRADES_OF_GATEWAYS: &str = "TLS/.*";

/// The requests that a cluster allows unless a policy limits them.
pub(crate) struct RequestLimits {
    pub(crate) active: u32,
    pub(crate) pending: u32,
}

impl RequestLimits {
    /// The requests of all clients pile up at the inbound of a hung application. At 32 KiB each,
    /// they must fit into the 512 MiB of a Pod's sidecar.
    pub(crate) fn of(is_http_inbound: bool) -> RequestLimits {
        if is_http_inbound {
            RequestLimits {
                active: 8192,
                pending: 1024,
            }
        } else {
            RequestLimits {
                active: MAX_CONCURRENT,
                pending: MAX_CONCURRENT,
            }
        }
    }
}

/// No default policy has ever named the limits of inbounds, so `ikada-dp` gets this in every mesh.
pub(crate) fn are_raised_for_inbounds(proxy: &ProxyView<'_>) -> bool {
    proxy.behaviour().is_ikada() || proxy.context.metadata.has_feature(RESILIENCE_FEATURE)
}

/// Edits inbound clusters and passthrough, after the policies.
pub(crate) fn raise_own(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    // Passthrough sends a connection to a redirect port back to that port. The firewall rules of
    // `ikada-dp` reject it. With other rules, only Envoy's limit ends that loop. After a
    // takeover, Kuma's CNI plugin may still write the rules of Pods.
    let is_pod = proxy.context.dataplane.kubernetes_uid().is_some();
    let rejects_loops = proxy.context.metadata.has_feature(RESILIENCE_FEATURE)
        && (!is_pod || proxy.behaviour().is_ikada());

    for item in set.clusters.values_mut() {
        let is_raised = match item.part {
            ProxyPart::Inbound(..) => are_raised_for_inbounds(proxy),
            ProxyPart::System => rejects_loops && is_passthrough(item),
        };
        if !is_raised {
            continue;
        }

        let limits = item.thresholds();
        let has_policy = limits.max_connections.is_some()
            || limits.max_pending_requests.is_some()
            || limits.max_requests.is_some();
        // In an older mesh, a policy may rely on Envoy's values for the fields that it leaves out.
        if !has_policy {
            fill_thresholds(item);
        }
        raise_cluster(proxy, item);
    }

    for item in set.listeners.values_mut() {
        if item.listener.traffic_direction == TrafficDirection::Outbound as i32 {
            raise_forwarding(proxy, &mut item.chains);
        }
    }
}

/// How many connections a listener accepts at once. A worker learns of an overload only between two
/// events, and by default it takes the kernel's whole queue in one, which can need 100 MiB.
pub(crate) fn accept_batch(proxy: &ProxyView<'_>) -> Option<UInt32Value> {
    const CONNECTIONS: u32 = 32;
    u32v(CONNECTIONS).filter(|_| proxy.context.metadata.sheds_load)
}

pub(crate) fn is_passthrough(item: &ClusterItem) -> bool {
    item.cluster.lb_policy == LbPolicy::ClusterProvided as i32
        || item.cluster.name.starts_with("meshpassthrough_")
}

fn fill_thresholds(item: &mut ClusterItem) {
    let is_http_inbound = matches!(item.part, ProxyPart::Inbound(_, it) if it.is_http());
    let requests = RequestLimits::of(is_http_inbound);

    let limits = item.thresholds();
    limits.max_connections = limits.max_connections.or(u32v(MAX_CONCURRENT));
    limits.max_requests = limits.max_requests.or(u32v(requests.active));
    limits.max_pending_requests = limits.max_pending_requests.or(u32v(requests.pending));
}

/// Edits a cluster that carries the calls of applications, after the policies.
pub(crate) fn raise_cluster(mesh_view: &MeshView<'_>, item: &mut ClusterItem) {
    let behaviour = mesh_view.behaviour();
    if behaviour.is_ikada() {
        fill_thresholds(item);
    }

    let Some(http) = &mut item.http else {
        return;
    };
    if behaviour.is_ikada() {
        let common = http.common_http_protocol_options.get_or_insert_default();
        common.max_headers_count = u32v(MAX_HEADERS);
    }
    if behaviour.is_ikada()
        && let Some(UpstreamProtocolOptions::ExplicitHttpConfig(explicit)) =
            &mut http.upstream_protocol_options
        && let Some(ProtocolConfig::HttpProtocolOptions(http1)) = &mut explicit.protocol_config
    {
        http1.enable_trailers = true;
    }
}

/// Edits the chains of passthrough or of a zone proxy. Envoy's idle timeouts would cut calls there
/// that both ends allow. TCP keepalive still ends the connections to dead machines.
pub(crate) fn raise_forwarding(mesh_view: &MeshView<'_>, chains: &mut [Chain]) {
    let behaviour = mesh_view.behaviour();
    for chain in chains {
        for hcm in chain.hcms_mut() {
            raise_outbound(mesh_view, hcm);
        }
        if behaviour.is_ikada() {
            extend_idle_timeouts(chain);
        }
    }
}

fn extend_idle_timeouts(chain: &mut Chain) {
    for tcp in chain.tcp_proxies_mut() {
        tcp.idle_timeout = tcp.idle_timeout.or(seconds(0));
    }
    for hcm in chain.hcms_mut() {
        let timeout = &mut hcm.manager.stream_idle_timeout;
        *timeout = timeout.or(seconds(STREAM_IDLE_SECONDS));
    }
}

pub(crate) fn raise_inbound(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    let behaviour = mesh_view.behaviour();
    if behaviour.is_ikada() {
        pass_http_features(hcm, IGNORED_UPGRADES);
    }
    if behaviour.is_ikada() {
        let common = &mut hcm.manager.common_http_protocol_options;
        common.get_or_insert_default().max_headers_count = u32v(MAX_HEADERS);
    }
}

/// Unlike Envoy, an application may not open another connection when it runs out of streams.
pub(crate) fn raise_outbound(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    raise_inbound(mesh_view, hcm);
    if mesh_view.behaviour().is_ikada() {
        let http2 = hcm.manager.http2_protocol_options.get_or_insert_default();
        http2.max_concurrent_streams = u32v(MAX_CONCURRENT);
    }
}

/// A gateway keeps its limits on requests, because nobody has authenticated its clients.
pub(crate) fn raise_gateway(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    if mesh_view.behaviour().is_ikada() {
        pass_http_features(hcm, IGNORED_UPGRADES_OF_GATEWAYS);
    }
}

/// This also passes methods in small letters, which denials of methods and Rego reject.
fn pass_http_features(hcm: &mut Hcm, ignored_upgrades: &str) {
    // Without this, Envoy also drops 102 and 103.
    hcm.manager.proxy_100_continue = true;

    let http1 = hcm.manager.http_protocol_options.get_or_insert_default();
    http1.allow_custom_methods = true;
    http1.enable_trailers = true;
    http1.ignore_http_11_upgrade = vec![matching(ignored_upgrades)];
}
