//! Caches the CAs that issue certificates, and the trust bundles of meshes.

use super::error::CaError;
use crate::secret_data;
use ikada_ca::{external::External, identity_ca, mesh_ca, rotation::Rotation, version_key};
use ikada_issuers::NameConstraints;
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
    fn get(
        &self,
        world: &World,
        key: Key,
        secrets: &[Key],
        make: impl FnOnce() -> Result<T, CaError>,
    ) -> Result<Arc<T>, CaError> {
        let versions: Vec<u64> = secrets
            .iter()
            .chain([&key])
            .map(|k| world.get(k).map_or(0, |r| r.version))
            .collect();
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
    admin: Cache<(Ca, String)>,
    version_key: Cache<MacKey>,
}

/// A CA that issues the certificates of proxies.
pub(super) struct MeshCa {
    pub(super) signer: Signer,
    /// What proxies trust for it. Of an external CA that is the root.
    pub(super) cert_pem: String,
}

/// Who signs. `link` is the id of the link to an external CA.
pub(super) enum Signer {
    Own(Box<Ca>),
    /// The zone's intermediate and its end, once the zone has one.
    Intermediate {
        link: String,
        ca: Option<(Box<Ca>, SystemTime)>,
        constraints: NameConstraints,
    },
    Direct {
        link: String,
        fingerprint: [u8; 32],
    },
}

/// The CAs that the proxies of a mesh trust. There are two during a rotation.
#[derive(Default)]
pub(super) struct TrustBundle {
    /// The certificates of the CAs.
    pub(super) pem: String,
    /// The entries that a rotation and a new root add to `supportedBackends` of a proxy that has
    /// this bundle.
    pub(super) entries: Vec<String>,
    /// The entry for the last step of a rotation. The proxy also needs a certificate of the CA that
    /// issues.
    pub(super) receipt: Option<String>,
    /// The external CA that is about to issue. The receipt also says that this node can use it.
    pub(super) awaited: Option<External>,
}

impl MeshCa {
    fn new(pair: PemPair) -> Result<Self, ikada_pki::Error> {
        Ok(MeshCa {
            signer: Signer::Own(Box::new(Ca::from_pair(&pair)?)),
            cert_pem: pair.cert_pem,
        })
    }

    fn external(world: &World, external: &External) -> Result<Self, CaError> {
        let link = external.id();
        let mut cert_pem = external.usable_root(world).ok_or(CaError::NoRoot)?;
        let signer = if external.backend.intermediate().is_none() {
            Signer::Direct {
                link,
                fingerprint: external.fingerprint(world),
            }
        } else {
            // An intermediate under a former root goes on until the zone has another one.
            let is_trusted = |root: &String| {
                *root == cert_pem
                    || external
                        .roots(world)
                        .is_some_and(|roots| roots.former().any(|r| r == *root))
            };
            let stored = external
                .intermediate(world)
                .filter(|stored| is_trusted(&stored.root));
            let ca = stored
                .as_ref()
                .map(|i| {
                    Ca::from_pem(&i.chain, &i.key).map(|ca| (Box::new(ca), i.expires.system_time()))
                })
                .transpose()?;
            let constraints = stored
                .as_ref()
                .map(|i| NameConstraints::of(&i.chain))
                .unwrap_or_default();
            cert_pem = stored.map_or(cert_pem, |stored| stored.root);
            Signer::Intermediate {
                link,
                ca,
                constraints,
            }
        };
        Ok(MeshCa { signer, cert_pem })
    }
}

/// What a CA is loaded from, besides its Mesh or MeshIdentity.
fn secret_keys(mesh: &str, backend: &CaBackend) -> Vec<Key> {
    let secrets = backend
        .secrets(mesh)
        .into_iter()
        .map(|name| Key::new(Kind::Secret, mesh, &name));
    secrets
        .chain(
            External::of_mesh(mesh, backend)
                .iter()
                .flat_map(|external| [external.roots_key(), external.intermediate_key()]),
        )
        .collect()
}

impl CaCache {
    pub(super) fn lookups(&self) -> [(&'static str, usize); 3] {
        let Lookups {
            hits,
            misses,
            errors,
        } = self.issuers.0.lock().1;
        [("hit", hits), ("miss", misses), ("error", errors)]
    }
    /// The CA of the enabled backend of a mesh.
    pub(super) fn of_mesh(
        &self,
        world: &World,
        mesh: &str,
        backend: &CaBackend,
    ) -> Result<Arc<MeshCa>, CaError> {
        self.issuers.get(
            world,
            Key::new(Kind::Mesh, "", mesh),
            &secret_keys(mesh, backend),
            || {
                if let Some(external) = External::of_mesh(mesh, backend) {
                    return MeshCa::external(world, &external);
                }
                MeshCa::new(
                    mesh_ca::load(world, mesh, backend)
                        .map_err(|e| CaError::OfMesh(Box::new(e)))?,
                )
                .map_err(|e| CaError::InvalidBackend(backend.name.clone(), e))
            },
        )
    }
    /// The trust bundle of a mesh with this enabled backend.
    pub(super) fn trust_bundle(
        &self,
        world: &World,
        mesh: &str,
        backend: &CaBackend,
    ) -> Result<Arc<TrustBundle>, CaError> {
        let mut secrets = secret_keys(mesh, backend);
        secrets.push(Rotation::key(mesh));
        let rotation = Rotation::of(world, mesh, &backend.name);
        secrets.extend(
            rotation
                .iter()
                .flat_map(|r| secret_keys(mesh, &r.idle(&backend.name).backend())),
        );
        self.bundles
            .get(world, Key::new(Kind::Mesh, "", mesh), &secrets, || {
                let mut bundle = TrustBundle::default();
                let idle = rotation.as_ref().and_then(|rotation| {
                    External::of_mesh(mesh, &rotation.idle(&backend.name).backend())
                });
                if let Some(rotation) = &rotation {
                    bundle.pem = rotation.old.pem() + &rotation.new.pem();
                    bundle.entries = vec![rotation.idle(&backend.name).name.clone()];
                    bundle.receipt = rotation
                        .is_at_hand(world, mesh, backend)
                        .then(|| rotation.receipt(&backend.name));
                    bundle.awaited = idle
                        .clone()
                        .filter(|_| rotation.awaits_switch(&backend.name));
                }
                for roots in External::of_mesh(mesh, backend)
                    .iter()
                    .chain(&idle)
                    .filter_map(|external| external.roots(world))
                {
                    roots
                        .trusted()
                        .for_each(|root| add_pem(&mut bundle.pem, &root));
                    bundle.entries.extend(roots.receipt());
                }
                add_pem(
                    &mut bundle.pem,
                    &self.of_mesh(world, mesh, backend)?.cert_pem,
                );
                Ok(bundle)
            })
    }
    /// The CA of a MeshIdentity.
    pub(super) fn of_identity(
        &self,
        world: &World,
        resource: &Resource,
        identity: &MeshIdentity,
        bundled: &Bundled,
    ) -> Result<Arc<MeshCa>, CaError> {
        let secrets = identity_ca::secrets(resource, identity);
        self.issuers.get(world, resource.key.clone(), &secrets, || {
            Ok(MeshCa::new(
                identity_ca::load(world, resource, identity, bundled)
                    .map_err(CaError::OfIdentity)?,
            )?)
        })
    }
    /// The external CA of a MeshIdentity.
    pub(super) fn of_extension(
        &self,
        world: &World,
        external: &External,
    ) -> Result<Arc<MeshCa>, CaError> {
        let keys = [external.secret_keys(), vec![external.intermediate_key()]].concat();
        self.issuers.get(world, external.owner.clone(), &keys, || {
            MeshCa::external(world, external)
        })
    }
    /// The key for the xDS versions of certificates, once the zone has one.
    pub(super) fn version_key(&self, world: &World) -> Option<Arc<MacKey>> {
        self.version_key
            .get(world, version_key::key(), &[], || {
                version_key::load(world).ok_or(CaError::NoVersionKey)
            })
            .ok()
    }
    /// The CA of admin listeners, and its certificate.
    pub(super) fn admin(&self, world: &World) -> Result<Arc<(Ca, String)>, CaError> {
        let key = Key::new(Kind::GlobalSecret, "", "envoy-admin-ca");
        let stored = world.get(&key);
        self.admin.get(world, key, &[], || {
            let bundle = stored
                .and_then(|r| String::from_utf8(secret_data(r)?).ok())
                .ok_or(CaError::AdminMissing)?;
            let pair = PemPair::from_bundle(&bundle).map_err(CaError::AdminInvalid)?;
            Ok((Ca::from_pair(&pair)?, pair.cert_pem))
        })
    }
}
