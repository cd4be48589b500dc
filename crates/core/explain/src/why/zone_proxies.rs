//! Finds the missing ingress, egress or tunnel that leaves a cluster without endpoints.

use super::{journey::PathProxy, ports::SitePorts, tunnels::no_tunnel};
use ikada_health::tunnels::{TunnelHealth, TunnelState};
use ikada_model::Mesh;
use ikada_policy::{find_by_kri, identity::issues_certificates};
use ikada_topology::{CallTarget, ZoneHop, ZoneRole};
use ikada_traffic::{DESTINATION_KINDS, Destination, Destinations};
use std::{cell::LazyCell, collections::BTreeSet};

/// Why a cluster has no endpoint.
pub(super) struct NoEndpoint {
    /// It has no full stop.
    pub(super) reason: String,
    /// What to do, as sentences.
    pub(super) fix: Option<String>,
}

impl NoEndpoint {
    pub(super) fn because(reason: String) -> Self {
        NoEndpoint { reason, fix: None }
    }
}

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
        let topology = site.topology();
        topology.paths(&topology.closed_zones(), here, target)
    } else {
        // The cluster of a `kuma.io/service` has its name, with a hash if it is a subset.
        let without_hash = cluster.rsplit_once('-').map(|(name, _)| name);
        // A global also knows the zones of a service that no ingress offers.
        let stored = proxy.inquiry.topology(&site.mesh);
        let closed = stored.closed_zones();
        std::iter::once(cluster)
            .chain(without_hash)
            .map(|service| stored.paths(&closed, here, CallTarget::Tag(service)))
            .find(|paths| !paths.is_empty())?
    };
    Some(paths.into_iter().flatten().collect())
}

/// Why a cluster of this proxy has no endpoint, if a zone proxy or a tunnel is the reason.
pub(super) fn missing(proxy: &PathProxy<'_>, cluster: &str) -> Option<NoEndpoint> {
    let site = &**proxy.site;
    let world = &site.zone.world;
    let here = site.zone.name();
    let mesh = world.mesh(&site.mesh)?.view::<Mesh>()?;
    let hops = needed_hops(proxy, cluster)?;
    let is_remote = |hop: &&ZoneHop<'_>| hop.role == ZoneRole::Ingress && hop.zone != here;
    let ingresses = Vec::from_iter(hops.iter().filter(is_remote));
    let egress = ZoneHop::egress(here);
    let ports = SitePorts::of(site);

    if !ingresses.is_empty() && !issues_certificates(world, &site.mesh, mesh) {
        let reason = "The destination is in another zone, whose ingress needs mTLS in the mesh";
        return Some(NoEndpoint::because(reason.to_owned()));
    }

    // The view of a Kuma zone does not say that an ingress is closed, so the stored world is asked.
    let visibility = proxy.inquiry.visibility();
    let tunnels = LazyCell::new(|| TunnelHealth::of(proxy.inquiry.world, &visibility));
    for ZoneHop { zone, .. } in ingresses.into_iter().filter(|hop| !ports.can_dial(hop)) {
        match tunnels.as_ref().and_then(|it| it.between(here, zone)) {
            None if !ports.has_proxy(&ZoneHop::ingress(zone)) => {
                let fix = "Start it, or run `ikadactl enroll --ingress` there, with --closed if \
                           the site has no open port.";
                return Some(NoEndpoint {
                    reason: format!("The destination is in zone {zone}, which has no ingress"),
                    fix: Some(fix.to_owned()),
                });
            }
            None => {
                return Some(NoEndpoint::because(format!(
                    "The destination is in zone {zone}, which has no ingress with an advertised \
                     address"
                )));
            }
            Some(TunnelState::Broken(fault)) => {
                return Some(NoEndpoint {
                    reason: no_tunnel(zone, &fault),
                    fix: Some(fault.fix()),
                });
            }
            Some(_) => {}
        }
    }

    (hops.contains(&egress) && !ports.can_dial(&egress)).then(|| {
        NoEndpoint::because(format!(
            "The call needs an egress, and zone {here} has none"
        ))
    })
}
