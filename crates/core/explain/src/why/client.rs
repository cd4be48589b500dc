//! Finds the Dataplane that a question names as its client, or says why there is none.

use super::{CallExplainer, Question, WhyError};
use crate::Explainer;
use ikada_model::{Dataplane, Kind, Resource, labels::WORKLOAD};
use ikada_world::World;
use std::sync::Arc;

impl Explainer {
    pub(super) fn client<'w>(
        &self,
        world: &'w World,
        question: &Question,
    ) -> Option<&'w Arc<Resource>> {
        let Question {
            mesh, client, zone, ..
        } = question;
        let is_in_zone = |it: &&Arc<Resource>| zone.is_empty() || self.zone_of(it) == zone;

        let by_name = world.find(Kind::Dataplane, mesh, client).filter(is_in_zone);
        let displayed = world.with_display_name(Kind::Dataplane, mesh, client);
        if let Some(named) = by_name.or(displayed.filter(is_in_zone).min_by_key(|it| it.name())) {
            return Some(named);
        }

        let workload = [(WORKLOAD.to_owned(), client.clone())].into();
        let instances = world
            .dataplanes_of_service(mesh, client)
            .chain(world.dataplanes_with_labels(mesh, &workload))
            .filter(is_in_zone)
            .filter(|it| {
                it.view::<Dataplane>()
                    .is_some_and(|spec| spec.identities(&it.labels).contains(client))
            });

        // The call is taken as planned only if no instance has ever connected.
        instances.min_by_key(|proxy| {
            let rank = match self.reliable(world, (self.zone_of(proxy), mesh), world, proxy) {
                Ok(health) if health.is_connected() => 0,
                Err(_) => 1,
                Ok(_) => 2,
            };
            (rank, proxy.name())
        })
    }
}

impl CallExplainer<'_> {
    /// The zone of a question's client. An address is taken to be in the first that fits.
    pub(super) fn client_zone(&self, question: &Question) -> Result<String, WhyError> {
        if let Some(client) = self.explainer.client(self.world, question) {
            return Ok(self.explainer.zone_of(client).to_owned());
        }

        let mut zones = self.explainer.zone_names(self.world).into_iter();
        let zone = zones.find(|zone| question.zone.is_empty() || *zone == question.zone);
        zone.filter(|_| question.client_address().is_some())
            .ok_or_else(|| self.missing_client(question))
    }

    /// The error for a client without a Dataplane. A sidecar deletes its Dataplane when it stops,
    /// while its MeshService stays for a grace period.
    pub(super) fn missing_client(&self, question: &Question) -> WhyError {
        let Question {
            mesh, client, zone, ..
        } = question;
        if !zone.is_empty() && !self.has_zone(mesh, zone) {
            return WhyError::NoZone(zone.clone());
        }

        let mut services = self
            .world
            .with_display_name(Kind::MeshService, mesh, client);
        if services.any(|it| {
            (zone.is_empty() || self.explainer.zone_of(it) == zone) && self.selects_no_proxy(it)
        }) {
            WhyError::StoppedClient(client.clone())
        } else {
            question.no_client()
        }
    }

    /// It is false for a MeshService whose Dataplanes this control plane does not have.
    fn selects_no_proxy(&self, service: &Resource) -> bool {
        let zone = self.explainer.zone_of(service);
        let is_visible = service.zone().is_empty() || service.zone() == zone;

        let topology = self.topology(service.mesh());
        let mut candidates = topology.candidates(service);
        is_visible && !candidates.any(|proxy| topology.selects(service, proxy))
    }
}
