//! What there is of a `kuma.io/service` in other zones and outside of the mesh.

use crate::{DialAddress, Topology, TopologyInput, WorldReader, ZoneReader};
use ikada_model::{
    Kind, Resource,
    kinds::{external_service::ExternalService, zone_ingress::AvailableService},
};
use std::collections::BTreeSet;

impl<'w, R: WorldReader<'w>> Topology<'w, R> {
    /// Whether calls to a `kuma.io/service` in another zone or outside of the mesh pass an egress.
    pub fn routes_by_egress(&self) -> bool {
        self.mesh.is_some_and(|mesh| mesh.routing.zone_egress) && self.has_mtls()
    }

    /// The ExternalServices with this `kuma.io/service` that the egress of a zone calls. It reads
    /// every ExternalService of the mesh.
    pub fn external_services(
        &self,
        zone: &str,
        service: &str,
    ) -> Vec<(&'w Resource, &'w ExternalService)> {
        self.record(TopologyInput::Offers(service));

        let world = self.reader.world();
        world
            .list_in(Kind::ExternalService, self.mesh_name)
            .filter_map(|resource| Some((&**resource, resource.view::<ExternalService>()?)))
            .filter(|(_, spec)| spec.service() == service && spec.is_called_from(zone))
            .collect()
    }
}

impl Topology<'_> {
    /// Whether an ExternalService of any zone has this `kuma.io/service`.
    pub fn has_external_service(&self, service: &str) -> bool {
        self.reader
            .list_in(Kind::ExternalService, self.mesh_name)
            .filter_map(|resource| resource.view::<ExternalService>())
            .any(|spec| spec.service() == service)
    }
}

impl<'w, R: ZoneReader<'w>> Topology<'w, R> {
    /// What other zones offer of a service. Of the ingresses behind one address, such as a load
    /// balancer or the entrance of a tunnel, the first that has it counts.
    pub fn offers(&self, service: &str) -> Vec<(DialAddress<'w>, &'w AvailableService)> {
        let mut found: Vec<(DialAddress<'w>, _)> = Vec::new();
        if !self.has_mtls() {
            return found;
        }

        self.record(TopologyInput::Offers(service));
        let mut offering = BTreeSet::new();
        for (address, ingress) in self.remote_ingresses() {
            let mut offers = ingress.offers(self.mesh_name, service).peekable();
            if offers.peek().is_some() && offering.insert(address) {
                found.extend(offers.map(|offer| (address, offer)));
            }
        }

        // No other zone can make an external service of one that lives here.
        if self.routes_by_egress()
            && found.iter().any(|(_, offer)| offer.external_service)
            && self.lives_here(service)
        {
            found.retain(|(_, offer)| !offer.external_service);
        }
        found
    }

    /// Whether a Dataplane of this zone has an inbound of the service.
    pub fn lives_here(&self, service: &str) -> bool {
        self.tagged_instances(service).next().is_some()
    }

    /// Whether an egress, of this zone or another, answers for the service.
    pub fn is_external(&self, service: &str) -> bool {
        if !self.routes_by_egress() {
            return false;
        }
        let own = self.external_services(self.client_zone(), service);
        !own.is_empty()
            || self
                .offers(service)
                .iter()
                .any(|(_, it)| it.external_service)
    }
}
