//! A ZoneEgress takes what leaves the zone, in meshes with mTLS. Connections to other zones it
//! hands on unread. For services outside of the mesh it is the server, and calls them itself.

mod access;
pub(crate) mod external;
pub(crate) mod standby;

use crate::{
    context::ProxyContext,
    destination::{
        Destination,
        endpoints::{self, Localities},
        external::{Server, egress_cluster},
        failover::Paths,
        resource::{is_called_here, ports, resource_form},
        zone_shares,
    },
    memo::ByPtr,
    policies::egress as policies,
    view::ProxyView,
    wire::resources::Protocol,
    zone_proxy::{
        Goal, Passage, Planned, eds_cluster, generate::Role, generate_all, pass, subsets,
    },
};
use external::Names;
use ikada_model::{
    Kind, Resource, Tags,
    kinds::{external_service::ExternalService, zone_egress::ZoneEgress},
    labels::TAG_PROTOCOL,
};
use ikada_topology::count_addresses;
use standby::Standby;
use std::{collections::BTreeSet, sync::Arc};

/// `None`: the proxy is no egress.
pub(crate) fn role<'a>(context: &ProxyContext<'a>) -> Option<Role<'a>> {
    let networking = &context.dataplane.view::<ZoneEgress>()?.networking;
    Some(Role {
        address: &networking.address,
        port: networking.port,
        passages,
        idle: None,
        probes: Vec::new,
        tunnels: |_, _| Vec::new(),
    })
}

fn passages(proxy: &ProxyView<'_>) -> Vec<Arc<Passage>> {
    let mesh = proxy.mesh_name;
    let mut all = Vec::new();
    if proxy.mtls().is_none() {
        return Vec::new();
    }
    let external = proxy
        .world
        .list_in(Kind::ExternalService, mesh)
        .filter_map(|r| r.view::<ExternalService>());
    let external: BTreeSet<&str> = external
        .filter(|s| s.is_called_from(&proxy.context.settings.zone))
        .map(ExternalService::service)
        .collect();
    if proxy.topology().routes_by_egress() {
        let remote: BTreeSet<&str> = proxy
            .topology()
            .remote_ingresses()
            .into_iter()
            .flat_map(|(_, ingress)| ingress.services(mesh))
            .collect();
        all.extend(remote.difference(&external).map(|&s| {
            Planned::new(Goal::Service(s.to_owned()), move |proxy| {
                to_other_zones(proxy, s)
            })
        }));
    }
    all.extend(external.into_iter().map(|s| {
        Planned::new(Goal::External(s.to_owned()), move |proxy| {
            to_external_service(proxy, s)
        })
    }));
    for resource in proxy
        .world
        .list_in(Kind::MeshExternalService, mesh)
        .filter(|r| is_called_here(proxy, r))
    {
        for port in ports(resource).unwrap_or_default().iter() {
            let destination = Destination::of_port(proxy, resource, port);
            let number = port.port;
            all.push(Planned::new(
                Goal::Port(ByPtr(destination.clone())),
                move |proxy| to_mesh_external_service(proxy, resource, number, &destination),
            ));
        }
    }
    generate_all(proxy, all)
}

/// The endpoints of an egress say of which mesh they are.
fn mesh_tag(proxy: &ProxyView<'_>) -> Tags {
    Tags::from([("mesh".to_owned(), proxy.mesh_name.to_owned())])
}

fn to_other_zones(proxy: &ProxyView<'_>, service: &str) -> Passage {
    let name = format!("{}:{service}", proxy.mesh_name);
    let offers = proxy.topology().offers(service);
    let mut localities = Localities::new();
    let mut cluster = eds_cluster(&name);
    let weights = zone_shares::ingress_weights(proxy, &offers);
    for (dialled, offer) in &offers {
        let tags = offer
            .tags
            .clone()
            .into_iter()
            .chain(mesh_tag(proxy))
            .collect();
        let share = weights.get(dialled).copied().unwrap_or(offer.instances);
        endpoints::add_offer(&mut localities, proxy, (*dialled, *offer), &tags, share);
    }
    let has_several = count_addresses(offers.iter().map(|(dialled, _)| *dialled)) > 1;
    let paths = if has_several {
        Paths::Several
    } else {
        Paths::Single
    };
    paths.protect(&mut cluster);
    let endpoints = policies::edit_service(
        proxy,
        service,
        &mut cluster,
        endpoints::assignment(&name, localities),
    );
    let chains = subsets::divide(proxy, service, &mut cluster, &endpoints)
        .into_iter()
        .map(|(sni, subset)| pass(proxy, sni, &name, &subset))
        .collect();
    Passage::new(proxy, chains, cluster, Some(endpoints))
}

fn to_external_service(proxy: &ProxyView<'_>, service: &str) -> Passage {
    let name = format!("{}:{service}", proxy.mesh_name);
    let instances = proxy
        .topology()
        .external_services(&proxy.context.settings.zone, service);
    let protocol = Protocol::common(
        instances
            .iter()
            .map(|(_, spec)| spec.tags.get(TAG_PROTOCOL)),
    );
    let mut cluster = egress_cluster(
        proxy,
        &name,
        instances
            .iter()
            .filter_map(|(resource, _)| Server::of_legacy(resource)),
        &mesh_tag(proxy),
    );
    cluster.speak_as(protocol);
    let endpoints = cluster.cluster.load_assignment.take().unwrap_or_default();
    let subsets = subsets::divide(proxy, service, &mut cluster, &endpoints);
    cluster.track();
    cluster.cluster.load_assignment = Some(endpoints);
    let names = Names {
        chain: &format!("{service}_{}", proxy.mesh_name),
        service,
        routes: &format!("outbound:{service}"),
        cluster: &name,
    };
    let mut chains: Vec<_> = subsets
        .into_iter()
        .map(|(sni, subset)| external::terminate(proxy, sni, &names, protocol, &subset))
        .collect();
    // Policies are for the service as a whole: of its instances the last one says which.
    if let Some((_, last)) = instances.last() {
        chains
            .iter_mut()
            .for_each(|chain| access::close(chain, service));
        chains = policies::edit_chains(proxy, last, protocol, chains);
    }
    Passage::new(proxy, chains, cluster, None)
}

fn to_mesh_external_service(
    proxy: &ProxyView<'_>,
    resource: &Resource,
    port: u32,
    destination: &Arc<Destination>,
) -> Passage {
    let name = &destination.cluster;
    let mut cluster = external::of_mesh_external_service(proxy, name, resource, &mesh_tag(proxy));
    cluster.speak_as(destination.protocol);
    let names = Names {
        chain: name,
        service: name,
        routes: name,
        cluster: name,
    };
    let mut chain = external::terminate(
        proxy,
        resource_form(proxy, resource, port, false),
        &names,
        destination.protocol,
        &Tags::new(),
    );
    Standby::of(resource)
        .into_iter()
        .for_each(|standby| standby.edit_chain(&mut chain));
    access::by_mesh(proxy, &mut chain);
    policies::edit_destination(proxy, destination, &mut chain, &mut cluster);
    Passage::new(proxy, vec![chain], cluster, None)
}
