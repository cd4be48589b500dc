//! Generates a proxy's template for calls by address. Its listener and cluster are among the
//! proxy's own resources while policies edit those, and are taken out before any patch.

use crate::{
    GenerateError, Generated,
    parts::{
        client_address,
        resilience::Resilience,
        transparent::{Transparent, original_dst},
    },
    policies::proxy_patch,
    type_urls,
    view::ProxyView,
    wire::{
        hcm::tcp_proxy,
        proto::{boolv, seconds, tags_metadata, u32v},
        resources::{
            Chain, ClusterItem, ListenerItem, NetworkFilter, ProxyPart, ResourceSet, encoded,
            of_bytes,
        },
        tls::{self, Servers},
    },
};
use envoy_types::pb::envoy::config::{core::v3::TrafficDirection, listener::v3::Listener};
use ikada_first_use::listed::{CallTemplate, FEATURE, NAME, TEMPLATE_TYPE};
use ikada_message::message;
use ikada_model::{Kind, Tags};
use ikada_policy::Matched;
use ikada_topology::{ServiceInstance, local_ips, source_ips};
use prost::Message;
use std::{collections::BTreeSet, sync::Arc};

/// A busy inbound that also accepts plain text may take a late handshake for that.
const CONNECT_ATTEMPTS: u32 = 3;
/// A cluster has only one host to forget, and a proxy may have thousands of clusters with a timer.
const CLEANUP_SECONDS: i64 = 3600;

/// Adds the listener and the cluster, if the proxy calls by address.
pub(crate) fn add(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    let passthrough = proxy.naming.passthrough("outbound", "ipv4");
    if !proxy.context.metadata.has_feature(FEATURE)
        || !set.listeners.contains_key(&passthrough)
        || !proxy.behaviour().is_ikada()
        || proxy.inbound_tls().is_none()
    {
        return;
    }

    let nobody = Servers::Named(Vec::new());
    let mut item = original_dst(NAME);
    item.cluster.transport_socket = Some(tls::upstream(proxy.membership, &nobody, ""));
    set.add_cluster(item);
    set.uses_mesh_secrets = true;

    // The server then sees the address that it would see without a mesh.
    let own_source = client_address::is_kept(proxy).then(client_address::filter);
    let mut tcp = tcp_proxy(NAME, NAME);
    tcp.max_connect_attempts = u32v(CONNECT_ATTEMPTS);
    set.add_listener(ListenerItem {
        listener: message!(Listener {
            name: NAME.to_owned(),
            metadata: Some(tags_metadata(&Tags::new())),
            traffic_direction: TrafficDirection::Outbound as i32,
            bind_to_port: boolv(false),
            listener_filters: own_source.into_iter().collect(),
            drain_type: Resilience::of(proxy).drain_type(),
        }),
        chains: vec![Chain {
            filters: vec![NetworkFilter::TcpProxy(Box::new(tcp))],
            ..Default::default()
        }],
        part: ProxyPart::System,
    });
}

/// Takes out what [`add`] has added.
pub(crate) fn take(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    matched: &Matched,
) -> Result<Option<CallTemplate>, GenerateError> {
    let Some(listener) = set.listeners.remove(NAME) else {
        return Ok(None);
    };
    let Some(cluster) = set.clusters.remove(NAME) else {
        return Ok(None);
    };

    let mut listener = [encoded(type_urls::LISTENER, NAME, &listener.finish())];
    let missing = proxy.context.metadata.missing_extensions;
    missing.leave_out(proxy.memo, &mut listener)?;
    let [listener] = listener;

    // A Mesh or a MeshPassthrough that restricts the outside leaves this cluster out.
    let passthrough = set
        .clusters
        .get(&proxy.naming.passthrough("outbound", "ipv4"))
        .filter(|_| !proxy_patch::applies(proxy, matched.of(Kind::MeshProxyPatch)));

    let local_ips = local_ips(proxy.context.dataplane);
    let source_ips = source_ips(proxy.context.dataplane);

    Ok(Some(CallTemplate {
        listener: listener.bytes.to_vec(),
        cluster: encode_cluster(*cluster),
        passthrough: passthrough.map(|item| encode_cluster(ClusterItem::clone(item))),
        secrets: proxy.membership.secrets_over_xds(),
        own_addresses: own_addresses(proxy),
        has_ipv6: Transparent::of(proxy)?.is_some_and(|it| it.ipv6),
        local_ips: local_ips.iter().map(ToString::to_string).collect(),
        source_ips: source_ips.iter().map(ToString::to_string).collect(),
        zone: proxy.context.settings.zone.clone(),
    }))
}

fn encode_cluster(mut item: ClusterItem) -> Vec<u8> {
    item.cluster.cleanup_interval = seconds(CLEANUP_SECONDS);
    crate::encode::encode(&item.finish())
}

/// It has the addresses of every stage, because the table may be ahead of the template.
fn own_addresses(proxy: &ProxyView<'_>) -> Vec<String> {
    let dataplane = Arc::new(proxy.context.dataplane.clone());
    let claimed = ServiceInstance::all_of(&dataplane).flat_map(|it| it.claimed_addresses());
    let addresses: BTreeSet<_> = claimed.map(|claim| claim.address).collect();
    addresses.iter().map(ToString::to_string).collect()
}

/// The template as the resource that a node sends.
pub fn template_resource(template: &CallTemplate) -> Generated {
    of_bytes(TEMPLATE_TYPE, NAME, template.encode_to_vec())
}
