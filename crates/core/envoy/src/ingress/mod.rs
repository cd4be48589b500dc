//! A ZoneIngress hands connections from other zones to instances in this one. It has no certificate
//! and reads nothing but the SNI, so no policy applies to it: mTLS and permissions are between
//! client and server.

pub(crate) mod probes;
mod tunnels;

use crate::{
    context::ProxyContext,
    destination::{
        Destination, cross_mesh,
        endpoints::{self, Localities},
        failover,
        resource::{ports, resource_form},
    },
    memo::ByPtr,
    view::ProxyView,
    wire::{
        proto::inline,
        resources::{Chain, ClusterItem, NetworkFilter, network_filter},
    },
    zone_proxy::{
        Goal, Passage, Planned, eds_cluster, generate::Role, generate_all, pass, subsets,
    },
};
use envoy_types::pb::envoy::extensions::filters::network::direct_response::v3::Config as DirectResponse;
use ikada_message::message;
use ikada_model::{Kind, Tags, kinds::zone_ingress::ZoneIngress, labels::TAG_SERVICE};
use ikada_topology::is_from_global;
use serde_json::json;
use std::sync::Arc;

/// Sends a text, and closes the connection.
fn direct_response(text: &str) -> Chain {
    let filter = network_filter(
        "envoy.filters.network.direct_response",
        &message!(DirectResponse {
            response: inline(text),
        }),
    );

    Chain {
        filters: vec![NetworkFilter::Other(Box::new(filter))],
        ..Default::default()
    }
}

/// `None`: the proxy is no ingress.
pub(crate) fn role<'a>(context: &ProxyContext<'a>) -> Option<Role<'a>> {
    let networking = &context.dataplane.view::<ZoneIngress>()?.networking;
    // Probes of a load balancer connect before there is any service.
    let greeting =
        json!({"proxy": format!(".{}", context.dataplane.name()), "zone": context.settings.zone});
    let idle = direct_response(&greeting.to_string());

    Some(Role {
        address: &networking.address,
        port: networking.port,
        passages,
        idle: Some(idle),
        probes: probes::chains,
        tunnels: tunnels::generate,
    })
}

fn passages(proxy: &ProxyView<'_>) -> Vec<Arc<Passage>> {
    let offered = proxy
        .context
        .dataplane
        .view::<ZoneIngress>()
        .into_iter()
        .flat_map(|ingress| ingress.services(proxy.mesh_name));
    let mut all: Vec<_> = offered
        .map(|service| {
            Planned::new(Goal::Service(service.to_owned()), move |proxy| {
                to_service(proxy, service)
            })
        })
        .collect();
    let local = proxy
        .world
        .list_in(Kind::MeshService, proxy.mesh_name)
        .filter(|r| !is_from_global(r));
    let external = proxy
        .world
        .list_in(Kind::MeshExternalService, proxy.mesh_name);
    let bound_here = external
        .filter(|r| proxy.topology().bound_zone(r) == Some(proxy.context.settings.zone.as_str()));
    for resource in local
        .chain(
            proxy
                .world
                .list_in(Kind::MeshMultiZoneService, proxy.mesh_name),
        )
        .chain(bound_here)
    {
        for port in ports(resource).unwrap_or_default().iter() {
            let destination = Destination::of_port(proxy, resource, port);
            let number = port.port;
            all.push(Planned::new(
                Goal::Port(ByPtr(destination.clone())),
                move |proxy| {
                    let chain = pass(
                        proxy,
                        resource_form(proxy, resource, number, true),
                        &destination.cluster,
                        &Tags::new(),
                    );
                    Passage::new(
                        proxy,
                        vec![chain],
                        cluster_of(proxy, &destination.cluster),
                        Some(destination.local_endpoints(proxy)),
                    )
                },
            ));
        }
    }
    let mut all = generate_all(proxy, all);
    all.sort_by(|a, b| a.name().cmp(b.name()));
    all
}

fn cluster_of(proxy: &ProxyView<'_>, name: &str) -> ClusterItem {
    let mut cluster = eds_cluster(name);
    failover::protect_ingress(proxy, &mut cluster);
    cluster
}

/// To the instances of a legacy service, or to the egress that calls it.
fn to_service(proxy: &ProxyView<'_>, service: &str) -> Passage {
    let name = format!("{}:{service}", proxy.mesh_name);
    let tags = Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]);
    let mut localities = Localities::new();
    if proxy.topology().is_external(service) {
        endpoints::add_external_services(&mut localities, proxy, service, &tags);
    } else {
        endpoints::add_inbounds(&mut localities, proxy, &tags, 1);
        cross_mesh::add_listeners(&mut localities, proxy, &tags, 1);
    }
    let mut cluster = cluster_of(proxy, &name);
    let endpoints = endpoints::assignment(&name, localities);
    let chains = subsets::divide(proxy, service, &mut cluster, &endpoints)
        .into_iter()
        .map(|(sni, subset)| pass(proxy, sni, &name, &subset))
        .collect();
    Passage::new(proxy, chains, cluster, Some(endpoints))
}
