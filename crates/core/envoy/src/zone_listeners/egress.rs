//! The proxy answers for MeshExternalServices with its own identity, and calls them.

use super::{ServedPort, ways};
use crate::{
    destination::resource::is_called_here,
    egress::{
        external::{Names, of_mesh_external_service, terminate},
        standby::Standby,
    },
    parts::isolation,
    policies::{self, outbound_rules::OutboundPolicies},
    view::ProxyView,
    wire::{
        resources::{Chain, ClusterItem, MAX_PRIORITY, ResourceSet},
        tls,
    },
};
use envoy_types::pb::envoy::config::cluster::v3::cluster::common_lb_config::LocalityConfigSpecifier;
use ikada_model::{Kind, Tags};

/// Adds clusters, and gives the chains that lead to them. A proxy without a MeshIdentity has none:
/// clients would not know it.
pub(super) fn chains(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    said: &OutboundPolicies,
) -> Vec<Chain> {
    if !proxy.membership.has_identity() {
        return Vec::new();
    }
    let all = ways(proxy, set, Kind::MeshExternalService, |r| {
        is_called_here(proxy, r)
    });
    let mut socket = tls::downstream_by_bundle(proxy.membership);
    said.client.tls.apply(&mut socket);
    let chain = |way: ServedPort<'_>| {
        set.add_cluster(cluster(proxy, &way, said)?);
        let names = Names {
            chain: &way.cluster,
            service: &way.cluster,
            routes: &way.cluster,
            cluster: &way.cluster,
        };
        let mut chain = terminate(
            proxy,
            way.sni,
            &names,
            way.destination.protocol,
            &Tags::new(),
        );
        Standby::of(way.resource)
            .into_iter()
            .for_each(|standby| standby.edit_chain(&mut chain));
        Some(Chain {
            transport_socket: Some(socket.clone()),
            ..chain
        })
    };
    all.into_iter().filter_map(chain).collect()
}

/// `None`: there is nothing to call. `to` items of the proxy's policies apply as to an outbound.
fn cluster(
    proxy: &ProxyView<'_>,
    way: &ServedPort<'_>,
    said: &OutboundPolicies,
) -> Option<ClusterItem> {
    let mut item = of_mesh_external_service(proxy, &way.cluster, way.resource, &Tags::new());
    // As in Kuma they are in no zone, and the first priority is kept for the own one.
    for group in &mut item
        .cluster
        .load_assignment
        .as_mut()
        .filter(|a| !a.endpoints.is_empty())?
        .endpoints
    {
        group
            .locality
            .iter_mut()
            .for_each(|locality| locality.zone.clear());
        group.priority = (group.priority + 1).min(MAX_PRIORITY);
    }
    item.speak_as(way.destination.protocol);
    let rules = said.effective(proxy, &way.destination);
    policies::edit_cluster(
        proxy,
        &mut item,
        &way.destination,
        &rules,
        &said.client_of_cluster(&rules),
    );
    // The endpoints have priorities and no weights.
    if let Some(config) = &mut item.cluster.common_lb_config {
        config
            .locality_config_specifier
            .take_if(|c| matches!(c, LocalityConfigSpecifier::LocalityWeightedLbConfig(_)));
    }
    crate::parts::limits::raise_cluster(proxy, &mut item);
    if isolation::is_enabled(proxy) {
        isolation::separate_upstream_streams(&mut item, isolation::PeerDistance::Remote);
    }
    Some(item)
}
