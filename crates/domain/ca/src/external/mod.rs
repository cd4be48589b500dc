//! The external CAs that meshes and MeshIdentities use, and what is stored about them.
//! `ikada-issuers` makes the calls.

mod intermediate;
mod roots;
mod signer;

pub use intermediate::Intermediate;
pub use roots::Roots;
pub use signer::signer_of_identity;

use crate::{mesh_ca, rotation::Rotation};
use ikada_model::{
    Json, Key, Kind, Mode, Resource,
    kinds::mesh_identity::{MeshIdentity, in_use},
    labels,
    mesh::CaBackend,
};
use ikada_world::{Expect, Op, World, secrets};
use std::collections::{BTreeMap, BTreeSet};

/// The service or workload in a trial certificate.
const TRIAL: &str = "ikada-trial";
/// How the names of the Configs about external CAs begin.
const CONFIG_PREFIX: &str = "ikada-external-ca-";

/// An external CA, as one Mesh or MeshIdentity uses it.
#[derive(Clone)]
pub struct External {
    /// The Mesh or the MeshIdentity.
    pub owner: Key,
    /// Its type and configuration.
    pub backend: CaBackend,
    /// The trust domain of its certificates.
    pub domain: String,
    /// The SPIFFE ID of a trial certificate.
    trial_id: String,
}

impl External {
    /// The CA of a backend, if that is external.
    pub fn of_mesh(mesh: &str, backend: &CaBackend) -> Option<External> {
        backend.is_external().then(|| External {
            owner: Key::new(Kind::Mesh, "", mesh),
            backend: backend.clone(),
            domain: mesh.to_owned(),
            trial_id: format!("spiffe://{mesh}/{TRIAL}"),
        })
    }

    /// The CA of a MeshIdentity in a zone, if it is external and the identity has a trust domain.
    pub fn of_identity(identity: &Resource, zone: &str) -> Option<External> {
        let spec = identity.view::<MeshIdentity>()?;
        let backend = spec.external()?;
        let domain = spec.trust_domain(identity, zone).ok()?;
        let labels = [labels::WORKLOAD, labels::TAG_SERVICE]
            .map(|label| (label.to_owned(), TRIAL.to_owned()));
        let dataplane = Resource::new(
            Key::new(Kind::Dataplane, identity.mesh(), TRIAL),
            Json::default(),
        )
        .with_labels(labels.into());
        let trial_id = spec
            .spiffe_id(identity, &dataplane, zone)
            .unwrap_or_else(|_| format!("spiffe://{domain}/{TRIAL}"));
        Some(External {
            owner: identity.key.clone(),
            backend,
            domain,
            trial_id,
        })
    }

    /// All that a control plane uses: those that issue, and those of rotations. A global has no use
    /// for those of MeshIdentities.
    pub fn all(world: &World, mode: Mode, zone: &str) -> Vec<External> {
        let mut all = Vec::new();
        for mesh in world.list(Kind::Mesh).map(|mesh| mesh.name()) {
            let Some(issuer) = mesh_ca::enabled_backend(world, mesh) else {
                continue;
            };
            // The other CA of a rotation gets the settings that it will issue with.
            let idle = Rotation::of(world, mesh, &issuer.name).map(|rotation| CaBackend {
                dp_cert: issuer.dp_cert.clone(),
                ..rotation.idle(&issuer.name).backend()
            });
            all.extend(
                idle.iter()
                    .chain([issuer])
                    .filter_map(|backend| External::of_mesh(mesh, backend)),
            );
        }
        all.extend(
            world
                .list(Kind::MeshIdentity)
                .filter(|_| mode != Mode::Global)
                .filter_map(|identity| External::of_identity(identity, zone)),
        );
        all
    }

    /// Whether a change of this resource can concern an external CA.
    pub fn depends_on(key: &Key) -> bool {
        matches!(key.kind, Kind::Mesh | Kind::MeshIdentity | Kind::Secret) || is_config(key)
    }

    /// Deletes what is stored about other CAs than these, which are [`External::all`] of this
    /// world. A zone leaves the global's records alone.
    pub fn leftovers(world: &World, mode: Mode, all: &[External]) -> Vec<Op> {
        let used: BTreeSet<Key> = all
            .iter()
            .flat_map(|external| {
                [
                    external.roots_key(),
                    external.intermediate_key(),
                    external.signer_key(),
                ]
            })
            .collect();
        let of_roots =
            |r: &Resource| roots::is_of_a_mesh(&r.key) && !(mode.is_federated() && is_of_global(r));
        let stored = world
            .list(Kind::Config)
            .filter(|r| is_config(&r.key))
            .chain(world.list(Kind::Secret).filter(|r| of_roots(r)));
        stored
            .filter(|r| !used.contains(&r.key))
            .map(|r| Op::Delete {
                key: r.key.clone(),
                expect: Expect::Version(r.version),
            })
            .collect()
    }

    /// Its name among all external CAs of a control plane.
    pub fn id(&self) -> String {
        id(self.owner.kind, self.mesh(), self.name())
    }

    /// The mesh in which it issues.
    pub fn mesh(&self) -> &str {
        if self.owner.kind == Kind::Mesh {
            &self.owner.name
        } else {
            &self.owner.mesh
        }
    }

    /// The name of the backend, or of the MeshIdentity.
    pub fn name(&self) -> &str {
        if self.owner.kind == Kind::Mesh {
            &self.backend.name
        } else {
            &self.owner.name
        }
    }

    /// Whether it is the CA of a rotation that does not issue.
    pub fn is_idle(&self, world: &World) -> bool {
        self.owner.kind == Kind::Mesh
            && mesh_ca::enabled_backend(world, self.mesh())
                .is_none_or(|issuer| issuer.name != self.backend.name)
    }

    /// The Secrets that its configuration names.
    pub fn secret_keys(&self) -> Vec<Key> {
        self.backend
            .secrets(self.mesh())
            .iter()
            .map(|name| Key::new(Kind::Secret, self.mesh(), name))
            .collect()
    }

    /// A hash of its configuration, without the data of Secrets.
    pub fn configuration(&self) -> String {
        digest(
            &serde_json::json!([self.domain, self.backend.kind, self.backend.conf]).to_string(),
            32,
        )
    }

    /// A hash of all that a client of it is made from.
    pub fn fingerprint(&self, world: &World) -> [u8; 32] {
        let data: Vec<_> = self
            .secret_keys()
            .iter()
            .map(|key| world.get(key).and_then(|secret| secrets::data(secret)))
            .collect();
        let times = (
            self.backend.request_timeout(),
            mesh_ca::lifetime(&self.backend),
        );
        ikada_pki::sha256(format!("{} {times:?} {data:?}", self.configuration()).as_bytes())
    }

    /// The URIs and the tags of a certificate that nobody gets.
    pub fn trial_names(&self) -> (Vec<String>, BTreeMap<String, BTreeSet<String>>) {
        let of_tag = (self.owner.kind == Kind::Mesh)
            .then(|| format!("kuma://{}/{TRIAL}", labels::TAG_SERVICE));
        let tags = BTreeMap::from([(
            labels::TAG_SERVICE.to_owned(),
            BTreeSet::from([TRIAL.to_owned()]),
        )]);
        (
            std::iter::once(self.trial_id.clone())
                .chain(of_tag)
                .collect(),
            tags,
        )
    }

    /// The root that all proxies trust, under which certificates may be issued now.
    pub fn usable_root(&self, world: &World) -> Option<String> {
        match self.owner.kind {
            Kind::Mesh => self.roots(world).map(|roots| roots.current()),
            _ => in_use(world.get(&self.owner)?).map(|terms| terms.ca),
        }
        .filter(|root| !root.is_empty())
    }

    fn config_key(&self, part: &str) -> Key {
        config_key(part, &self.id())
    }
}

fn id(owner: Kind, mesh: &str, name: &str) -> String {
    let all = serde_json::json!([owner.name(), mesh, name]);
    format!("{mesh}-{}", digest(&all.to_string(), 16))
}

fn config_key(part: &str, id: &str) -> Key {
    Key::new(Kind::Config, "", &format!("{CONFIG_PREFIX}{part}-{id}"))
}

/// So many bytes of the hash of a text, in hexadecimal.
fn digest(text: &str, bytes: usize) -> String {
    hex::encode(&ikada_pki::sha256(text.as_bytes())[..bytes])
}

fn is_config(key: &Key) -> bool {
    key.kind == Kind::Config && key.name.starts_with(CONFIG_PREFIX)
}

fn is_of_global(resource: &Resource) -> bool {
    resource.label(labels::ORIGIN) == Some("global")
}

fn as_stored(world: &World, key: &Key) -> Expect {
    world
        .get(key)
        .map_or(Expect::Absent, |r| Expect::Version(r.version))
}
