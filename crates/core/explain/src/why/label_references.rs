//! Finds the references that a global cannot resolve as a zone does.
//!
//! Unless the mesh prefers a near one, a reference by labels means the oldest MeshService that has
//! them. Each zone has its own creation times, and the sync does not carry them.

use super::{journey::PathProxy, outbound::resources_named};
use crate::site::MeshSite;
use ikada_api_types::explain::CallBackend;
use ikada_model::{JsonExt, Kind, Labels, Resource, labels::ZONE};
use ikada_policy::resolve_port;
use ikada_traffic::DESTINATION_KINDS;
use ikada_traffic::Destinations;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;

const ROUTE_KINDS: [Kind; 2] = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute];

/// A backend of a route or of an outbound that is chosen by its labels.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LabelReference {
    kind: String,
    labels: Labels,
    port: Option<u32>,
    section_name: Option<String>,
}

impl LabelReference {
    fn all_in(source: &Resource) -> Vec<LabelReference> {
        let mut found = Vec::new();
        if source.spec.text().contains("\"labels\"") {
            collect(&source.spec.parsed(), &mut found);
        }
        found.retain(|reference| !reference.labels.is_empty());
        found
    }

    fn fits(&self, service: &Resource) -> bool {
        let mut labels = self.labels.iter();
        labels.all(|(key, value)| service.label(key) == Some(value.as_str()))
    }

    fn has_port_of(&self, service: &Resource) -> bool {
        let number = self.port.map(|port| port.to_string());
        let section = self.section_name.as_ref().or(number.as_ref());
        section.is_some_and(|section| resolve_port(service, section).is_some())
    }
}

/// Searches each `backendRef` and `backendRefs`, at any depth.
fn collect(value: &Value, found: &mut Vec<LabelReference>) {
    for item in value.items() {
        collect(item, found);
    }
    for (name, field) in value.entries() {
        match name.as_str() {
            "backendRef" => found.extend(LabelReference::deserialize(field)),
            "backendRefs" => {
                found.extend(field.items().iter().flat_map(LabelReference::deserialize))
            }
            _ => collect(field, found),
        }
    }
}

/// Whether the labels of a route's backend fit one of these services.
pub(super) fn refers_by_labels(route: &Resource, services: &[&Resource]) -> bool {
    let references = LabelReference::all_in(route);
    references
        .iter()
        .any(|reference| services.iter().any(|it| reference.fits(it)))
}

/// A route or a Dataplane with backends that fit the MeshServices of several zones.
struct AmbiguousSource {
    /// Its kind and its name.
    description: String,
    clusters: Destinations,
}

impl AmbiguousSource {
    fn of(MeshSite { zone, mesh, .. }: &MeshSite, source: &Resource) -> Option<AmbiguousSource> {
        let world = &zone.world;
        let mut names = BTreeSet::new();
        for reference in LabelReference::all_in(source) {
            // A reference that names a zone has the services of one zone, in that zone's order.
            if reference.kind != Kind::MeshService.name() || reference.labels.contains_key(ZONE) {
                continue;
            }

            let services = world.candidates(Kind::MeshService, mesh, &reference.labels);
            let fitting = Vec::from_iter(services.filter(|it| reference.fits(it)));
            let is_near = world.mesh_behaviour(mesh).is_ikada()
                && fitting
                    .iter()
                    .any(|it| it.zone() == zone.name() && reference.has_port_of(it));
            if !is_near && fitting.iter().any(|it| it.zone() != fitting[0].zone()) {
                names.extend(fitting.into_iter().map(|it| it.display_name()));
            }
        }

        let resources = names.iter().flat_map(|it| resources_named(world, mesh, it));
        (!names.is_empty()).then(|| AmbiguousSource {
            description: format!("{} {}", source.kind(), source.display_name()),
            clusters: Destinations::new(names.iter().copied(), resources),
        })
    }
}

impl PathProxy<'_> {
    /// Says, as a clause, that the client's zone may choose another service than these backends.
    pub(super) fn doubt_about_label_references(&self, backends: &[CallBackend]) -> Option<String> {
        if !self.inquiry.explainer.is_global || self.number > 0 {
            return None;
        }

        let MeshSite { zone, mesh, .. } = &**self.site;
        let inputs = [&ROUTE_KINDS[..], &DESTINATION_KINDS, &[Kind::Mesh]].concat();
        let routes = zone.derived(mesh, &inputs, || {
            let all = ROUTE_KINDS
                .into_iter()
                .flat_map(|kind| zone.world.list_in(kind, mesh));
            Vec::from_iter(all.filter_map(|route| AmbiguousSource::of(self.site, route)))
        });
        let own = AmbiguousSource::of(self.site, self.proxy);

        let source = routes.iter().chain(&own).find(|source| {
            let mut called = backends.iter();
            called.any(|it| !source.clusters.of_cluster(&it.cluster).is_empty())
        })?;
        Some(format!(
            "the labels of a backend in {} fit the MeshServices of several zones, and only zone {} \
             knows which of them is the oldest",
            source.description,
            zone.name()
        ))
    }
}
