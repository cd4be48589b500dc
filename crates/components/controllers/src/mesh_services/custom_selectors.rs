//! Tracks the MeshServices that may select the instances of a service with another name.
//!
//! A change of a Dataplane names its services. A partial plan reads only those and the ones listed
//! here, so it does not have to search the mesh.

use super::{Grouping, is_local};
use crate::{ServiceOptions, changes::Touched};
use ikada_model::{Kind, Mesh, MeshService, Resource};
use ikada_topology::is_from_global;
use ikada_world::World;
use std::{collections::HashMap, sync::Arc};

/// The names of those MeshServices, by mesh.
#[derive(Default)]
pub(crate) struct CustomSelectors(HashMap<Arc<str>, Vec<Arc<str>>>);

impl CustomSelectors {
    /// Reads the touched MeshServices again, and returns the names for this mesh.
    pub(crate) fn update(
        &mut self,
        world: &World,
        mesh: &str,
        touched: &Touched,
        options: &ServiceOptions,
    ) -> &[Arc<str>] {
        let known = self.0.remove(mesh);
        let Some(spec) = world.mesh(mesh).and_then(|stored| stored.view::<Mesh>()) else {
            return &[];
        };
        let grouping = Grouping::of(spec, options.by_workload);

        let (mut names, changed): (_, Vec<_>) = match (known, touched) {
            (Some(mut names), Touched::Services(services)) => {
                names.retain(|name| !services.contains(&**name));
                let stored = services
                    .iter()
                    .filter_map(|name| world.find(Kind::MeshService, mesh, name));
                (names, stored.collect())
            }
            _ => (Vec::new(), world.list_in(Kind::MeshService, mesh).collect()),
        };
        for service in changed {
            if has_custom_selector(service, grouping, &options.zone) {
                names.push(service.key.name.clone());
            }
        }

        self.0.entry(mesh.into()).or_insert(names)
    }
}

fn has_custom_selector(service: &Resource, grouping: Grouping, zone: &str) -> bool {
    let selected = service
        .view::<MeshService>()
        .and_then(|spec| grouping.touched_name(&spec.selector));

    selected.is_none_or(|name| name != service.name())
        && !service.is_derived_from_kubernetes()
        && (is_local(service, zone) || !is_from_global(service))
}
