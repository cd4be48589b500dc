//! Finds the calls that Kuma and Ikada 0.6.0 let pass, and that now fail.

use super::{ServerDenial, ServerGuard, skips_verification};
use crate::{MatchOptions, Proxy, match_kind};
use ikada_model::{
    Dataplane, Key, Kind, Mesh, Resource,
    kinds::{external_service::ExternalService, traffic_trace::TrafficTrace},
    labels::TAG_SERVICE,
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

const ROUTE_KINDS: [Kind; 2] = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute];

/// The ExternalServices and TrafficTraces whose servers were not verified, and now are.
pub fn newly_verified(world: &World) -> Vec<&Arc<Resource>> {
    let services = world.list(Kind::ExternalService).filter(|service| {
        let tls = service
            .view::<ExternalService>()
            .map(|it| &it.networking.tls);
        tls.is_some_and(|tls| tls.enabled && tls.ca_cert.is_none())
    });
    let traces = world.list(Kind::TrafficTrace).filter(|trace| {
        zipkin_url(world, trace).is_some_and(|url| url.to_lowercase().starts_with("https:"))
    });

    let all = services.chain(traces);
    all.filter(|it| !skips_verification(it)).collect()
}

fn zipkin_url(world: &World, trace: &Resource) -> Option<String> {
    let mesh = world.mesh(trace.mesh())?.view::<Mesh>()?;
    let conf = trace.view::<TrafficTrace>()?.conf.successor(mesh)?;
    Some(conf.backends?.pop()?.zipkin?.url)
}

/// Clients that could reach an ExternalService against its permissions.
pub struct LeakedCall {
    /// The ExternalService.
    pub server: Key,
    /// The services of the clients.
    pub clients: BTreeSet<String>,
    /// Why they may not call it.
    pub denial: String,
}

/// The calls that only the lack of a check let pass.
pub fn leaked_calls(world: &World) -> Vec<LeakedCall> {
    let mut found = Vec::new();
    let mut unchecked = BTreeMap::new();
    let mut was_unchecked = |client: &Resource| {
        *unchecked
            .entry(client.key.clone())
            .or_insert_with(|| was_unchecked(world, client))
    };

    for resource in world.list(Kind::ExternalService) {
        let mesh = resource.mesh();
        let has_egress = world
            .mesh(mesh)
            .and_then(|mesh| mesh.view::<Mesh>())
            .is_some_and(|mesh| mesh.routing.zone_egress && mesh.mtls_enabled());
        let Some(server) = resource.view::<ExternalService>().filter(|_| !has_egress) else {
            continue;
        };

        let guard = ServerGuard::of(world, mesh, &server.tags);
        let is_routed_to = is_named_by_route(world, mesh, server.service());
        let mut by_denial = BTreeMap::<String, BTreeSet<String>>::new();
        for client in world.list_in(Kind::Dataplane, mesh) {
            if let Some(dataplane) = client.view::<Dataplane>()
                && (is_routed_to || may_have_outbound(dataplane, server.service()))
                && let Some(denial) = guard.denial(dataplane)
                && (denial == ServerDenial::NotAllowed || was_unchecked(client))
            {
                let clients = by_denial.entry(denial.to_string()).or_default();
                clients.insert(dataplane.identifying_service());
            }
        }

        found.extend(by_denial.into_iter().map(|(denial, clients)| LeakedCall {
            server: resource.key.clone(),
            clients,
            denial,
        }));
    }
    found
}

fn is_named_by_route(world: &World, mesh: &str, service: &str) -> bool {
    let quoted = format!("\"{service}\"");
    ROUTE_KINDS
        .into_iter()
        .chain([Kind::TrafficRoute, Kind::MeshGatewayRoute])
        .flat_map(|kind| world.list_in(kind, mesh))
        .any(|route| route.spec.text().contains(&quoted))
}

/// A sidecar that lists no outbound may have declared transparent proxying when it connected.
fn may_have_outbound(dataplane: &Dataplane, service: &str) -> bool {
    let networking = &dataplane.networking;
    let mut listed = networking.outbound.iter();
    let is_listed = listed.any(|it| it.tags.get(TAG_SERVICE).is_some_and(|name| name == service));

    is_listed
        || match &networking.transparent_proxying {
            Some(lists) => {
                let reachable = &lists.reachable_services;
                reachable.is_empty() || reachable.iter().any(|name| name == service)
            }
            None => networking.outbound.is_empty() && !dataplane.is_builtin_gateway(),
        }
}

/// TrafficPermissions were checked only by gateways, and by outbounds that follow a TrafficRoute.
fn was_unchecked(world: &World, client: &Resource) -> bool {
    let Some(proxy) = Proxy::new(world, client).filter(|it| !it.dataplane.is_builtin_gateway())
    else {
        return false;
    };
    let has_route = |kind| {
        let routes = world.list_in(kind, client.mesh());
        let matched = match_kind(world, &proxy, routes, &MatchOptions::default());
        !matched.policies.is_empty()
    };

    !world.has_any(Kind::TrafficRoute, client.mesh()) || ROUTE_KINDS.into_iter().any(has_route)
}
