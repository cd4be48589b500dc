//! Caches the CAs that issue certificates, and the trust bundles of meshes.

use super::error::CaError;
use crate::secret_data;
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
use std::{collections::HashMap, sync::Arc};

/// A value with the versions of the resources that it is made from.
type Versioned<T> = (Vec<u64>, Arc<T>);

/// Caches a value for each resource, until the resource or one of its Secrets changes.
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
    fn get(&self, world: &World, key: Key, secrets: &[Key], make: impl FnOnce() -> Result<T, CaError>) -> Result<Arc<T>, CaError> {
        let versions: Vec<u64> = secrets.iter().chain([&key]).map(|k| world.get(k).map_or(0, |r| r.version)).collect();
        let mut locked = self.0.lock();
        let (cache, lookups) = &mut *locked;
        if let Some((_, made)) = cache.get(&key).filter(|(known, _)| *known == versions) {
            lookups.hits += 1;
            return Ok(made.clone());
        }
        let made = Arc::new(make().inspect_err(|_| lookups.errors += 1)?);
        lookups.misses += 1;
        // The private key of a deleted mesh must not stay in memory.
        cache.retain(|k, _| world.get(k).is_some());
        cache.insert(key, (versions, made.clone()));
        Ok(made)
    }
}

/// The parsed CAs of all meshes and MeshIdentities.
#[derive(Default)]
pub(super) struct CaCache {
    issuers: Cache<MeshCa>,
    bundles: Cache<TrustBundle>,
}

/// A CA, and its certificate in the form that proxies get.
pub(super) struct MeshCa {
    pub(super) ca: Ca,
    pub(super) cert_pem: String,
    /// Signs the xDS versions of its certificates. It is derived from the CA's private key.
    pub(super) version_key: MacKey,
}

/// The CAs that the proxies of a mesh trust. There are two during a rotation.
pub(super) struct TrustBundle {
    /// The certificates of the CAs.
    pub(super) pem: String,
    /// The entries that a rotation adds to `supportedBackends` of a proxy that has this bundle.
    pub(super) rotation_entries: Vec<String>,
}

impl MeshCa {
    fn new(pair: PemPair) -> Result<Self, ikada_pki::Error> {
        let version_key = MacKey::derive(pair.key_pem.as_bytes(), "ikada: versions of identity certificates, 1");
        Ok(MeshCa { ca: Ca::from_pair(&pair)?, cert_pem: pair.cert_pem, version_key })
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
    /// The CA of the enabled backend of a mesh.
    pub(super) fn of_mesh(&self, world: &World, mesh: &str, backend: &CaBackend) -> Result<Arc<MeshCa>, CaError> {
        self.issuers.get(world, Key::new(Kind::Mesh, "", mesh), &secret_keys(mesh, backend), || {
            MeshCa::new(mesh_ca::load(world, mesh, backend).map_err(CaError::Source)?).map_err(|e| CaError::InvalidBackend(backend.name.clone(), e))
        })
    }
    /// The trust bundle of a mesh with this enabled backend.
    pub(super) fn trust_bundle(&self, world: &World, mesh: &str, backend: &CaBackend) -> Result<Arc<TrustBundle>, CaError> {
        let mut secrets = secret_keys(mesh, backend);
        secrets.push(Rotation::key(mesh));
        let rotation = Rotation::of(world, mesh, &backend.name);
        secrets.extend(rotation.iter().flat_map(|r| secret_keys(mesh, &r.idle(&backend.name).backend())));
        self.bundles.get(world, Key::new(Kind::Mesh, "", mesh), &secrets, || {
            let mut bundle = TrustBundle { pem: String::new(), rotation_entries: Vec::new() };
            if let Some(rotation) = &rotation {
                bundle.pem = rotation.old.pem() + &rotation.new.pem();
                bundle.rotation_entries = vec![rotation.idle(&backend.name).name.clone()];
                bundle.rotation_entries.extend(rotation.is_at_hand(world, mesh, backend).then(|| rotation.receipt(&backend.name)));
            }
            add_pem(&mut bundle.pem, &self.of_mesh(world, mesh, backend)?.cert_pem);
            Ok(bundle)
        })
    }
    /// The CA of a MeshIdentity.
    pub(super) fn of_identity(&self, world: &World, resource: &Resource, identity: &MeshIdentity, bundled: &Bundled) -> Result<Arc<MeshCa>, CaError> {
        let secrets = identity_ca::secrets(resource, identity);
        self.issuers.get(world, resource.key.clone(), &secrets, || {
            Ok(MeshCa::new(identity_ca::load(world, resource, identity, bundled).map_err(CaError::Source)?)?)
        })
    }
    /// The CA of admin listeners.
    pub(super) fn admin(&self, world: &World) -> Result<Arc<MeshCa>, CaError> {
        let key = Key::new(Kind::GlobalSecret, "", "envoy-admin-ca");
        let stored = world.get(&key);
        self.issuers.get(world, key, &[], || {
            let bundle = stored.and_then(|r| String::from_utf8(secret_data(r)?).ok()).ok_or(CaError::AdminMissing)?;
            Ok(MeshCa::new(PemPair::from_bundle(&bundle).map_err(CaError::AdminInvalid)?)?)
        })
    }
}
