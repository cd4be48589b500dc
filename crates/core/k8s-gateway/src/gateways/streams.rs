//! TLS, TCP and UDP listeners with their routes.
//!
//! One route serves each host name. A MeshTCPRoute cannot match a name, so each name of a TLSRoute
//! becomes a listener of the MeshGateway, with a tag that the route selects.

use super::{
    Gateway, budget,
    listeners::{Listener, is_hostname},
    mesh_gateway::{Conf, MeshListener, Tags, UdpBackend, UdpListener},
    mesh_gateway_of,
};
use crate::{
    Id, Input, Plan, Type,
    backends::{Port, Transport},
    id::hashed,
    mesh_route::Backend,
    routes::{Routes, Share},
    spec::gateway::Protocol,
};
use ikada_policy::gateway::hostname::{contains, exactness, intersection};
use serde_json::json;
use std::collections::BTreeMap;

/// The value of the route's tag on a listener that has no route.
const NO_ROUTE: &str = "none";

/// What one route adds for one listener.
struct Served<'a> {
    route: &'a Id,
    listener: &'a Listener<'a>,
    shares: &'a [Share],
    hosts: Vec<MeshListener<'a>>,
    udp_backends: Vec<UdpBackend>,
}

fn host<'a>(
    gateway: &Gateway<'_>,
    listener: &'a Listener<'a>,
    hostname: &'a str,
    route: &str,
) -> MeshListener<'a> {
    let mut translated = listener.translated(gateway);
    translated.hostname = hostname;
    translated.tags.route = (listener.spec.protocol == Protocol::Tls).then(|| route.to_owned());
    translated
}

fn udp_backend(input: Input<'_>, share: &Share) -> UdpBackend {
    let port = share.port.as_ref();
    let port =
        port.and_then(|(service, number)| Port::find(input, service, Transport::Udp, *number));
    UdpBackend {
        weight: share.weight,
        endpoints: port.map(|port| port.endpoints(input)).unwrap_or_default(),
    }
}

/// Gives each host name to the route that names it most exactly, and then to the oldest.
fn served<'a>(
    input: Input<'_>,
    gateway: &'a Gateway<'a>,
    listener: &'a Listener<'a>,
    routes: &'a Routes,
    plan: &mut Plan,
) -> Vec<Served<'a>> {
    let own = listener.hostname();
    let narrower: Vec<&Listener<'_>> = gateway
        .listeners
        .iter()
        .filter(|other| other.spec.port == listener.spec.port && other.holds_its_name())
        .filter(|other| other.hostname() != own && contains(own, other.hostname()))
        .collect();
    let mut offers = routes.streams(gateway.id, &listener.tag);
    offers.sort_by_key(|offer| exactness(offer.hostname));
    let mut taken = BTreeMap::new();
    let mut all = BTreeMap::new();
    for offer in offers {
        let Some(name) = intersection(offer.hostname, own) else {
            continue;
        };
        let closest = narrower
            .iter()
            .filter(|other| contains(other.hostname(), name))
            .min_by_key(|other| exactness(other.hostname()));
        let route = &offer.rank.id;
        // A route may be attached to the narrower listener too.
        let is_lost = match closest {
            Some(other) => !routes.is_attached(gateway.id, &other.tag, offer.rank),
            None => taken.get(name).is_some_and(|winner| *winner != route),
        };
        if is_lost && route.of == Type::TlsRoute {
            let message = format!(
                "another listener or route of the {} gets {name}",
                gateway.id
            );
            plan.left_out.insert(route.clone(), message);
        }
        if closest.is_some() || !is_hostname(name) || taken.contains_key(name) {
            continue;
        }
        taken.insert(name, route);
        let served = all.entry(offer.rank).or_insert_with(|| Served {
            route,
            listener,
            shares: offer.shares,
            hosts: Vec::new(),
            udp_backends: Vec::new(),
        });
        if route.of == Type::UdpRoute {
            let backends = offer.shares.iter().map(|share| udp_backend(input, share));
            served.udp_backends = backends.collect();
        } else {
            let tag = format!("{}_{}", route.namespace, route.name);
            served.hosts.push(host(gateway, listener, name, &tag));
        }
    }
    all.into_values().collect()
}

/// Adds the MeshTCPRoute for the listeners with these tags, and returns its place.
fn add_route(
    input: Input<'_>,
    gateway: &Gateway<'_>,
    owner: &Id,
    tags: &Tags<'_>,
    shares: &[Share],
    plan: &mut Plan,
) -> Id {
    let backend = |share: &Share| Backend {
        weight: Some(share.weight),
        ..share.backend.clone()
    };
    let mut backends: Vec<Backend> = shares.iter().map(backend).collect();
    if backends.is_empty() {
        backends.push(Backend::unresolved());
    }
    let target = mesh_gateway_of(gateway.id).name;
    let rule = json!({"default": {"backendRefs": backends}});
    let spec = json!({
        "targetRef": {"kind": "MeshGateway", "name": target, "tags": tags},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
    });
    // A TCP listener keeps its MeshTCPRoute when another route takes over, so it is never unrouted.
    let route = tags.route.as_deref().unwrap_or("tcp");
    let readable = format!("{route}-{}-{target}", tags.listener).replace('_', "-");
    let name = hashed(&readable, 200, &[route, tags.listener, &target]);
    let id = Id::new(Type::MeshTcpRoute, &input.zone.system_namespace, &name);
    let object = id.generated(owner, gateway.mesh, json!({"spec": spec}));
    plan.wanted.insert(id.clone(), object);
    id
}

/// Adds these listeners to a MeshGateway, and their routes to the plan. Returns the routes that do
/// not fit.
pub(super) fn add<'a>(
    input: Input<'_>,
    gateway: &'a Gateway<'a>,
    listeners: &[&'a Listener<'a>],
    routes: &'a Routes,
    conf: &mut Conf<'a>,
    plan: &mut Plan,
) -> Vec<Id> {
    let of_listener = |listener: &&'a Listener<'a>| served(input, gateway, listener, routes, plan);
    let mut all: Vec<Served<'a>> = listeners.iter().flat_map(of_listener).collect();
    let removed = budget::trim(&mut all, budget::STREAM_ROUTES, |served| {
        let bytes = budget::size(&served.hosts) + budget::size(&served.udp_backends);
        (served.route, bytes)
    });
    for route in &removed {
        let message = format!("the {} is full, and does not serve this route", gateway.id);
        plan.left_out.insert(route.clone(), message);
    }
    let mut all = all.into_iter().peekable();
    for &listener in listeners {
        let mut udp_backends = Vec::new();
        let mut is_routed = false;
        while let Some(served) = all.next_if(|served| served.listener.tag == listener.tag) {
            if let Some(first) = served.hosts.first() {
                let id = add_route(
                    input,
                    gateway,
                    served.route,
                    &first.tags,
                    served.shares,
                    plan,
                );
                if let Some(error) = input.objects.write_error(&id) {
                    plan.left_out.insert(served.route.clone(), error.to_owned());
                }
            }
            let mut names = served.hosts.iter().map(|host| host.hostname);
            is_routed |= names.any(|name| name == listener.hostname());
            conf.listeners.extend(served.hosts);
            udp_backends = served.udp_backends;
        }
        if listener.spec.protocol == Protocol::Udp {
            conf.udp_listeners.push(UdpListener {
                port: listener.spec.port,
                backends: udp_backends,
            });
        } else if !is_routed {
            // Without a route, a wider listener would get its connections.
            let closed = host(gateway, listener, listener.hostname(), NO_ROUTE);
            add_route(input, gateway, listener.owner, &closed.tags, &[], plan);
            conf.listeners.push(closed);
        }
    }
    removed
}
