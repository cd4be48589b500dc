//! Finds the parts of each mesh that must be planned again after a change.

use crate::{
    cross_mesh, derived, display_names, identities, kubernetes, mesh_services,
    proxy_facts::proxy_facts, workloads::workload_of,
};
use ikada_metrics::Metrics;
use ikada_model::{Dataplane, Key, Kind, Resource};
use ikada_policy::gateway::cross_mesh::is_offered;
use ikada_world::{Change, ChangeSet, World};
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What of a mesh has to be looked at for its MeshServices and legacy services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// These services.
    Services(BTreeSet<String>),
    /// Everything.
    Whole,
}

/// What of a mesh has to be looked at.
#[derive(Clone, Debug, Default)]
pub struct Work {
    pub services: Option<Touched>,
    pub derived: Option<derived::Touched>,
}

impl Work {
    pub const WHOLE: Work = Work {
        services: Some(Touched::Whole),
        derived: Some(derived::Touched::Whole),
    };
}

/// What has to be looked at, by mesh.
#[derive(Default)]
pub struct Dirty {
    pub meshes: BTreeMap<Arc<str>, Work>,
    /// Everything of all meshes.
    pub all: bool,
}

impl Dirty {
    pub fn is_empty(&self) -> bool {
        self.meshes.is_empty() && !self.all
    }

    pub fn fell_behind(&mut self, missed: u64, metrics: &Metrics) {
        metrics.components.missed(missed);
        self.all = true;
    }

    pub fn whole(&mut self, mesh: Arc<str>) {
        self.meshes.insert(mesh, Work::WHOLE);
    }

    fn all_services(&mut self, mesh: &Arc<str>) {
        self.meshes.entry(mesh.clone()).or_default().services = Some(Touched::Whole);
    }

    fn services(&mut self, mesh: &Arc<str>, of: impl IntoIterator<Item = String>) {
        let work = self.meshes.entry(mesh.clone()).or_default();
        if let Touched::Services(services) = work
            .services
            .get_or_insert(Touched::Services(BTreeSet::new()))
        {
            services.extend(of);
        }
    }

    fn resource(&mut self, key: Key) {
        let work = self.meshes.entry(key.mesh.clone()).or_default();
        if let derived::Touched::Resources(resources) = work.derived.get_or_insert_default() {
            resources.insert(key);
        }
    }

    /// Adds what these changes affect. `world` has them, and may have later ones.
    pub fn touched(&mut self, changes: &ChangeSet, world: &World) {
        let insights = changes
            .status
            .iter()
            .filter(|c| c.key().is_some_and(|k| k.kind == Kind::DataplaneInsight));
        changes
            .policy
            .iter()
            .chain(insights)
            .filter_map(derived::concerned)
            .for_each(|key| self.resource(key));

        let has_cross_mesh = LazyCell::new(|| cross_mesh::exists(world));
        for change in changes.policy.iter().chain(&changes.status) {
            let Some(key) = change.key() else { continue };
            // An import brings virtual IPs that the allocators do not know.
            self.all |= key.kind == Kind::Config && &*key.name == ikada_admission::import::MARKER;
            if change
                .after
                .as_ref()
                .is_some_and(|stored| display_names::is_missing(world, &stored.key))
            {
                self.all_services(&key.mesh);
            }
            // The service may take a name back from a gateway of another mesh.
            if key.kind.descriptor().is_destination() && *has_cross_mesh && renames(change) {
                self.all_services(&key.mesh);
            }

            if key.kind == Kind::MeshService {
                self.add_mesh_service(key, change, changes.author.is_some(), world);
            } else {
                self.add_other_kind(key, change, world);
            }
        }
    }

    fn add_mesh_service(&mut self, key: &Key, change: &Change, has_author: bool, world: &World) {
        let affects_only_itself = match (&change.before, &change.after) {
            // Counts that the controller itself wrote.
            (_, Some(after))
                if after.spec.is_empty()
                    && world.get(key).is_none_or(|stored| !stored.spec.is_empty()) =>
            {
                return;
            }
            (Some(before), Some(after)) => {
                mesh_services::scope::keeps_host_names(world, &before.labels, &after.labels)
            }
            // The plan that has created it has given out all host names. Identities publish their
            // names only in a plan of the whole mesh.
            (None, Some(after)) => {
                let mut identities = world.list_in(Kind::MeshIdentity, &key.mesh);
                !has_author
                    && mesh_services::is_generated_here(after)
                    && identities.next().is_none()
            }
            (_, None) => false,
        };

        if affects_only_itself {
            self.services(&key.mesh, [key.name.to_string()]);
        } else {
            // Others may get or lose a host name by it.
            self.all_services(&key.mesh);
        }
    }

    fn add_other_kind(&mut self, key: &Key, change: &Change, world: &World) {
        let versions = || change.before.iter().chain(&change.after);

        match key.kind {
            Kind::ZoneIngress | Kind::ExternalService => {
                for (mesh, service) in ikada_envoy::changed_offers(change) {
                    self.services(&mesh.into(), [service.to_owned()]);
                }
            }
            Kind::MeshGateway if versions().any(|gateway| is_offered(gateway)) => {
                for mesh in world.list(Kind::Mesh) {
                    self.all_services(&mesh.key.name);
                }
            }
            // The record of an external CA's root belongs to its identity.
            Kind::Config => {
                if let Some(record) = &change.after
                    && let Some(owner) = &record.owner
                    && owner.kind == Kind::MeshIdentity
                {
                    self.whole(owner.mesh.clone());
                }
            }
            Kind::VirtualOutbound => self.all_services(&key.mesh),
            Kind::Mesh if change.before.is_some() && change.after.is_some() => {
                self.all_services(&key.name)
            }
            Kind::Mesh => self.whole(key.name.clone()),
            Kind::HostnameGenerator => self.all = true,
            Kind::MeshIdentity | Kind::MeshTrust => self.whole(key.mesh.clone()),
            Kind::Secret if identities::has_ca(world, key) => self.whole(key.mesh.clone()),
            Kind::Dataplane => {
                self.services(&key.mesh, versions().flat_map(|it| services_of(world, it)));
            }
            Kind::DataplaneInsight if changes_facts(change) => {
                // An insight without a Dataplane affects no service. The Dataplane's arrival is a
                // change itself.
                let dataplane = world.find(Kind::Dataplane, &key.mesh, &key.name);
                let services = dataplane.into_iter().flat_map(|it| services_of(world, it));
                self.services(&key.mesh, services);
            }
            _ => {}
        }
    }
}

/// The names of the services of which a Dataplane may be an instance.
fn services_of(world: &World, dataplane: &Resource) -> impl Iterator<Item = String> + use<> {
    let mut all = dataplane
        .view()
        .map(Dataplane::services)
        .unwrap_or_default();
    all.extend(kubernetes::selecting(world, dataplane));
    if world.is_v3(dataplane.mesh()) {
        all.extend(workload_of(dataplane).map(str::to_owned));
    }
    all.into_iter()
}

/// Whether an insight has changed in more than its counters.
fn changes_facts(change: &Change) -> bool {
    change.before.as_deref().map(proxy_facts) != change.after.as_deref().map(proxy_facts)
}

/// Whether a change gives a service other generated host names.
fn renames(change: &Change) -> bool {
    let [before, after] = [&change.before, &change.after]
        .map(|side| side.as_ref().map(|r| r.status.parsed()).unwrap_or_default());
    cross_mesh::generated_hosts(&before).ne(cross_mesh::generated_hosts(&after))
}
