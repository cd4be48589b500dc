//! Zone proxies that are Dataplanes of the mesh, as their clients see them. They are preferred to
//! ZoneIngresses and ZoneEgresses, zone by zone.

use crate::{
    destination::{Destination, Target, gates::Gate},
    memo::{Remembered, inputs::Input, reach::Read, weight},
    view::MeshView,
};
use ikada_model::{
    Dataplane, Kind, Tags, dataplane::State, kinds::mesh_zone_address::MeshZoneAddress,
    labels::LISTENER_ZONE_EGRESS,
};
use ikada_policy::identity::{Selected, names_of, selected_identity};
use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

/// IP addresses and ports of the MeshZoneAddresses of a zone.
pub(crate) fn addresses<'a>(mesh_view: &MeshView<'a>, zone: &str) -> BTreeSet<Gate<'a>> {
    let world = &mesh_view.world;
    world.reader.read(Read::MeshGates);
    let all = world
        .list_in(Kind::MeshZoneAddress, mesh_view.mesh_name)
        .filter(|r| r.zone() == zone);
    all.filter_map(|r| r.view::<MeshZoneAddress>())
        .filter_map(|a| Gate::advertised(mesh_view, &a.address, a.port))
        .collect()
}

/// The Dataplanes of a mesh that answer for its MeshExternalServices.
#[derive(Default)]
pub(crate) struct Egresses {
    /// IP addresses and ports of their listeners that are ready.
    pub(crate) listeners: BTreeSet<(String, u32)>,
    /// Their SPIFFE ids, also those that they are about to have.
    pub(crate) names: BTreeSet<String>,
}

#[derive(PartialEq, Eq, Hash)]
struct EgressesKey(String);

impl Remembered for EgressesKey {
    type Value = Option<Arc<Egresses>>;
    const NAME: &'static str = "egresses";
    fn weight(&self, egresses: &Self::Value) -> usize {
        egresses.as_ref().map_or(0, |all| {
            weight::TREE_NODE + weight::of_hashed(&(&all.listeners, &all.names))
        })
    }
}

impl Destination {
    /// `None`: it is no MeshExternalService that this zone calls, or none is ready.
    pub(crate) fn mesh_egresses(&self, mesh_view: &MeshView<'_>) -> Option<Arc<Egresses>> {
        if !matches!(
            &self.target,
            Target::Resource { resource, .. } if resource.kind() == Kind::MeshExternalService
        ) {
            return None;
        }
        if self.bound_elsewhere(mesh_view).is_some() {
            return None;
        }
        let make = |mesh_view: &MeshView<'_>| {
            Ok(Some(find_egresses(mesh_view))
                .filter(|found| !found.listeners.is_empty())
                .map(Arc::new))
        };
        mesh_view
            .remembered(EgressesKey(mesh_view.mesh_name.to_owned()), make)
            .unwrap_or_default()
    }
}

fn find_egresses(mesh_view: &MeshView<'_>) -> Egresses {
    let world = &mesh_view.world;
    let zone = &mesh_view.world.settings().zone;
    world.reader.read(Read::MeshGates);
    world.note(Input::All(Kind::MeshIdentity, mesh_view.mesh_name.into()));
    let label = Tags::from([(LISTENER_ZONE_EGRESS.to_owned(), "enabled".to_owned())]);
    let mut found = Egresses::default();
    for resource in world.dataplanes_with_labels(mesh_view.mesh_name, &label) {
        let Selected::Identity(identity, terms) =
            selected_identity(world.unrecorded(), mesh_view.mesh, resource, zone, true)
        else {
            continue;
        };
        let (Some(Dataplane { networking, .. }), Ok(_)) = (
            resource.view(),
            terms.spec.spiffe_id(identity, resource, zone),
        ) else {
            continue;
        };
        for listener in networking
            .listeners
            .iter()
            .filter(|l| l.kind == Kind::ZoneEgress.name() && l.state == State::Ready)
        {
            let mut given = [
                &networking.advertised_address,
                &listener.address,
                &networking.address,
            ]
            .into_iter();
            let address = given.find(|a| {
                !a.is_empty() && !a.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
            });
            found.listeners.extend(
                address
                    .and_then(|a| world.resolve(a))
                    .map(|ip| (ip.to_owned(), listener.port)),
            );
            found
                .names
                .extend(names_of(world.unrecorded(), resource, zone));
        }
    }
    found
}
