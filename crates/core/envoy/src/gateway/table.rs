//! Chooses the kind of route that a port of a gateway follows, and finds its virtual hosts.

use super::mesh_routes;
use ikada_model::{Kind, Resource};
use ikada_policy::{
    Matched, budget,
    gateway::{Host, Listener, Port, hostname, hosts_of_gateway_routes},
};
use std::{collections::HashSet, sync::Arc};

/// MeshHTTPRoute or MeshTCPRoute if the gateway has any for the protocol of this port, and
/// otherwise MeshGatewayRoute.
pub fn route_kind(port: &Port<'_>, matched: &Matched) -> Kind {
    let newer = if port.is_http() {
        Kind::MeshHTTPRoute
    } else {
        Kind::MeshTCPRoute
    };
    if mesh_routes::has_any(matched.of(newer)) {
        newer
    } else {
        Kind::MeshGatewayRoute
    }
}

/// The virtual hosts of the `listeners` of one filter chain. `kind` is the port's [`route_kind`],
/// and `older` the mesh's MeshGatewayRoutes.
pub fn virtual_hosts<'l>(
    kind: Kind,
    port: &Port<'_>,
    listeners: &'l [Listener<'l>],
    matched: &Matched,
    older: &[&Arc<Resource>],
) -> Vec<Host<'l>> {
    budget::for_kind(kind, || match kind {
        Kind::MeshHTTPRoute => mesh_routes::http_hosts(port, listeners, matched.of(kind)),
        Kind::MeshTCPRoute => mesh_routes::tcp_hosts(listeners, matched.of(kind)),
        _ => {
            let mut hosts = hosts_of_gateway_routes(listeners, port.is_http(), older);
            // A listener without a host name gets the names of its routes, even those for which a
            // client is sent to another filter chain.
            if port.has_server_names() && hosts.len() > 1 {
                let others: HashSet<&str> = port
                    .hostnames()
                    .filter(|name| *name != hostname::ANY)
                    .collect();
                hosts.retain(|host| {
                    !hostname::containing(&host.name).any(|wider| others.contains(wider.as_str()))
                });
            }
            hosts
        }
    })
}
