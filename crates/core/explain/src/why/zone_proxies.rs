//! Finds the missing ingress or egress that leaves a cluster without endpoints.

use super::{journey::PathProxy, ports::SitePorts};
use ikada_model::Mesh;
use ikada_policy::{find_by_kri, identity::issues_certificates};
use ikada_topology::{CallTarget, ZoneHop, ZoneRole};
use ikada_traffic::{DESTINATION_KINDS, Destination, Destinations};
use std::collections::BTreeSet;

/// The service resources of a mesh, by the names of their clusters.
struct ResourceClusters(Destinations);

/// The zone proxies that the calls through a cluster of this proxy need.
fn needed_hops<'a>(proxy: &PathProxy<'a>, cluster: &'a str) -> Option<BTreeSet<ZoneHop<'a>>> {
    let site = &**proxy.site;
    let world = &site.zone.world;
    let here = site.zone.name();
    let known = site.zone.derived(&site.mesh, &DESTINATION_KINDS, || {
        let resources = DESTINATION_KINDS
            .into_iter()
            .flat_map(|kind| world.list_in(kind, &site.mesh));
        ResourceClusters(Destinations::new([], resources.map(|it| &**it)))
    });

    let paths = if let Some(Destination::Resource { kri, .. }) = known.0.of_cluster(cluster).first()
    {
        let target = CallTarget::Resource(find_by_kri(world, kri)?);
        site.topology().paths(here, target)
    } else {
        // The cluster of a `kuma.io/service` has its name, with a hash if it is a subset.
        let without_hash = cluster.rsplit_once('-').map(|(name, _)| name);
        // A global also knows the zones of a service that no ingress offers.
        let stored = proxy.inquiry.topology(&site.mesh);
        std::iter::once(cluster)
            .chain(without_hash)
            .map(|service| stored.paths(here, CallTarget::Tag(service)))
            .find(|paths| !paths.is_empty())?
    };
    Some(paths.into_iter().flatten().collect())
}

/// Why a cluster of this proxy has no endpoint, if a zone proxy is the reason. The text has no full
/// stop.
pub(super) fn missing(proxy: &PathProxy<'_>, cluster: &str) -> Option<String> {
    let site = &**proxy.site;
    let world = &site.zone.world;
    let mesh = world.mesh(&site.mesh)?.view::<Mesh>()?;
    let hops = needed_hops(proxy, cluster)?;
    let ingresses = Vec::from_iter(hops.iter().filter(|hop| hop.role == ZoneRole::Ingress));
    let egress = ZoneHop::egress(site.zone.name());
    let ports = SitePorts::of(site);

    if !ingresses.is_empty() && !issues_certificates(world, &site.mesh, mesh) {
        Some("The destination is in another zone, whose ingress needs mTLS in the mesh".to_owned())
    } else if let Some(ZoneHop { zone, .. }) = ingresses.iter().find(|hop| !ports.can_dial(hop)) {
        Some(format!(
            "The destination is in zone {zone}, which has no ingress with an advertised address"
        ))
    } else if hops.contains(&egress) && !ports.can_dial(&egress) {
        let zone = egress.zone;
        Some(format!(
            "The call needs an egress, and zone {zone} has none"
        ))
    } else {
        None
    }
}
