//! The zone proxies that a call needs on its path, whether or not the zones have them.

use crate::{ClosedZones, Topology, TunnelMap, WorldReader, ZoneProxy, ZoneRole, is_from_global};
use ikada_model::{
    Kind, Resource,
    kinds::{mesh_external_service::MeshExternalService, zone_ingress::ZoneIngress},
    labels::ORIGIN,
};
use std::collections::BTreeSet;

/// What a client calls.
#[derive(Clone, Copy, Debug)]
pub enum CallTarget<'a> {
    /// The inbounds and ExternalServices with this `kuma.io/service`.
    Tag(&'a str),
    /// A MeshService, MeshMultiZoneService or MeshExternalService.
    Resource(&'a Resource),
}

/// The ingresses or the egresses of one zone. A call passes any one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ZoneHop<'a> {
    pub role: ZoneRole,
    pub zone: &'a str,
}

/// The hops of one call, in the order in which it passes them. An ingress of the client's own zone
/// is the entrance of a tunnel. The open ingress that relays between two closed zones is no hop.
pub type ZonePath<'a> = Vec<ZoneHop<'a>>;

impl<'a> ZoneHop<'a> {
    pub fn ingress(zone: &'a str) -> Self {
        let role = ZoneRole::Ingress;
        ZoneHop { role, zone }
    }

    pub fn egress(zone: &'a str) -> Self {
        let role = ZoneRole::Egress;
        ZoneHop { role, zone }
    }
}

impl ZoneProxy {
    /// The hop that it serves.
    pub fn hop(&self) -> ZoneHop<'_> {
        ZoneHop {
            role: self.role,
            zone: &self.zone,
        }
    }
}

impl<'w, R: WorldReader<'w>> Topology<'w, R> {
    /// The zone that a MeshExternalService of the global names in its label `kuma.io/zone`. Only
    /// the egress of that zone may call the service: in another zone, its private address may
    /// belong to another machine.
    pub fn bound_zone<'r>(&self, service: &'r Resource) -> Option<&'r str> {
        if service.kind() != Kind::MeshExternalService || service.zone().is_empty() {
            return None;
        }
        // A global labels its own resources only when it sends them to a zone.
        let is_of_global = match self.own_zone {
            Some(_) => is_from_global(service),
            None => service.label(ORIGIN) != Some("zone"),
        };
        is_of_global.then(|| service.zone())
    }
}

impl<'w> Topology<'w> {
    /// Reads every ZoneIngress.
    pub fn tunnels(&self) -> TunnelMap<'w> {
        TunnelMap::new(self.reader, self.own_zone)
    }

    /// Reads every ZoneIngress, so a caller with many paths keeps the result.
    pub fn closed_zones(&self) -> ClosedZones {
        ClosedZones::of(&self.tunnels())
    }

    /// The paths that calls from a zone can take, without the direct ones. A tag costs a pass over
    /// the ZoneIngresses, and one over the ExternalServices if its mesh routes by the egress.
    pub fn paths(
        &self,
        closed: &ClosedZones,
        from: &'w str,
        target: CallTarget<'w>,
    ) -> BTreeSet<ZonePath<'w>> {
        let to_service = |service| self.paths_to_mesh_service(closed, from, service);

        let paths = match target {
            CallTarget::Tag(service) => self.paths_to_tag(closed, from, service),
            CallTarget::Resource(service) => match service.kind() {
                Kind::MeshExternalService => self.paths_to_external(closed, from, service),
                Kind::MeshMultiZoneService => self
                    .member_services(service)
                    .into_iter()
                    .flat_map(|member| to_service(member))
                    .collect(),
                _ => to_service(service),
            },
        };
        paths.into_iter().filter(|path| !path.is_empty()).collect()
    }

    /// The paths from a zone to what `zone` has of a `kuma.io/service`: its instances, or the
    /// ExternalServices that its egress calls. A direct path is empty.
    pub fn paths_to_tag_in(
        &self,
        closed: &ClosedZones,
        from: &'w str,
        zone: &'w str,
        is_external: bool,
    ) -> Vec<ZonePath<'w>> {
        let is_remote = !zone.is_empty() && zone != from;

        let mut paths = if is_remote {
            paths_into(closed, from, zone)
        } else {
            vec![ZonePath::new()]
        };
        for path in &mut paths {
            if self.routes_by_egress() && (is_remote || is_external) {
                path.insert(0, ZoneHop::egress(from));
            }
            if is_remote && is_external {
                path.push(ZoneHop::egress(zone));
            }
        }
        paths
    }

    /// A MeshService is reached without an egress. A MeshZoneAddress is preferred to a tunnel.
    fn paths_to_mesh_service(
        &self,
        closed: &ClosedZones,
        from: &'w str,
        service: &'w Resource,
    ) -> Vec<ZonePath<'w>> {
        let zone = self.zone_of(service);
        if zone.is_empty() || zone == from {
            return Vec::new();
        }

        let mut addresses = self.reader.list_in(Kind::MeshZoneAddress, self.mesh_name);
        if closed.get(zone).is_some() && addresses.any(|address| address.zone() == zone) {
            return vec![vec![ZoneHop::ingress(zone)]];
        }
        paths_into(closed, from, zone)
    }

    fn paths_to_external(
        &self,
        closed: &ClosedZones,
        from: &'w str,
        service: &'w Resource,
    ) -> Vec<ZonePath<'w>> {
        let spec = service.view::<MeshExternalService>();
        match self.bound_zone(service) {
            Some(zone) if zone != from => {
                let mut paths = paths_into(closed, from, zone);
                for path in &mut paths {
                    path.push(ZoneHop::egress(zone));
                }
                paths
            }
            _ if spec.is_some_and(|it| it.direct == Some(true)) => Vec::new(),
            _ => vec![vec![ZoneHop::egress(from)]],
        }
    }

    /// Only a global knows the zones of a service that no ingress offers.
    fn paths_to_tag(
        &self,
        closed: &ClosedZones,
        from: &'w str,
        service: &'w str,
    ) -> Vec<ZonePath<'w>> {
        let zones: BTreeSet<&str> = self
            .tagged_instances(service)
            .map(|instance| self.zone_of(instance.proxy))
            .collect();
        let to_zone = |zone, is_external| self.paths_to_tag_in(closed, from, zone, is_external);
        let mut paths = Vec::from_iter(zones.iter().flat_map(|&zone| to_zone(zone, false)));

        let ingresses = self.reader.list(Kind::ZoneIngress);
        for ingress in ingresses.filter_map(|it| it.view::<ZoneIngress>()) {
            for offer in ingress.offers(self.mesh_name, service) {
                // No other zone can make an external service of one that lives in the client's.
                let is_ignored =
                    offer.external_service && self.routes_by_egress() && zones.contains(from);
                if ingress.is_remote(from) && !is_ignored {
                    paths.extend(to_zone(&ingress.zone, offer.external_service));
                }
            }
        }

        if self.routes_by_egress() && !self.external_services(from, service).is_empty() {
            paths.extend(to_zone(from, true));
        }
        paths
    }
}

/// The ingresses that lead into another zone. A zone that also has an open ingress does not need
/// its tunnels, so they are a path only for clients that have an entrance.
fn paths_into<'w>(closed: &ClosedZones, from: &'w str, zone: &'w str) -> Vec<ZonePath<'w>> {
    let direct = vec![ZoneHop::ingress(zone)];
    let Some(access) = closed.get(zone) else {
        return vec![direct];
    };

    let tunnelled = vec![ZoneHop::ingress(from), ZoneHop::ingress(zone)];
    if !access.has_open_ingress {
        vec![tunnelled]
    } else if access.client_zones.contains(from) {
        vec![direct, tunnelled]
    } else {
        vec![direct]
    }
}
