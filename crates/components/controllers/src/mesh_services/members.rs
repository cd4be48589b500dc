//! Finds the instances of a MeshService, and collects their numbers and identities.

use super::{PlannedMesh, grouping::workload_in, is_local};
use crate::proxy_facts::proxy_facts;
use ikada_model::{
    Dataplane, Kind, MeshService, Resource, labels,
    mesh_service::{Selector, SelectorRule},
};
use ikada_policy::{
    budget,
    identity::{Selected, has_identities, names_of, selected_identity},
};
use ikada_topology::ServiceInstance;
use ikada_world::World;
use std::{collections::BTreeSet, sync::Arc};

/// A Dataplane with more inbounds gives a MeshService one of its identities and not all. Otherwise
/// each of its services would list all the others, and one Dataplane would take gigabytes. One is
/// enough, because the certificate has them all.
pub(super) const MAX_INBOUNDS_NAMED: usize = 128;

/// Facts about the dataplanes behind a service.
#[derive(Default)]
pub(super) struct Members {
    pub total: u32,
    pub connected: u32,
    pub healthy: u32,
    pub with_certificate: u32,
    /// The names in the certificates from the mesh's CA.
    pub identities: BTreeSet<String>,
    /// What MeshIdentities call them, and called them when they got the certificates that they
    /// have.
    pub spiffe_ids: BTreeSet<String>,
}

impl Members {
    /// `dataplanes` are searched if no index has the selector.
    pub fn of(
        mesh: &PlannedMesh<'_>,
        service: &MeshService,
        dataplanes: &[&Arc<Resource>],
    ) -> Members {
        let rule = service.selector.rule();
        let found = indexed(mesh.world, mesh.name, &service.selector);
        let others = if found.is_some() { &[][..] } else { dataplanes };
        let local = found
            .into_iter()
            .flatten()
            .filter(|it| is_local(it, mesh.cx.zone));

        let compared_tags = match rule {
            SelectorRule::Tags(tags) => tags.len(),
            SelectorRule::Labels(wanted) => wanted.match_labels.len(),
            SelectorRule::Name(_) | SelectorRule::Nothing => 0,
        };
        // Each MeshIdentity is parsed for each Dataplane.
        let identity_steps = has_identities(mesh.spec).then(|| {
            let identities = mesh.world.list_in(Kind::MeshIdentity, mesh.name);
            identities
                .map(|it| 64 + it.status.text().len() / 16)
                .sum::<usize>()
        });

        let mut members = Members::default();
        for dataplane in local.chain(others.iter().copied()) {
            let Some(spec) = dataplane.view::<Dataplane>() else {
                continue;
            };
            budget::steps(1 + spec.networking.inbound.len() * (1 + compared_tags / 8));
            if !rule.selects(dataplane) || spec.networking.inbound.is_empty() {
                continue;
            }

            let instances: Vec<_> = ServiceInstance::all_of(dataplane)
                .filter(|it| rule.takes(it.inbound))
                .collect();
            budget::steps(16 + instances.len() * service.ports.len() / 4);
            let is_served = |port| {
                instances
                    .iter()
                    .any(|it| it.serves(port) && it.inbound.is_healthy())
            };
            members.total += 1;
            members.healthy += u32::from(service.ports.iter().all(is_served));

            members.add_service_tags(dataplane, spec, &instances);
            if let Some(steps) = identity_steps {
                budget::for_kind(Kind::MeshIdentity, || {
                    budget::steps(steps);
                    members.add_spiffe_ids(mesh, dataplane);
                });
            }
            members.add_proxy_state(mesh, dataplane);
        }
        members
    }

    fn add_service_tags(
        &mut self,
        dataplane: &Resource,
        spec: &Dataplane,
        selected: &[ServiceInstance<'_>],
    ) {
        let all = &spec.networking.inbound;

        if all.len() > MAX_INBOUNDS_NAMED
            && let Some(service) = selected.iter().find_map(|it| it.inbound.service())
        {
            self.identities.insert(service.to_owned());
        } else {
            budget::steps(
                all.iter()
                    .map(|it| budget::weight_of_tags(&it.tags) / 8)
                    .sum(),
            );
            self.identities.extend(spec.identities(&dataplane.labels));
        }
    }

    fn add_spiffe_ids(&mut self, mesh: &PlannedMesh<'_>, dataplane: &Resource) {
        for id in names_of(mesh.world, dataplane, mesh.cx.zone) {
            if !self.spiffe_ids.contains(&id) {
                budget::bytes(64 + id.len());
                self.spiffe_ids.insert(id);
            }
        }
    }

    /// Counts whether a proxy is connected, and whether it accepts mTLS.
    fn add_proxy_state(&mut self, mesh: &PlannedMesh<'_>, dataplane: &Resource) {
        let zone = mesh.cx.zone;
        let by_identity = has_identities(mesh.spec) && !mesh.spec.mtls_enabled();

        if by_identity
            && let Selected::Identity(identity, terms) =
                selected_identity(mesh.world, mesh.spec, dataplane, zone, true)
        {
            // Its inbounds take nothing but TLS, whether or not it is there.
            self.with_certificate +=
                u32::from(terms.spec.spiffe_id(identity, dataplane, zone).is_ok());
        }

        if let Some(insight) = mesh
            .world
            .find(Kind::DataplaneInsight, mesh.name, dataplane.name())
        {
            let facts = proxy_facts(insight);
            self.connected += u32::from(facts.online);
            self.with_certificate += u32::from(!by_identity && !facts.issuer.is_empty());
            self.spiffe_ids.extend(facts.spiffe_id.map(str::to_owned));
        }
    }
}

/// The Dataplanes that a selector may select, if they can be found without reading the others.
fn indexed<'w>(
    world: &'w World,
    mesh: &str,
    selector: &Selector,
) -> Option<Vec<&'w Arc<Resource>>> {
    if let Some(service) = selector.service_tag() {
        return Some(world.dataplanes_of_service(mesh, service).collect());
    }

    let wanted = match selector.rule() {
        SelectorRule::Tags(tags) => tags,
        SelectorRule::Labels(wanted) => &wanted.match_labels,
        SelectorRule::Name(name) => {
            return Some(Vec::from_iter(world.find(Kind::Dataplane, mesh, name)));
        }
        SelectorRule::Nothing => return None,
    };
    if workload_in(selector).is_some() && !wanted.contains_key(labels::NAMESPACE) {
        return Some(world.dataplane_candidates(mesh, wanted).collect());
    }

    let tag = world.rarest_tag(mesh, wanted)?;
    Some(world.dataplanes_with_tag(mesh, tag).collect())
}
