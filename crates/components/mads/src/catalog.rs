//! The targets of all Dataplanes at one revision, and the list that each client gets.

use crate::formats::{Assignment, List};
use ikada_envoy::scrape::{self, DEFAULT_CLIENT, Finder};
use ikada_model::{Kind, Resource};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

#[derive(Default)]
pub struct Catalog {
    /// `None` before the first update.
    revision: Option<u64>,
    meshes: BTreeMap<Arc<str>, MeshTargets>,
    /// The lists that were requested since the targets last changed. The keys are clients that a
    /// MeshMetric names, and the default client.
    lists: HashMap<String, Arc<List>>,
}

#[derive(Default)]
struct MeshTargets {
    inputs: Vec<Arc<Resource>>,
    clients: BTreeSet<String>,
    proxies: BTreeMap<Arc<str>, Proxy>,
}

struct Proxy {
    dataplane: Arc<Resource>,
    /// Its clients, each with what it is told.
    assignments: Vec<(String, Arc<Assignment>)>,
}

impl Catalog {
    /// The list of a client, if it needs no work.
    pub fn cached(&self, world: &World, client: &str) -> Option<Arc<List>> {
        self.lists
            .get(self.known(client))
            .filter(|_| self.revision == Some(world.revision()))
            .cloned()
    }

    /// The list of a client in this world.
    pub fn list(&mut self, world: &World, client: &str) -> Arc<List> {
        if self.revision != Some(world.revision()) {
            self.update(world);
        }
        let client = self.known(client);
        let meshes = &self.meshes;
        let build = || {
            let all = meshes
                .values()
                .flat_map(|mesh| mesh.proxies.values())
                .flat_map(|proxy| &proxy.assignments);
            Arc::new(List::new(
                all.filter(|(of, _)| of == client)
                    .map(|(_, assignment)| assignment.clone())
                    .collect(),
            ))
        };
        self.lists
            .entry(client.to_owned())
            .or_insert_with(build)
            .clone()
    }

    /// A client that no MeshMetric names is the default client.
    fn known<'a>(&self, client: &'a str) -> &'a str {
        if self
            .meshes
            .values()
            .any(|mesh| mesh.clients.contains(client))
        {
            client
        } else {
            DEFAULT_CLIENT
        }
    }

    fn update(&mut self, world: &World) {
        let mut before = std::mem::take(&mut self.meshes);
        let mut has_changed = false;
        for mesh in world.list(Kind::Mesh) {
            let mut targets = before.remove(mesh.name()).unwrap_or_default();
            has_changed |= targets.update(world, mesh.name());
            self.meshes.insert(mesh.key.name.clone(), targets);
        }
        if has_changed || !before.is_empty() {
            self.lists.clear();
        }
        self.revision = Some(world.revision());
    }
}

impl MeshTargets {
    /// Returns whether a list may have changed. Worlds share the resources that they have in
    /// common, so this compares pointers.
    fn update(&mut self, world: &World, mesh: &str) -> bool {
        let inputs = scrape::inputs(world, mesh);
        let has_same_inputs = inputs
            .iter()
            .map(|input| Arc::as_ptr(*input))
            .eq(self.inputs.iter().map(Arc::as_ptr));
        let mut has_changed = false;
        if !has_same_inputs {
            self.inputs = inputs.into_iter().cloned().collect();
            let clients = scrape::named_clients(world, mesh);
            has_changed = clients != self.clients;
            self.clients = clients;
        }
        let mut finder = None;
        let mut count = 0;
        for dataplane in world.list_in(Kind::Dataplane, mesh) {
            count += 1;
            let known = self.proxies.get(dataplane.name());
            if has_same_inputs
                && known.is_some_and(|known| Arc::ptr_eq(&known.dataplane, dataplane))
            {
                continue;
            }
            let targets = finder
                .get_or_insert_with(|| Finder::new(world, mesh))
                .targets(dataplane);
            let assignments: Vec<_> = targets
                .into_iter()
                .map(|(client, target)| (client, Arc::new(Assignment::new(dataplane, &target))))
                .collect();
            has_changed |= known.map_or(!assignments.is_empty(), |known| {
                known.assignments != assignments
            });
            self.proxies.insert(
                dataplane.key.name.clone(),
                Proxy {
                    dataplane: dataplane.clone(),
                    assignments,
                },
            );
        }
        if self.proxies.len() > count {
            self.proxies.retain(|name, proxy| {
                let exists = world.find(Kind::Dataplane, mesh, name).is_some();
                has_changed |= !exists && !proxy.assignments.is_empty();
                exists
            });
        }
        has_changed
    }
}
