//! Finds the references that a global cannot resolve as a zone does.
//!
//! Unless the mesh prefers a near one, a reference by labels means the oldest MeshService that has
//! them. Each zone has its own creation times, and the sync does not carry them.

use super::journey::Hop;
use ikada_api_types::explain::CallBackend;
use ikada_model::{JsonExt, Kind, Resource, mesh::MeshDefaults};
use ikada_policy::resolve_port;
use ikada_traffic::Directory;
use serde_json::Value;

/// Collects each reference to a MeshService in a `backendRef` or in `backendRefs`.
fn references<'v>(value: &'v Value, found: &mut Vec<&'v Value>) {
    for item in value.items() {
        references(item, found);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        let backends = match name.as_str() {
            "backendRef" => std::slice::from_ref(field),
            "backendRefs" => field.items(),
            _ => {
                references(field, found);
                continue;
            }
        };
        found.extend(backends.iter().filter(|it| it["kind"] == "MeshService"));
    }
}

fn has_labels(service: &Resource, wanted: &Value) -> bool {
    wanted.as_object().is_some_and(|wanted| {
        let is_set = |(key, value): (&String, &Value)| service.label(key) == value.as_str();
        !wanted.is_empty() && wanted.iter().all(is_set)
    })
}

fn has_port(service: &Resource, reference: &Value) -> bool {
    let number = reference["port"].to_string();
    let section = reference["sectionName"].as_str().unwrap_or(&number);
    resolve_port(service, section).is_some()
}

impl Hop<'_> {
    /// Says, as a clause, that the client's zone may choose another service than these backends.
    pub(super) fn doubt_about_namesakes(&self, backends: &[CallBackend]) -> Option<String> {
        if !self.inquiry.explainer.is_global || self.number > 0 {
            return None;
        }
        let zone = &self.site.zone;
        let mesh = self.proxy.mesh();
        let routes = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute]
            .into_iter()
            .flat_map(|kind| zone.world.list_in(kind, mesh));
        let mut directory = None;
        for source in routes.map(|route| &**route).chain([self.proxy]) {
            let mut found = Vec::new();
            references(source.spec.value(), &mut found);
            // A reference that names a zone has the services of one zone, in that zone's order.
            found.retain(|reference| {
                let labels = &reference["labels"];
                labels.is_object() && labels[ikada_model::labels::ZONE].is_null()
            });
            for reference in found {
                let labels = &reference["labels"];
                let services = zone.world.list_in(Kind::MeshService, mesh);
                let fitting: Vec<_> = services.filter(|it| has_labels(it, labels)).collect();
                let is_near = zone.world.mesh_defaults(mesh) >= MeshDefaults::V0_5
                    && fitting
                        .iter()
                        .any(|it| it.zone() == zone.name() && has_port(it, reference));
                if is_near || fitting.iter().all(|it| it.zone() == fitting[0].zone()) {
                    continue;
                }
                let read = || Directory::of(&zone.world, mesh, Some(zone.name()));
                let directory = &*directory.get_or_insert_with(read);
                let mut called = backends
                    .iter()
                    .flat_map(|backend| directory.destinations(&backend.cluster));
                if called.any(|it| fitting.iter().any(|one| one.display_name() == it.name())) {
                    return Some(format!(
                        "the labels of a backend in {} {} fit the MeshServices of several zones, \
                         and only zone {} knows which of them is the oldest",
                        source.kind(),
                        source.display_name(),
                        zone.name()
                    ));
                }
            }
        }
        None
    }
}
