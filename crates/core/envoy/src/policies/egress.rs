//! What policies do on a ZoneEgress. They are matched against the service that is called, not
//! against the proxy.

use super::{
    OnOutbounds, POLICIES, conf, legacy, matching, outbound_rules::OutboundPolicies, outgoing,
};
use crate::{
    destination::{
        Destination,
        spread::{self, Spread},
    },
    memo::inputs::Input,
    view::ProxyView,
    wire::resources::{Chain, ClusterItem, ListenerItem, Protocol, ProxyPart, ResourceSet},
};
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::common_lb_config::LocalityConfigSpecifier,
    endpoint::v3::ClusterLoadAssignment, listener::v3::Listener,
};
use ikada_message::message;
use ikada_model::{
    Kind, Tags,
    kind::EgressRole::{Client, Server},
    kinds::{external_service::ExternalService, mesh_load_balancing_strategy::Conf},
    labels::TAG_SERVICE,
};
use ikada_policy::{
    InboundKey, MatchOptions, Matched, TypedMatch, budget, match_egress, rules::first_containing,
};
use std::sync::Arc;

fn matched(proxy: &ProxyView<'_>, kind: Kind, tags: &Tags) -> TypedMatch {
    budget::for_kind(kind, || {
        match_egress(
            proxy.world.unrecorded(),
            tags,
            proxy.world.list_in(kind, proxy.mesh_name),
            &MatchOptions::default(),
        )
    })
}

/// Which of the other zones are preferred for a legacy service. The egress does not know the
/// client, so policies for the whole mesh count.
pub(crate) fn edit_service(
    proxy: &ProxyView<'_>,
    service: &str,
    cluster: &mut ClusterItem,
    endpoints: ClusterLoadAssignment,
) -> ClusterLoadAssignment {
    cluster.track();
    let rules = matched(
        proxy,
        Kind::MeshLoadBalancingStrategy,
        &Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]),
    );
    match rules
        .from
        .values()
        .find_map(|from| first_containing(&from.subsets, &Tags::new()))
    {
        Some(rule) => Spread::of(
            proxy,
            &spread::whereabouts(proxy, &rules),
            conf::read::<Conf>(&rule.conf).locality_awareness.as_ref(),
        )
        .arrange(endpoints),
        None => endpoints,
    }
}

/// Faults, limits and permissions of an ExternalService. While a permission cannot be read, nobody
/// reaches it.
pub(crate) fn edit_chains(
    proxy: &ProxyView<'_>,
    service: &ExternalService,
    protocol: Protocol,
    chains: Vec<Chain>,
) -> Vec<Chain> {
    if matching::unreadable(proxy, "", false).is_some() {
        return Vec::new();
    }
    let mut set = ResourceSet::default();
    let listener = message!(Listener {
        name: service.service().to_owned(),
    });
    set.add_listener(ListenerItem {
        listener,
        chains,
        part: ProxyPart::Inbound(InboundKey::default(), protocol),
    });
    legacy::edit_servers(proxy, &mut set, |_| Some(&service.tags));
    for policy in POLICIES
        .iter()
        .filter(|p| p.kind.on_egress() == Some(Server))
    {
        let rules = matched(proxy, policy.kind, &service.tags);
        if let Some(edit) = policy.own.filter(|_| !rules.policies.is_empty()) {
            budget::for_kind(policy.kind, || edit(proxy, &mut set, &rules));
        }
    }
    set.listeners
        .into_values()
        .flat_map(|item| item.chains)
        .collect()
}

/// Balancing, health checks and limits of a MeshExternalService.
pub(crate) fn edit_destination(
    proxy: &ProxyView<'_>,
    destination: &Arc<Destination>,
    chain: &mut Chain,
    cluster: &mut ClusterItem,
) {
    // What `to` items mean depends on them.
    proxy.world.note(Input::All(
        Kind::MeshExternalService,
        proxy.mesh_name.into(),
    ));
    let mut all = Matched::default();
    for kind in POLICIES
        .iter()
        .map(|p| p.kind)
        .filter(|kind| kind.on_egress() == Some(Client))
    {
        let policies = proxy
            .world
            .list_in(kind, proxy.mesh_name)
            .filter(|policy| !ikada_policy::is_of_tenant(policy))
            .cloned()
            .collect();
        all.insert(
            kind,
            TypedMatch {
                policies,
                ..matched(proxy, kind, &Tags::new())
            },
        );
    }
    let rules = OutboundPolicies::of(proxy, &all).effective(proxy, destination);
    for (policy, outgoing) in outgoing(proxy, destination, &rules, "", None)
        .filter(|(p, _)| p.kind.on_egress() == Some(Client))
    {
        if let OnOutbounds::Edits {
            chain: of_chain,
            cluster: of_cluster,
            ..
        } = policy.outbound
        {
            budget::for_kind(policy.kind, || {
                of_chain.into_iter().for_each(|edit| edit(chain, &outgoing));
                of_cluster
                    .into_iter()
                    .for_each(|edit| edit(cluster, &outgoing));
            });
        }
    }
    // The endpoints have priorities and no weights.
    if let Some(config) = &mut cluster.cluster.common_lb_config {
        config
            .locality_config_specifier
            .take_if(|c| matches!(c, LocalityConfigSpecifier::LocalityWeightedLbConfig(_)));
    }
}
