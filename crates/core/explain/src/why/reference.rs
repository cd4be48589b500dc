//! Finds the service that a question names.

use super::{
    CallExplainer, Question, WhyError,
    outbound::{describe, resources_named},
};
use ikada_api_types::explain::CallPath;
use ikada_model::{Kind, Kri, kinds::zone_ingress::ZoneIngress};
use ikada_policy::resource::ports;
use ikada_traffic::{
    DESTINATION_KINDS, Destination, ServiceAliases, ServiceKind, ServiceReference,
};
use std::{collections::BTreeSet, net::SocketAddr};

impl CallExplainer<'_> {
    /// Returns a user's question with its `reference`, and with the plain name as its `service`. A
    /// host name has the meaning that it has in the client's zone.
    pub fn resolve(&self, question: Question) -> Result<Question, WhyError> {
        let client_zone = &self.client_zone(&question)?;

        if question.address().is_some() {
            return Ok(question);
        }

        let written = question.destination();
        let named = self.find_by_name(&question.mesh, &written);
        let reference = match (named, question.host_address()) {
            (Some(reference), _) => reference,
            (None, Some(ip)) => {
                let port = question.port.and_then(|port| u16::try_from(port).ok());
                let port = port.ok_or(WhyError::NoPort(ip))?;
                return Ok(Question {
                    service: SocketAddr::new(ip, port).to_string(),
                    ..question
                });
            }
            (None, None) => self.find_by_alias(&question.mesh, client_zone, written)?,
        };
        Ok(Question {
            service: reference.name.clone(),
            reference: Some(reference),
            ..question
        })
    }

    /// For each port of a service resource that one of these calls may go to, the text that selects
    /// only it. `zone` is that of the client.
    pub fn forms(&self, question: &Question, zone: &str, calls: &[CallPath]) -> BTreeSet<String> {
        let ports = self.called_ports(question, zone, calls).into_iter();
        ports
            .map(|(kri, port)| format!("{}:{port}", ServiceReference::of_resource(&kri)))
            .collect()
    }

    /// What one call of an answer goes to. `zone` is that of the client.
    pub fn destination_of(&self, question: &Question, zone: &str, call: &CallPath) -> Destination {
        let ports = self.called_ports(question, zone, std::slice::from_ref(call));
        match ports.into_iter().next() {
            Some((kri, port)) => Destination::Resource { kri, port },
            None => Destination::Service(question.service.clone()),
        }
    }

    /// The ports of service resources that one of these calls may go to.
    fn called_ports(&self, question: &Question, zone: &str, calls: &[CallPath]) -> Vec<(Kri, u32)> {
        let site = self.site(zone, &question.mesh);
        let world = &site.zone.world;
        let reference = question.destination();

        let mut found = Vec::new();
        for resource in resources_named(world, &question.mesh, &question.service) {
            let kri = Kri::of(resource);
            for (port, section) in ports(resource) {
                let description = describe(world, &kri.clone().with_section(section));
                if reference.matches(&kri, zone)
                    && calls.iter().any(|call| call.destination == description)
                {
                    found.push((kri.clone(), port));
                }
            }
        }
        found
    }

    fn find_by_name(&self, mesh: &str, written: &ServiceReference) -> Option<ServiceReference> {
        let own_zone = &self.explainer.settings.zone;
        let named = resources_named(self.world, mesh, &written.name);
        let named = Vec::from_iter(named.into_iter().map(Kri::of));

        // The full form of a resource without a zone or namespace also fits those that have one.
        let text = written.to_string();
        let mut exact = named.iter().map(ServiceReference::of_resource);
        if let Some(exact) = exact.find(|exact| exact.to_string() == text) {
            return Some(exact);
        }
        if named.iter().any(|kri| written.matches(kri, own_zone)) || self.has_tag(mesh, written) {
            return Some(written.clone());
        }

        // `ZONE/NAME` also selects an external service, if nothing of that name runs in the zone.
        let external = ServiceReference {
            kind: ServiceKind::Resource(Kind::MeshExternalService),
            ..written.clone()
        };
        let exists = named.iter().any(|kri| external.matches(kri, own_zone));
        (written.kind == ServiceKind::Zonal && exists).then_some(external)
    }

    fn find_by_alias(
        &self,
        mesh: &str,
        client_zone: &str,
        written: ServiceReference,
    ) -> Result<ServiceReference, WhyError> {
        let site = self.site(client_zone, mesh);
        let aliases = ServiceAliases::of(&site.zone.world, mesh, false);
        let stored = DESTINATION_KINDS
            .into_iter()
            .filter_map(|kind| self.world.find(kind, mesh, &written.name));
        let resources = aliases
            .resources(&written.name)
            .into_iter()
            .chain(stored.map(|it| &**it));
        let resources = resources
            .map(Kri::of)
            .filter(|kri| written.accepts(kri, client_zone));
        let mut found =
            BTreeSet::from_iter(resources.map(|kri| ServiceReference::of_resource(&kri)));

        if found.is_empty() && written.kind == ServiceKind::Any {
            let tags = aliases.tags(&written.name, &site.zone.settings.dns_domain);
            found.extend(
                tags.iter()
                    .map(|tag| ServiceReference::of_tag(tag))
                    .filter(|tag| self.has_tag(mesh, tag)),
            );
        }
        let is_local = |it: &ServiceReference| it.zone.as_deref() == Some(client_zone);
        if found.iter().any(is_local) {
            found.retain(is_local);
        }
        if found.len() > 1 {
            return Err(WhyError::Ambiguous(
                found.iter().map(ToString::to_string).collect(),
            ));
        }

        match (found.pop_first(), written.zone.as_deref()) {
            (Some(only), _) => Ok(only),
            (None, Some(zone)) if !zone.is_empty() && !self.has_zone(mesh, zone) => {
                Err(WhyError::NoZone(zone.to_owned()))
            }
            // Only the client may know the name, from an outbound or as a direct backend.
            (None, None) if written.accepts_tag() => Ok(written),
            (None, _) => {
                self.find_without_zone(mesh, &written)
                    .ok_or_else(|| WhyError::NoService {
                        mesh: mesh.to_owned(),
                        name: written.to_string(),
                        port: None,
                    })
            }
        }
    }

    /// If `ZONE/NAME` selects nothing else, it selects a service that is in no zone, such as a
    /// MeshMultiZoneService.
    fn find_without_zone(
        &self,
        mesh: &str,
        written: &ServiceReference,
    ) -> Option<ServiceReference> {
        if written.kind != ServiceKind::Zonal {
            return None;
        }

        // A MeshService without the zone's label belongs to this control plane's zone.
        let kri = resources_named(self.world, mesh, &written.name)
            .into_iter()
            .map(Kri::of)
            .find(|kri| kri.zone.is_empty() && kri.kind != Kind::MeshService)?;
        Some(ServiceReference {
            namespace: None,
            ..ServiceReference::of_resource(&kri)
        })
    }

    fn ingresses(&self) -> impl Iterator<Item = &ZoneIngress> {
        self.world
            .list(Kind::ZoneIngress)
            .filter_map(|it| it.view::<ZoneIngress>())
    }

    /// Whether the reference fits a `kuma.io/service`.
    fn has_tag(&self, mesh: &str, reference: &ServiceReference) -> bool {
        let name = &reference.name;
        let is_in_zone = |zone: &str| reference.zone.as_ref().is_none_or(|own| own == zone);
        let mut instances = self.world.dataplanes_of_service(mesh, name);

        reference.accepts_tag()
            && (instances.any(|proxy| is_in_zone(self.explainer.zone_of(proxy)))
                || self
                    .ingresses()
                    .any(|it| is_in_zone(&it.zone) && it.offers(mesh, name).next().is_some())
                || reference.zone.is_none() && self.topology(mesh).has_external_service(name))
    }

    pub(super) fn has_zone(&self, mesh: &str, zone: &str) -> bool {
        self.world.find(Kind::Zone, "", zone).is_some()
            || self.explainer.zone_names(self.world).contains(zone)
            || self.ingresses().any(|ingress| ingress.zone == zone)
            || self
                .world
                .list_in(Kind::MeshService, mesh)
                .any(|service| service.zone() == zone)
    }
}
