//! The egresses that are Dataplanes of the mesh, with the identities by which clients know them.

use crate::{
    destination::{Destination, Target},
    memo::{Remembered, inputs::Input, reach::Read, weight},
    view::MeshView,
};
use ikada_model::Kind;
use ikada_policy::identity::{Selected, names_of, selected_identity};
use std::{collections::BTreeSet, sync::Arc};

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
    world.reader.read(Read::MeshZoneProxies);
    world.note(Input::All(Kind::MeshIdentity, mesh_view.mesh_name.into()));

    let mut found = Egresses::default();
    for (proxy, addresses) in mesh_view.topology().egress_dataplanes() {
        if let Selected::Identity(identity, terms) =
            selected_identity(world.unrecorded(), mesh_view.mesh, proxy, zone, true)
            && terms.spec.spiffe_id(identity, proxy, zone).is_ok()
        {
            let listeners = addresses.iter().map(|it| (it.ip.to_owned(), it.port));
            found.listeners.extend(listeners);
            found
                .names
                .extend(names_of(world.unrecorded(), proxy, zone));
        }
    }
    found
}
