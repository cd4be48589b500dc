//! MeshTCPRoute: makes the listeners of TCP outbounds, its own and those that no HTTP route made.

use super::{
    conf,
    http_route::{self, service_of},
    split::Split,
};
use crate::{
    destination::Destination,
    policies::outbound_rules::Effective,
    view::{MeshView, Refusal},
    wire::{
        hcm::{tcp_clusters, tcp_proxy},
        proto::sanitize,
        resources::{Chain, NetworkFilter, Protocol},
    },
};
use ikada_model::{BackendRef, Kind, Resource, kinds::mesh_tcp_route::Rule};
use ikada_policy::{PolicySpec, ToRules};
use std::sync::Arc;

/// Merged conf and the policy whose references it resolves by: the strongest.
fn conf_of<'a>(
    rules: &'a ToRules,
    destination: &Destination,
) -> Option<(Rule, Option<&'a Resource>)> {
    if let Some(rule) = destination.kri.as_ref().and_then(|kri| rules.compute(kri)) {
        return Some((
            conf::read(rule.first()),
            rule.origins.last().map(|o| &*o.policy),
        ));
    }
    let rule = service_of(destination).and_then(|s| rules.for_service(s))?;
    Some((
        conf::read(&rule.conf),
        rule.origins.last().map(|policy| &**policy),
    ))
}

/// A `to` item without rules stands for a reference to its own target. That reference has no port,
/// so it may not resolve.
fn is_implied(origin: &Resource, refs: &[BackendRef]) -> bool {
    let [only] = refs else { return false };
    let mut items = origin
        .view::<PolicySpec>()
        .into_iter()
        .flat_map(|spec| &spec.to);
    only.port.is_none()
        && items.any(|item| {
            item.target_ref == only.target_ref && item.conf.pointer("/rules/0").is_none()
        })
}

/// The filter chain of an outbound to a destination that is not HTTP, or that a MeshTCPRoute takes
/// from HTTP. What it leads to is added to `needed`.
pub(crate) fn make(
    mesh_view: &MeshView<'_>,
    rules: &Effective,
    own: &Arc<Destination>,
    needed: &mut Vec<Arc<Destination>>,
) -> Result<Option<Chain>, Refusal> {
    let conf = rules
        .routes
        .as_ref()
        .and_then(|lists| conf_of(lists.of_kind(Kind::MeshTCPRoute)?, own));
    if own.protocol.is_http() && (conf.is_none() || http_route::speaks_about(rules, own)) {
        return Ok(None);
    }
    let split = match &conf {
        Some((conf, Some(origin))) => {
            let refs = conf.default.backend_refs.as_deref().unwrap_or_default();
            let split = Split::of(mesh_view, origin, refs, own, |_| true)?;
            if split.found.is_empty() && is_implied(origin, refs) {
                Split::all_to(own)
            } else {
                split
            }
        }
        _ => Split::all_to(own),
    };
    if split.found.is_empty() {
        // Envoy closes the connections of a chain without filters.
        return Ok(Some(Chain::default()));
    }
    let mut proxy = tcp_proxy(own.label(), &own.cluster);
    proxy.cluster_specifier = Some(tcp_clusters(&split.clusters()));
    needed.extend(split.into_destinations());
    let mut filters = Vec::new();
    if own.protocol == Protocol::Kafka {
        filters.push(NetworkFilter::Other(Box::new(
            crate::wire::contrib::kafka_broker(&sanitize(own.label())),
        )));
    }
    filters.push(NetworkFilter::TcpProxy(Box::new(proxy)));
    Ok(Some(Chain {
        filters,
        ..Default::default()
    }))
}
