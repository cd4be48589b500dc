//! Builtin gateways: their routes, and the proxies of other meshes that call them.

use crate::{Planner, Wake, index::Fact};
use ikada_envoy::{Read, changed_offers, moves_zone_proxy};
use ikada_model::{Dataplane, Key, Kind, Resource};
use ikada_policy::gateway::cross_mesh::is_offered;
use ikada_world::{Change, World};
use std::collections::BTreeSet;

fn has_cross_mesh_gateway(world: &World, mesh: &str) -> bool {
    world
        .list_in(Kind::MeshGateway, mesh)
        .any(|gateway| is_offered(gateway))
}

fn is_gateway(resource: &Resource) -> bool {
    resource
        .view::<Dataplane>()
        .is_some_and(Dataplane::is_builtin_gateway)
}

impl Planner {
    /// Plans a change of policy state.
    pub(crate) fn gateways(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let mut sides = change.before.iter().chain(&change.after);
        let concerns_other_meshes = match key.kind {
            Kind::MeshGatewayRoute => {
                return wake.add(self.index.of(&Fact::Gateway(key.mesh.clone())));
            }
            Kind::Mesh => true,
            Kind::MeshGateway => [wake.before, wake.after]
                .iter()
                .any(|world| has_cross_mesh_gateway(world, &key.mesh)),
            Kind::Dataplane => {
                sides.any(|resource| is_gateway(resource))
                    && has_cross_mesh_gateway(wake.after, &key.mesh)
            }
            Kind::ZoneIngress | Kind::ZoneEgress => {
                moves_zone_proxy(change)
                    || sides.any(|ingress| offers_changed_gateway(ingress, &changed_offers(change)))
            }
            _ => false,
        };
        if concerns_other_meshes {
            self.across_meshes(wake);
        }
    }

    /// Wakes the cross-mesh gateways and their clients.
    pub(crate) fn across_meshes(&self, wake: &mut Wake<'_>) {
        for mesh in wake.after.list(Kind::Mesh) {
            wake.add(
                self.index
                    .of(&Fact::Read(mesh.key.name.clone(), Read::OtherMeshes)),
            );
        }
    }
}

/// Whether an ingress offers one of these services to other meshes.
fn offers_changed_gateway(ingress: &Resource, changed: &BTreeSet<(&str, &str)>) -> bool {
    let Some(ingress) = ingress.view::<ikada_model::kinds::zone_ingress::ZoneIngress>() else {
        return false;
    };
    changed.iter().any(|(mesh, service)| {
        ingress
            .offers(mesh, service)
            .any(|offer| offer.tags.contains_key(ikada_model::labels::MESH))
    })
}
