//! Fills a proxy's template with one address.
//!
//! Envoy closes the connections of a listener that changes or goes, but not those of a cluster. So
//! the listener depends only on the address, and the cluster has all that depends on its owners.

use crate::{
    Generated, type_urls,
    wire::{
        encode::{pack, unpack},
        proto::{sanitize, socket},
        resources::encoded,
        tls,
    },
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::Cluster,
        listener::v3::{Listener, filter::ConfigType},
    },
    extensions::filters::network::tcp_proxy::v3::{TcpProxy, tcp_proxy::ClusterSpecifier},
};
use ikada_first_use::listed::{CallTemplate, Owner, call_name};
use ikada_model::dataplane::exclusions::InboundExclusions;
use prost::Message;
use std::{collections::BTreeSet, net::SocketAddr};

/// The resources of one address. Both have its [`call_name`].
pub struct AddressCall {
    pub listener: Generated,
    pub cluster: Generated,
}

/// Whether the firewall of an owner lets this proxy's calls past its sidecar. They then stay plain
/// text, as to an address that is withdrawn.
pub fn is_excluded(template: &CallTemplate, address: SocketAddr, owners: &[Owner]) -> bool {
    let sources = Vec::from_iter(template.source_ips.iter().filter_map(|it| it.parse().ok()));
    owners.iter().any(|owner| {
        InboundExclusions::parse(&owner.excluded_clients).has_client(&sources, address.ip())
    })
}

/// Generates a listed address. Returns `None` without an identity to accept, or if the template
/// cannot be read.
pub fn expand_call(
    template: &CallTemplate,
    address: SocketAddr,
    owners: &[Owner],
) -> Option<AddressCall> {
    let identities: BTreeSet<&String> = owners.iter().flat_map(|it| &it.identities).collect();

    let mut cluster = Cluster::decode(template.cluster.as_slice()).ok()?;
    cluster.alt_stat_name = owners.iter().map(|it| &it.statistics).min()?.clone();
    tls::accept_only(cluster.transport_socket.as_mut()?, &identities)?;

    with_cluster(template, address, cluster)
}

/// Generates an address that is no longer listed, so that its open calls go on and new ones pass as
/// plain text. Returns `None` if only the passthrough listener can decide about new ones.
pub fn expand_withdrawn(template: &CallTemplate, address: SocketAddr) -> Option<AddressCall> {
    let mut cluster = Cluster::decode(template.passthrough.as_deref()?).ok()?;
    cluster.alt_stat_name = sanitize(&cluster.name);

    with_cluster(template, address, cluster)
}

/// The name of Envoy's gauge of the open connections to an address.
pub fn connections_gauge(address: SocketAddr) -> String {
    let prefix = sanitize(&call_name(address));
    format!("listener.{prefix}.downstream_cx_active")
}

fn with_cluster(
    template: &CallTemplate,
    address: SocketAddr,
    mut cluster: Cluster,
) -> Option<AddressCall> {
    let name = call_name(address);
    cluster.name.clone_from(&name);

    let mut listener = Listener::decode(template.listener.as_slice()).ok()?;
    listener.name.clone_from(&name);
    listener.stat_prefix = sanitize(&name);
    listener.address = socket(&address.ip().to_string(), address.port().into());

    let last_filter = listener.filter_chains.first_mut()?.filters.last_mut()?;
    let Some(ConfigType::TypedConfig(config)) = &mut last_filter.config_type else {
        return None;
    };
    let mut tcp = unpack::<TcpProxy>(config)?;
    tcp.cluster_specifier = Some(ClusterSpecifier::Cluster(name.clone()));
    *config = pack(&tcp);

    Some(AddressCall {
        listener: encoded(type_urls::LISTENER, &name, &listener),
        cluster: encoded(type_urls::CLUSTER, &name, &cluster),
    })
}
