//! The operations on the store, and what it holds.

use super::{
    MOST_LABELS, MeshLabel, ResourceType, Timed, http::seconds_histogram, number, plain::Plain,
};
use ikada_ca::mesh_ca;
use ikada_model::{Kind, Mesh};
use ikada_world::{Replicator, World};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use std::time::{Duration, SystemTime};

type TwoLabels = [(&'static str, &'static str); 2];

/// The metrics of the store.
pub struct StoreMetrics {
    operations: Timed<TwoLabels>,
    conflicts: Family<ResourceType, Plain>,
    resources: Family<TwoLabels, Gauge>,
    ca_expirations: Family<MeshLabel, Gauge>,
    /// The revision from which the CAs were read.
    ca_revision: Mutex<Option<u64>>,
    free_bytes: Gauge,
    size_bytes: Gauge,
    store_bytes: Gauge,
    quota_bytes: Gauge,
}

/// When the first certificate of the mesh's CA chain expires, in seconds since 1970.
fn ca_expiration(world: &World, mesh: &ikada_model::Resource) -> Option<i64> {
    let ca = mesh_ca::public(world, mesh.name(), mesh.view::<Mesh>()?.enabled_backend()?).ok()?;
    let first = ikada_pki::parse_chain(&ca)
        .ok()?
        .iter()
        .map(|certificate| certificate.not_after)
        .min()?;
    first
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok()?
        .as_secs()
        .try_into()
        .ok()
}

impl StoreMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = StoreMetrics {
            operations: Family::new_with_constructor(seconds_histogram),
            conflicts: Family::default(),
            resources: Family::default(),
            ca_expirations: Family::default(),
            ca_revision: Mutex::default(),
            free_bytes: Gauge::default(),
            size_bytes: Gauge::default(),
            store_bytes: Gauge::default(),
            quota_bytes: Gauge::default(),
        };
        registry.register(
            "store",
            "Seconds to commit a write of this node, or to read resources for the REST API",
            m.operations.clone(),
        );
        registry.register(
            "store_conflicts",
            "Writes that were rejected because another write came first",
            m.conflicts.clone(),
        );
        registry.register("resources_count", "Stored resources", m.resources.clone());
        registry.register(
            "ikada_mesh_ca_expiration_timestamp_seconds",
            "When the CA of a mesh's mTLS backend expires",
            m.ca_expirations.clone(),
        );
        registry.register(
            "ikada_data_dir_free_bytes",
            "Space that is left for the data directory",
            m.free_bytes.clone(),
        );
        registry.register(
            "ikada_data_dir_size_bytes",
            "Size of the file system that has the data directory",
            m.size_bytes.clone(),
        );
        registry.register(
            "ikada_store_size_bytes",
            "Estimated memory of all stored resources",
            m.store_bytes.clone(),
        );
        registry.register(
            "ikada_store_quota_bytes",
            "Size of the store beyond which writes that add data are rejected; 0 = none",
            m.quota_bytes.clone(),
        );
        m
    }

    /// Records one `create`, `update`, `delete`, `get` or `list`.
    pub fn operation(&self, operation: &'static str, kind: Kind, took: Duration) {
        self.operations
            .get_or_create(&[("operation", operation), ("resource_type", kind.name())])
            .observe(took.as_secs_f64());
    }

    /// Records a write that lost against another one.
    pub fn conflict(&self, kind: Kind) {
        self.conflicts
            .get_or_create(&ResourceType {
                resource_type: kind.name(),
            })
            .inc();
    }

    /// Sets `resources_count`. The world keeps the counts, so no resource is visited. `tenant` is
    /// always empty, as in Kuma.
    pub fn count_resources(&self, world: &World) {
        for kind in Kind::all() {
            let (count, _) = world.page(kind, None, 0, 0);
            self.resources
                .get_or_create(&[("resource_type", kind.name()), ("tenant", "")])
                .set(number(count));
        }
    }

    /// Reads the CAs of the meshes if a resource has changed since the last call.
    pub fn observe(&self, world: &World) {
        let mut read_at = self.ca_revision.lock();
        if read_at.replace(world.revision()) != Some(world.revision()) {
            self.ca_expirations.clear();
            for (mesh, at) in world
                .list(Kind::Mesh)
                .filter_map(|mesh| Some((mesh, ca_expiration(world, mesh)?)))
                .take(MOST_LABELS)
            {
                self.ca_expirations
                    .get_or_create(&MeshLabel {
                        mesh: mesh.name().to_owned(),
                    })
                    .set(at);
            }
        }
    }

    /// Sets the size of the store and its quota.
    pub fn observe_quota(&self, store: &dyn Replicator) {
        let size = store.world().size();
        let quota = store.quota().limit().unwrap_or(0);
        self.store_bytes.set(size.try_into().unwrap_or(i64::MAX));
        self.quota_bytes.set(quota.try_into().unwrap_or(i64::MAX));
    }

    /// Sets the free and the total bytes of the data directory's disk.
    pub fn observe_disk(&self, (free, size): (u64, u64)) {
        self.free_bytes.set(free.try_into().unwrap_or(i64::MAX));
        self.size_bytes.set(size.try_into().unwrap_or(i64::MAX));
    }
}
