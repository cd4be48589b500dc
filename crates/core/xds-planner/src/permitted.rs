//! Automatic reachable services: a change affects the proxies that gain or lose a service by it.

use crate::{Planner, index::Slot};
use ikada_model::{Key, Kind};
use ikada_policy::reachable::Graph;
use ikada_world::ChangeSet;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

impl Planner {
    /// Builds the graph of a mesh when its first proxy depends on it.
    pub(crate) fn follow_permissions(&mut self, mesh: &Arc<str>) {
        if !self.graphs.contains_key(mesh)
            && let Some((client, _)) = self.index.permitted(mesh).next()
        {
            self.graphs.insert(
                mesh.clone(),
                Graph::new(&self.world, mesh, &client.zone, false),
            );
        }
    }

    /// Moves the graphs to the planner's world. Returns the proxies whose services differ there, by
    /// the resource whose change is the cause.
    pub(crate) fn permitted(&mut self, changes: &ChangeSet) -> BTreeMap<Key, BTreeSet<Slot>> {
        let mut woken: BTreeMap<Key, BTreeSet<Slot>> = BTreeMap::new();
        self.graphs
            .retain(|mesh, _| self.index.permitted(mesh).next().is_some());
        for (mesh, graph) in &mut self.graphs {
            let Some(mut delta) = graph.advance(&self.world, changes) else {
                continue;
            };
            for (client, slots) in self.index.permitted(mesh) {
                let [legacy, resources] = delta.causes(&client.names);
                for cause in legacy
                    .iter()
                    .filter(|_| client.for_legacy)
                    .chain(resources.iter().filter(|_| client.for_resources))
                {
                    woken.entry(cause.clone()).or_default().extend(slots);
                    // A proxy that is affected only by other Dataplanes gets nothing but new
                    // endpoints.
                    if cause.kind == Kind::Dataplane {
                        woken
                            .entry(Key::new(Kind::Mesh, "", mesh))
                            .or_default()
                            .extend(slots);
                    }
                }
            }
        }
        woken
    }
}
