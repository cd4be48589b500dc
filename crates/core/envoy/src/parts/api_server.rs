//! Lets a Pod reach the API server of its cluster in a mesh without passthrough.

use crate::{
    parts::transparent::{original_dst, passthrough, to},
    view::ProxyView,
    wire::{proto::boolv, resources::ResourceSet},
};
use envoy_types::pb::envoy::config::core::v3::TrafficDirection;

/// Adds a listener at the API server's address, and a cluster that sends its connections on.
pub(crate) fn add_bypass(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    let Some(server) = proxy.world.settings().api_server else {
        return;
    };
    if proxy.mesh.passthrough() || proxy.context.dataplane.kubernetes_uid().is_none() {
        return;
    }
    let name = proxy.naming.api_server_bypass();
    set.add_cluster(original_dst(&name));
    let mut item = passthrough(
        proxy,
        &name,
        &server.ip().to_string(),
        server.port().into(),
        TrafficDirection::Outbound,
        vec![to(&name)],
    );
    item.listener.bind_to_port = boolv(false);
    item.listener.stat_prefix.clear();
    set.add_listener(item);
}
