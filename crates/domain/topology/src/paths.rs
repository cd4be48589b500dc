//! The zone proxies that a call needs on its path, whether or not the zones have them.

use crate::{Topology, WorldReader, ZoneProxy, ZoneRole, is_from_global};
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

/// The hops of one call, in the order in which it passes them.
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

    /// The path from a zone to what `zone` has of a `kuma.io/service`: its instances, or the
    /// ExternalServices that its egress calls.
    pub fn path_to_tag(&self, from: &'w str, zone: &'w str, is_external: bool) -> ZonePath<'w> {
        let is_remote = !zone.is_empty() && zone != from;

        let mut path = ZonePath::new();
        if self.routes_by_egress() && (is_remote || is_external) {
            path.push(ZoneHop::egress(from));
        }
        if is_remote {
            path.push(ZoneHop::ingress(zone));
        }
        if is_remote && is_external {
            path.push(ZoneHop::egress(zone));
        }
        path
    }
}

impl<'w> Topology<'w> {
    /// The paths that calls from a zone can take, without the direct ones. If a mesh routes by the
    /// egress, a tag costs a pass over its ExternalServices.
    pub fn paths(&self, from: &'w str, target: CallTarget<'w>) -> BTreeSet<ZonePath<'w>> {
        let mut paths = match target {
            CallTarget::Tag(service) => self.paths_to_tag(from, service),
            CallTarget::Resource(service) => match service.kind() {
                Kind::MeshExternalService => [self.path_to_external(from, service)].into(),
                Kind::MeshMultiZoneService => self
                    .member_services(service)
                    .into_iter()
                    .map(|member| self.path_to_mesh_service(from, member))
                    .collect(),
                _ => [self.path_to_mesh_service(from, service)].into(),
            },
        };
        paths.retain(|path| !path.is_empty());
        paths
    }

    /// A MeshService is reached without an egress.
    fn path_to_mesh_service(&self, from: &str, service: &'w Resource) -> ZonePath<'w> {
        match self.zone_of(service) {
            zone if zone.is_empty() || zone == from => ZonePath::new(),
            zone => vec![ZoneHop::ingress(zone)],
        }
    }

    fn path_to_external(&self, from: &'w str, service: &'w Resource) -> ZonePath<'w> {
        let spec = service.view::<MeshExternalService>();
        match self.bound_zone(service) {
            Some(zone) if zone != from => vec![ZoneHop::ingress(zone), ZoneHop::egress(zone)],
            _ if spec.is_some_and(|it| it.direct == Some(true)) => ZonePath::new(),
            _ => vec![ZoneHop::egress(from)],
        }
    }

    /// Only a global knows the zones of a service that no ingress offers.
    fn paths_to_tag(&self, from: &'w str, service: &'w str) -> BTreeSet<ZonePath<'w>> {
        let zones: BTreeSet<&str> = self
            .tagged_instances(service)
            .map(|instance| self.zone_of(instance.proxy))
            .collect();
        let mut paths: BTreeSet<ZonePath<'w>> = zones
            .iter()
            .map(|zone| self.path_to_tag(from, zone, false))
            .collect();

        let ingresses = self.reader.list(Kind::ZoneIngress);
        for ingress in ingresses.filter_map(|it| it.view::<ZoneIngress>()) {
            for offer in ingress.offers(self.mesh_name, service) {
                // No other zone can make an external service of one that lives in the client's.
                let is_ignored =
                    offer.external_service && self.routes_by_egress() && zones.contains(from);
                if ingress.is_remote(from) && !is_ignored {
                    paths.insert(self.path_to_tag(from, &ingress.zone, offer.external_service));
                }
            }
        }

        if self.routes_by_egress() && !self.external_services(from, service).is_empty() {
            paths.insert(self.path_to_tag(from, from, true));
        }
        paths
    }
}
