//! The CAs that issue to proxies and that proxies accept, read once for all of them.

use crate::connect::auth::secret_data;
use ikada_ca::{identity_ca, mesh_ca, rotation::Rotation};
use ikada_model::{
    Key, Kind, Resource,
    kinds::mesh_identity::{Bundled, MeshIdentity},
    mesh::CaBackend,
};
use ikada_pki::{Ca, MacKey, PemPair};
use ikada_policy::identity::add_pem;
use ikada_world::World;
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc, time::SystemTime};

/// Something with the versions of the resources that it is made of.
type Versioned<T> = (Vec<u64>, Arc<T>);

/// What is made of a resource and its Secrets, kept while those stay the same.
struct Cache<T>(Mutex<(HashMap<Key, Versioned<T>>, Lookups)>);

#[derive(Clone, Copy, Default)]
struct Lookups {
    hits: usize,
    misses: usize,
    errors: usize,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Cache(Mutex::default())
    }
}

impl<T> Cache<T> {
    fn get(&self, world: &World, key: Key, secrets: &[Key], make: impl FnOnce() -> Result<T, String>) -> Result<Arc<T>, String> {
        let versions: Vec<u64> = secrets.iter().chain([&key]).map(|k| world.get(k).map_or(0, |r| r.version)).collect();
        let mut locked = self.0.lock();
        let (cache, lookups) = &mut *locked;
        if let Some((_, made)) = cache.get(&key).filter(|(known, _)| *known == versions) {
            lookups.hits += 1;
            return Ok(made.clone());
        }
        let made = Arc::new(make().inspect_err(|_| lookups.errors += 1)?);
        lookups.misses += 1;
        // The private key of a deleted mesh does not stay here.
        cache.retain(|k, _| world.get(k).is_some());
        cache.insert(key, (versions, made.clone()));
        Ok(made)
    }
}

/// Parsed CAs.
#[derive(Default)]
pub struct CaCache {
    issuers: Cache<MeshCa>,
    accepted: Cache<Accepted>,
}

/// A CA and its certificate as proxies get it.
pub struct MeshCa {
    pub(super) ca: Ca,
    pub(super) cert_pem: String,
    /// For the versions of certificates that it issued. All who have its key can derive it, and nobody else.
    pub(super) marks: MacKey,
}

/// The CAs of a mesh that its proxies accept: two during a rotation.
pub(crate) struct Accepted {
    /// Their certificates.
    pub(crate) pem: String,
    /// What a rotation adds to `supportedBackends` of a proxy that has them.
    pub(crate) of_rotation: Vec<String>,
}

impl MeshCa {
    /// A certificate for an admin listener at these addresses.
    pub(crate) fn admin_server_certificate(&self, addresses: &[String], now: SystemTime) -> Result<PemPair, ikada_pki::Error> {
        self.ca.admin_server_certificate(addresses, now)
    }
    fn new(pair: PemPair) -> Result<Self, String> {
        let marks = MacKey::derive(pair.key_pem.as_bytes(), "ikada: versions of identity certificates, 1");
        Ok(MeshCa { ca: Ca::from_pair(&pair).map_err(|e| e.to_string())?, cert_pem: pair.cert_pem, marks })
    }
}

fn secret_keys(mesh: &str, backend: &CaBackend) -> Vec<Key> {
    backend.secrets(mesh).iter().map(|name| Key::new(Kind::Secret, mesh, name)).collect()
}

impl CaCache {
    pub(super) fn lookups(&self) -> [(&'static str, usize); 3] {
        let Lookups { hits, misses, errors } = self.issuers.0.lock().1;
        [("hit", hits), ("miss", misses), ("error", errors)]
    }
    /// CA of the enabled backend of a mesh.
    pub(crate) fn of_mesh(&self, world: &World, mesh: &str, backend: &CaBackend) -> Result<Arc<MeshCa>, String> {
        self.issuers.get(world, Key::new(Kind::Mesh, "", mesh), &secret_keys(mesh, backend), || {
            MeshCa::new(mesh_ca::load(world, mesh, backend)?).map_err(|e| format!("CA of backend {:?}: {e}", backend.name))
        })
    }
    /// What is accepted in a mesh with this enabled backend.
    pub(crate) fn accepted(&self, world: &World, mesh: &str, backend: &CaBackend) -> Result<Arc<Accepted>, String> {
        let mut secrets = secret_keys(mesh, backend);
        secrets.push(Rotation::key(mesh));
        let rotation = Rotation::of(world, mesh, &backend.name);
        secrets.extend(rotation.iter().flat_map(|r| secret_keys(mesh, &r.idle(&backend.name).backend())));
        self.accepted.get(world, Key::new(Kind::Mesh, "", mesh), &secrets, || {
            let mut accepted = Accepted { pem: String::new(), of_rotation: Vec::new() };
            if let Some(rotation) = &rotation {
                accepted.pem = rotation.old.pem() + &rotation.new.pem();
                accepted.of_rotation = vec![rotation.idle(&backend.name).name.clone()];
                accepted.of_rotation.extend(rotation.is_at_hand(world, mesh, backend).then(|| rotation.receipt(&backend.name)));
            }
            add_pem(&mut accepted.pem, &self.of_mesh(world, mesh, backend)?.cert_pem);
            Ok(accepted)
        })
    }
    /// CA of a MeshIdentity.
    pub(super) fn of_identity(&self, world: &World, resource: &Resource, identity: &MeshIdentity, bundled: &Bundled) -> Result<Arc<MeshCa>, String> {
        let secrets = identity_ca::secrets(resource, identity);
        self.issuers.get(world, resource.key.clone(), &secrets, || MeshCa::new(identity_ca::load(world, resource, identity, bundled)?))
    }
    /// CA of admin listeners.
    pub(crate) fn admin(&self, world: &World) -> Result<Arc<MeshCa>, String> {
        let key = Key::new(Kind::GlobalSecret, "", "envoy-admin-ca");
        let stored = world.get(&key);
        self.issuers.get(world, key, &[], || {
            let bundle =
                stored.and_then(|r| String::from_utf8(secret_data(r)?).ok()).ok_or("GlobalSecret \"envoy-admin-ca\" is missing or not PEM")?;
            MeshCa::new(PemPair::from_bundle(&bundle).map_err(|e| format!("GlobalSecret \"envoy-admin-ca\": {e}"))?)
        })
    }
}
