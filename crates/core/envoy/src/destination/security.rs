//! How a client speaks to a destination: with mTLS or without, by which SNI, and whom it takes for
//! it.

use crate::{
    destination::{
        Destination, Target, cross_mesh, endpoints,
        resource::{is_called_here, kri_form, members, resource_form},
    },
    view::MeshView,
    wire::{naming::legacy_sni, tls::Servers},
};
use ikada_model::{
    Kind, MeshService, Resource, Tags,
    kinds::service_insight::{Service, ServiceInsight},
    labels::TAG_SERVICE,
    mesh::TlsMode,
};
use ikada_topology::is_from_global;
use std::{collections::BTreeMap, sync::Arc};

/// What the certificates of a ZoneEgress call it, in every mesh.
pub const EGRESS_SERVICE: &str = "zone-egress";

impl Destination {
    /// It is outside of the mesh: an egress answers for it.
    pub(crate) fn is_external(&self, mesh_view: &MeshView<'_>) -> bool {
        if mesh_view.excerpt.is_some() {
            return self.traits(mesh_view).is_external;
        }
        match &self.target {
            Target::Resource { resource, .. } => resource.kind() == Kind::MeshExternalService,
            Target::Legacy { .. } => {
                self.other_mesh(mesh_view).is_none()
                    && mesh_view.topology().is_external(self.label())
            }
        }
    }

    /// The mesh of its gateway, unless that is the client's own.
    pub(crate) fn other_mesh(&self, mesh_view: &MeshView<'_>) -> Option<&str> {
        self.named_mesh()
            .filter(|mesh| *mesh != mesh_view.mesh_name)
    }

    /// The zone of a MeshExternalService that is bound to another zone. Clients reach its egress
    /// through its ZoneIngress.
    pub(crate) fn bound_elsewhere(&self, mesh_view: &MeshView<'_>) -> Option<&str> {
        match &self.target {
            Target::Resource { resource, .. } if !is_called_here(mesh_view, resource) => {
                mesh_view.topology().bound_zone(resource)
            }
            _ => None,
        }
    }

    /// SNI that the destination's zone proxy or inbound routes on.
    pub(crate) fn sni(&self, mesh_view: &MeshView<'_>) -> String {
        match &self.target {
            // A ZoneIngress or ZoneEgress knows the older form alone.
            Target::Resource { resource, port }
                if mesh_view.membership.has_identity() && is_local_service(resource) =>
            {
                // With the port as it was referred to.
                let section = self
                    .kri
                    .as_ref()
                    .map_or_else(|| port.section(), |kri| kri.section.clone());
                kri_form(resource, &section)
            }
            Target::Resource { resource, port } if self.meets_dataplane(mesh_view, resource) => {
                kri_form(resource, &port.section())
            }
            Target::Resource { resource, port } => {
                resource_form(mesh_view, resource, port.port, false)
            }
            Target::Legacy { tags } => legacy_sni(
                &cross_mesh::without_mesh(tags),
                self.named_mesh().unwrap_or(mesh_view.mesh_name),
            ),
        }
    }

    /// One way to it begins at a Dataplane that knows it by its KRI.
    fn meets_dataplane(&self, mesh_view: &MeshView<'_>, resource: &Arc<Resource>) -> bool {
        let by_kri = |r: &Resource| {
            if is_from_global(r) {
                !mesh_view
                    .topology()
                    .mesh_zone_addresses(r.zone())
                    .is_empty()
            } else {
                mesh_view.membership.has_identity()
            }
        };
        self.mesh_egresses(mesh_view).is_some()
            || members(mesh_view, resource)
                .into_iter()
                .any(|(r, _)| by_kri(r))
    }

    /// Zones of a MeshMultiZoneService that need another SNI than [`Destination::sni`], as they
    /// have ZoneIngresses only; each with that SNI.
    pub(crate) fn older_snis(&self, mesh_view: &MeshView<'_>) -> BTreeMap<String, String> {
        let Target::Resource { resource, port } = &self.target else {
            return BTreeMap::new();
        };
        let zones = members(mesh_view, resource)
            .into_iter()
            .filter(|(r, _)| is_from_global(r))
            .map(|(r, _)| r.zone());
        let older = zones.filter(|zone| {
            mesh_view.topology().mesh_zone_addresses(zone).is_empty()
                && self.meets_dataplane(mesh_view, resource)
        });
        older
            .map(|zone| {
                (
                    zone.to_owned(),
                    resource_form(mesh_view, resource, port.port, false),
                )
            })
            .collect()
    }

    /// Whom a client takes for its instances.
    pub(crate) fn servers(&self, mesh_view: &MeshView<'_>) -> Servers {
        if let Some(mesh) = self.other_mesh(mesh_view) {
            return Servers::Named(vec![format!("spiffe://{mesh}/{}", self.label())]);
        }
        if let Some(own) = self.mesh_egresses(mesh_view) {
            return Servers::Named(own.names.iter().cloned().collect());
        }
        match &self.target {
            _ if self.is_external(mesh_view) => {
                Servers::Named(vec![of_service(mesh_view, EGRESS_SERVICE)])
            }
            Target::Resource { resource, .. } => {
                let mut ids: Vec<String> = members(mesh_view, resource)
                    .into_iter()
                    .flat_map(|(r, spec)| identities(mesh_view, r, spec))
                    .collect();
                ids.sort_unstable();
                ids.dedup();
                Servers::Named(ids)
            }
            Target::Legacy { tags } => match tags.get(TAG_SERVICE) {
                Some(service) if service != "*" => {
                    let mut ids = vec![of_service(mesh_view, service)];
                    if mesh_view.membership.has_bundle() {
                        ids.extend(spiffe_ids(mesh_view, service));
                    }
                    Servers::Named(ids)
                }
                _ => Servers::Members,
            },
        }
    }

    /// Every instance can terminate mTLS, so a client in a PERMISSIVE mesh may use it. Zone proxies
    /// take nothing else.
    fn tls_ready(&self, mesh_view: &MeshView<'_>) -> bool {
        match &self.target {
            Target::Resource { resource, .. } => {
                !is_local_service(resource) || is_tls_ready(mesh_view, resource)
            }
            Target::Legacy { .. }
                if self.is_external(mesh_view)
                    || !mesh_view.topology().offers(self.label()).is_empty() =>
            {
                true
            }
            // No ServiceInsight counts the certificates of MeshIdentities.
            Target::Legacy { .. } if mesh_view.mtls().is_none() => {
                mesh_service(mesh_view, self.label())
                    .is_some_and(|service| is_tls_ready(mesh_view, service))
            }
            Target::Legacy { .. } => {
                let mut insights = mesh_view
                    .world
                    .list_in(Kind::ServiceInsight, mesh_view.mesh_name);
                insights.any(|i| {
                    i.view::<ServiceInsight>()
                        .and_then(|i| i.services.get(self.label()))
                        .is_some_and(Service::all_have_certificates)
                })
            }
        }
    }

    /// This proxy talks mTLS to it.
    pub(crate) fn uses_tls(&self, mesh_view: &MeshView<'_>) -> bool {
        if let Some(mesh) = self.other_mesh(mesh_view) {
            return cross_mesh::in_mesh(mesh_view, mesh, |_| ()).is_some();
        }
        match mesh_view.mtls() {
            // A cross-mesh listener takes nothing else.
            Some(_) if self.named_mesh().is_some() => true,
            None => mesh_view.membership.has_identity() && self.tls_ready(mesh_view),
            Some(TlsMode::Strict) => true,
            Some(TlsMode::Permissive) => self.tls_ready(mesh_view),
        }
    }
}

fn is_local_service(resource: &Resource) -> bool {
    resource.kind() == Kind::MeshService && !is_from_global(resource)
}

fn is_tls_ready(mesh_view: &MeshView<'_>, service: &Resource) -> bool {
    mesh_view
        .world
        .status_of(service)
        .pointer("/tls/status")
        .and_then(|s| s.as_str())
        == Some("Ready")
}

/// The MeshService that is generated for a legacy service.
fn mesh_service<'a>(mesh_view: &MeshView<'a>, service: &str) -> Option<&'a Arc<Resource>> {
    mesh_view
        .world
        .reader
        .destination(Kind::MeshService, service, &Tags::new());
    mesh_view
        .world
        .find(Kind::MeshService, mesh_view.mesh_name, service)
}

fn of_service(mesh_view: &MeshView<'_>, service: &str) -> String {
    format!("spiffe://{}/{service}", mesh_view.mesh_name)
}

/// SPIFFE ids of the instances of a MeshService.
fn identities(mesh_view: &MeshView<'_>, resource: &Resource, spec: &MeshService) -> Vec<String> {
    if spec.identities.is_empty() && !is_from_global(resource) {
        // Stored data may have none for instances that have no service.
        return endpoints::identities(mesh_view, resource)
            .iter()
            .map(|s| of_service(mesh_view, s))
            .collect();
    }
    spec.identities
        .iter()
        .map(|i| {
            if i.kind == "ServiceTag" {
                of_service(mesh_view, &i.value)
            } else {
                i.value.clone()
            }
        })
        .collect()
}

/// What MeshIdentities call the instances of a legacy service: its MeshService knows.
fn spiffe_ids<'a>(
    mesh_view: &MeshView<'a>,
    service: &str,
) -> impl Iterator<Item = String> + use<'a> {
    let found = mesh_service(mesh_view, service).and_then(|r| r.view::<MeshService>());
    found
        .into_iter()
        .flat_map(|s| &s.identities)
        .filter(|i| i.kind != "ServiceTag")
        .map(|i| i.value.clone())
}
