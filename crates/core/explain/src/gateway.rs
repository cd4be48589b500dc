//! The route tables of a MeshGateway's listeners.

use crate::effective::named;
use ikada_api_types::effective::{GatewayRoute, GatewayRoutes, RoutedListener};
use ikada_envoy::{route_kind, virtual_hosts};
use ikada_model::{Dataplane, Kind, Resource, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{
    MatchOptions, PolicyScope, Proxy, budget,
    gateway::{Host, ordered, ports},
    match_proxy,
};
use ikada_world::World;
use serde_json::json;
use std::sync::Arc;

/// The routes that a MeshGateway has on the Dataplane `proxy`. The result is `None` if one of the
/// two cannot be read.
pub fn gateway_routes(
    world: &World,
    gateway: &Arc<Resource>,
    proxy: &Resource,
) -> Option<GatewayRoutes> {
    let served = Proxy::served_by(proxy, Some(gateway))?;
    // A listener takes no item for a service, and each would be merged with all of its routes.
    let scope = PolicyScope::of_destinations(world, &served, []);
    let matched = match_proxy(world, &served, &scope, &MatchOptions::default());

    let older: Vec<&Arc<Resource>> = world
        .list_in(Kind::MeshGatewayRoute, gateway.mesh())
        .collect();
    let mut listeners = Vec::new();
    for port in &ports(gateway.view::<MeshGateway>()?, proxy.view::<Dataplane>()?) {
        let kind = route_kind(port, &matched);
        for chain in port.chains() {
            let hosts = virtual_hosts(kind, port, chain, &matched, &older);
            listeners.extend(chain.iter().map(|listener| {
                RoutedListener {
                    port: port.key.port,
                    protocol: port.protocol.as_str().to_owned(),
                    hostname: listener.key.hostname.clone(),
                    tags: listener.tags.clone(),
                    cross_mesh: listener.spec.cross_mesh,
                    routes: hosts
                        .iter()
                        .filter(|host| host.listener.key == listener.key)
                        .flat_map(routes)
                        .collect(),
                }
            }));
        }
    }
    let warnings = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute]
        .into_iter()
        .flat_map(|kind| matched.of(kind).warnings.clone())
        .collect();
    Some(GatewayRoutes {
        listeners,
        warnings,
    })
}

fn routes(host: &Host<'_>) -> Vec<GatewayRoute> {
    let routes = ordered(&host.rules)
        .into_iter()
        .filter(|entry| !entry.is_whole_prefix)
        .map(|entry| {
            let route = GatewayRoute {
                hostname: host.name.clone(),
                source: named(&entry.rule.route),
                r#match: json!(entry.matcher),
                filters: entry
                    .rule
                    .filters
                    .iter()
                    .map(|filter| json!(filter))
                    .collect(),
                backends: entry
                    .rule
                    .backends
                    .iter()
                    .map(|backend| json!(backend))
                    .collect(),
            };
            budget::bytes(size_of::<GatewayRoute>() + host.name.len());
            route
                .filters
                .iter()
                .chain(&route.backends)
                .chain([&route.r#match])
                .for_each(budget::copy);
            route
        });
    routes.collect()
}
