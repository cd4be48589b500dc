//! MeshTCPRoute: makes the listeners of TCP outbounds, its own and those that no HTTP route made.

use super::{
    conf,
    http_route::{self, backend, service_of},
};
use crate::{
    destination::{Backing, Destination, MeshView, Refusal},
    policies::outbound_rules::Effective,
    wire::{
        hcm::tcp_proxy,
        proto::sanitize,
        resources::{Chain, NetworkFilter, Protocol},
    },
};
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::tcp_proxy::{
    ClusterSpecifier, WeightedCluster, weighted_cluster::ClusterWeight,
};
use ikada_model::{Kind, Resource, kinds::mesh_tcp_route::Rule};
use ikada_policy::ToRules;
use std::sync::Arc;

/// Merged conf and the policy whose references it resolves by: the strongest.
fn conf_of<'a>(rules: &'a ToRules, destination: &Destination) -> Option<(Rule, Option<&'a Resource>)> {
    if let Some(rule) = destination.kri.as_ref().and_then(|kri| rules.compute(kri)) {
        return Some((conf::read(rule.first()), rule.origins.last().map(|o| &*o.policy)));
    }
    let rule = service_of(destination).and_then(|s| rules.for_service(s))?;
    Some((conf::read(&rule.conf), rule.origins.last().map(|policy| &**policy)))
}

/// The filter chain of an outbound to a destination that is not HTTP, or that a MeshTCPRoute takes from HTTP. What it leads to is added to `needed`.
pub(crate) fn make(
    mesh_view: &MeshView<'_>,
    rules: &Effective,
    own: &Arc<Destination>,
    needed: &mut Vec<Arc<Destination>>,
) -> Result<Option<Chain>, Refusal> {
    let conf = rules.routes.as_ref().and_then(|lists| conf_of(lists.of_kind(Kind::MeshTCPRoute)?, own));
    if own.protocol.is_http() && (conf.is_none() || http_route::speaks_about(rules, own)) {
        return Ok(None);
    }
    let mut splits: Vec<(Arc<Destination>, u32)> = Vec::new();
    match conf {
        None => splits.push((own.clone(), 100)),
        Some((conf, origin)) => {
            for r in conf.default.backend_refs.iter().flatten() {
                let Some(origin) = origin else { continue };
                let (Backing::Found(destination), weight) = backend(mesh_view, origin, r)? else { continue };
                if weight > 0 && !matches!(destination.protocol, Protocol::Tls | Protocol::Mysql) {
                    splits.push((destination, weight));
                }
            }
        }
    }
    let mut proxy = tcp_proxy(own.label(), &own.cluster);
    match splits.as_slice() {
        [] => return Ok(None),
        [(one, _)] => proxy.cluster_specifier = Some(ClusterSpecifier::Cluster(one.cluster.clone())),
        many => {
            let clusters = many.iter().map(|(d, weight)| ClusterWeight { name: d.cluster.clone(), weight: *weight, ..Default::default() });
            proxy.cluster_specifier = Some(ClusterSpecifier::WeightedClusters(WeightedCluster { clusters: clusters.collect() }));
        }
    }
    needed.extend(splits.into_iter().map(|(d, _)| d));
    let mut filters = Vec::new();
    if own.protocol == Protocol::Kafka {
        filters.push(NetworkFilter::Other(Box::new(crate::wire::contrib::kafka_broker(&sanitize(own.label())))));
    }
    filters.push(NetworkFilter::TcpProxy(Box::new(proxy)));
    Ok(Some(Chain { filters, ..Default::default() }))
}
