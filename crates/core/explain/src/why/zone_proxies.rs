//! Finds the missing ingress or egress that leaves a cluster without endpoints.

use super::{DESTINATION_KINDS, journey::PathProxy, outbound::is_external, ports::PortIndex};
use crate::site::MeshSite;
use ikada_model::{
    Kind, Kri, Mesh, Resource,
    kinds::{
        mesh_external_service::MeshExternalService, mesh_multi_zone_service::MeshMultiZoneService,
        zone_ingress::ZoneIngress,
    },
    labels::ORIGIN,
};
use ikada_policy::{find_by_kri, identity::issues_certificates};
use ikada_traffic::{Destination, Destinations};
use std::collections::BTreeSet;

/// The service resources of a mesh, by the names of their clusters.
struct ResourceClusters(Destinations);

/// The zone proxies that a call to a destination passes.
#[derive(Default)]
struct Needs<'a> {
    /// The egress of the client's zone.
    egress: bool,
    /// The ingress of one of these zones.
    ingresses: BTreeSet<&'a str>,
}

fn of_resource<'a>(site: &'a MeshSite, kri: &Kri) -> Option<Needs<'a>> {
    let world = &site.zone.world;
    let resource = find_by_kri(world, kri)?;
    let remote_zone = |service: &'a Resource| {
        let is_remote = service.label(ORIGIN) == Some("global") && !service.zone().is_empty();
        is_remote.then(|| service.zone())
    };
    let mut needs = Needs::default();
    if let Some(spec) = resource.view::<MeshMultiZoneService>() {
        let members = world
            .candidates(
                Kind::MeshService,
                &site.mesh,
                &spec.selector.mesh_service.match_labels,
            )
            .filter(|service| spec.selector.mesh_service.selects(&service.labels));
        needs.ingresses = members.filter_map(|it| remote_zone(it)).collect();
    } else {
        needs.ingresses.extend(remote_zone(resource));
        needs.egress = resource
            .view::<MeshExternalService>()
            .is_some_and(|spec| spec.direct != Some(true));
    }
    Some(needs)
}

/// Only a global knows the zones of a `kuma.io/service` that no ingress offers.
fn of_service<'a>(hop: &PathProxy<'a>, mesh: &Mesh, service: &'a str) -> Needs<'a> {
    let MeshSite {
        zone, mesh: name, ..
    } = &**hop.site;
    let instances = hop.inquiry.world.dataplanes_of_service(name, service);
    let ingresses: BTreeSet<&str> = instances
        .map(|instance| hop.inquiry.explainer.zone_of(instance))
        .filter(|other| *other != zone.name())
        .collect();
    let is_external = is_external(&zone.world, name, service);
    let is_offered = zone
        .world
        .list(Kind::ZoneIngress)
        .filter_map(|it| it.view::<ZoneIngress>())
        .any(|it| it.is_remote(zone.name()) && it.offers(name, service).next().is_some());
    Needs {
        egress: mesh.routing.zone_egress && (is_external || is_offered || !ingresses.is_empty()),
        ingresses,
    }
}

fn has_ingress(site: &MeshSite, zone: &str) -> bool {
    let world = &site.zone.world;
    let mut addresses = world.list_in(Kind::MeshZoneAddress, &site.mesh);
    let mut ingresses = world
        .list(Kind::ZoneIngress)
        .filter_map(|it| it.view::<ZoneIngress>());
    addresses.any(|address| address.zone() == zone)
        || ingresses.any(|ingress| ingress.zone == zone && ingress.advertised().is_some())
}

/// Why a cluster of this proxy has no endpoint, if a zone proxy is the reason. The text has no full
/// stop.
pub(super) fn missing(hop: &PathProxy<'_>, cluster: &str) -> Option<String> {
    let site = &**hop.site;
    let world = &site.zone.world;
    let mesh = world.mesh(&site.mesh)?.view::<Mesh>()?;
    // The cluster of a `kuma.io/service` has its name, with a hash if it is a subset.
    let services = [
        Some(cluster),
        cluster.rsplit_once('-').map(|(name, _)| name),
    ];
    let known = site.zone.derived(&site.mesh, &DESTINATION_KINDS, || {
        let resources = DESTINATION_KINDS
            .into_iter()
            .flat_map(|kind| world.list_in(kind, &site.mesh));
        ResourceClusters(Destinations::new([], resources.map(|it| &**it)))
    });
    let needs = match known.0.of_cluster(cluster).first() {
        Some(Destination::Resource { kri, .. }) => of_resource(site, kri)?,
        _ => services
            .into_iter()
            .flatten()
            .map(|service| of_service(hop, mesh, service))
            .find(|needs| needs.egress || !needs.ingresses.is_empty())?,
    };
    let without: Vec<&str> = needs
        .ingresses
        .iter()
        .copied()
        .filter(|zone| !has_ingress(site, zone))
        .collect();
    let crosses_zones = !needs.ingresses.is_empty();
    if crosses_zones && !issues_certificates(world, &site.mesh, mesh) {
        Some("The destination is in another zone, whose ingress needs mTLS in the mesh".to_owned())
    } else if let Some(zone) = without.first() {
        Some(format!(
            "The destination is in zone {zone}, which has no ingress with an advertised address"
        ))
    } else if needs.egress && !PortIndex::of(site).has_egress {
        let zone = site.zone.name();
        Some(format!(
            "The call needs an egress, and zone {zone} has none"
        ))
    } else {
        None
    }
}
