//! The roots of an external CA. They are stored, so that all nodes and zones trust the same ones,
//! also while the CA is out of reach.
//!
//! Those of a mesh are a Secret, which reaches the zones. A new root is `next` until the proxies
//! have acknowledged it, and a former one stays until its last certificate has expired. A
//! MeshIdentity has such steps of its own, so a Config of its zone has only the root that was seen
//! last.

use super::{External, as_stored, digest, is_of_global};
use crate::{mesh_ca, rotation::progress};
use ikada_api_types::ca::Awaited;
use ikada_model::{Json, Key, Kind, Mode, Timestamp, pem::certificates};
use ikada_world::{Op, Put, World, secrets};
use ikada_zone_state::zones::Peer;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::Duration;

/// The bounds of the wait for proxies that do not acknowledge a new root, in the direct mode. No
/// certificate is issued meanwhile.
const SHORTEST_WAIT: Duration = Duration::from_secs(60);
const LONGEST_DIRECT_WAIT: Duration = Duration::from_secs(300);
/// The most former roots that stay trusted.
const MOST_FORMER: usize = 8;
/// How much of the digest of a backend's name is in the name of its Secret.
const DIGEST_BYTES: usize = 8;

/// The roots of one external CA, in PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roots {
    current: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
    /// Each with the time at which it is dropped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    former: Vec<(String, Timestamp)>,
}

/// Whether the control plane has named this Secret. A user's, such as one with the credentials for
/// the CA, may have the same prefix.
pub(super) fn is_of_a_mesh(key: &Key) -> bool {
    let rest = key.name.strip_prefix(&*key.mesh);
    let hash = rest.and_then(|rest| rest.strip_prefix(".ca-external-"));
    key.kind == Kind::Secret
        && hash.is_some_and(|hash| {
            hash.len() == 2 * DIGEST_BYTES && hash.bytes().all(|it| it.is_ascii_hexdigit())
        })
}

impl Roots {
    /// The roots of a CA that has had no other.
    pub fn new(current: String) -> Roots {
        Roots {
            current,
            ..Roots::default()
        }
    }

    /// The root under which certificates are issued.
    pub fn current(&self) -> String {
        certificates(&self.current)
    }

    /// All roots that proxies trust.
    pub fn trusted(&self) -> impl Iterator<Item = String> {
        std::iter::once(&self.current)
            .chain(&self.next)
            .map(|root| certificates(root))
            .chain(self.former())
    }

    /// The roots that are trusted until their last certificates have expired.
    pub fn former(&self) -> impl Iterator<Item = String> {
        self.former.iter().map(|(root, _)| certificates(root))
    }

    /// What `supportedBackends` has of a proxy that has acknowledged the next root, if there is
    /// one.
    pub fn receipt(&self) -> Option<String> {
        Some(format!("root-{}", digest(self.next.as_ref()?, 8)))
    }
}

impl External {
    /// Where its roots are stored.
    pub fn roots_key(&self) -> Key {
        if self.owner.kind != Kind::Mesh {
            return self.config_key("roots");
        }
        // The name of a backend may be any text.
        Key::new(
            Kind::Secret,
            self.mesh(),
            &format!(
                "{}.ca-external-{}",
                self.mesh(),
                digest(&self.backend.name, DIGEST_BYTES)
            ),
        )
    }

    /// Its roots, once it has answered.
    pub fn roots(&self, world: &World) -> Option<Roots> {
        let stored = world.get(&self.roots_key())?;
        match stored.kind() {
            Kind::Secret => serde_json::from_slice(&secrets::data(stored)?).ok(),
            _ => serde_json::from_str(stored.spec.text()).ok(),
        }
    }

    /// Whether this control plane writes the roots. A zone gets those of a mesh from the global,
    /// unless that is no Ikada.
    pub fn keeps_roots(&self, world: &World, mode: Mode) -> bool {
        let has_other_global =
            || Peer::read(world, None).is_some_and(|global| global.cluster.is_empty());
        self.owner.kind != Kind::Mesh
            || !mode.is_federated()
            || world
                .get(&self.roots_key())
                .map_or_else(has_other_global, |r| !is_of_global(r))
    }

    /// Replaces the roots of this very world.
    pub fn store_roots(&self, world: &World, roots: &Roots) -> Op {
        let key = self.roots_key();
        let record = json!(roots);
        let spec = if key.kind == Kind::Secret {
            secrets::spec(record.to_string().as_bytes())
        } else {
            Json::from_value(&record)
        };
        let labels = world
            .get(&key)
            .map(|r| r.labels.clone())
            .unwrap_or_default();
        let expect = as_stored(world, &key);
        Op::Put(Put {
            owner: Some(self.owner.clone()),
            expect,
            ..Put::new(key, labels, spec)
        })
    }

    /// The roots after one more step towards `seen`, the root that the CA has now. Proxies were
    /// told of the next root `waited` ago.
    pub fn follow(
        &self,
        world: &World,
        mode: Mode,
        seen: &str,
        waited: Duration,
        now: Timestamp,
    ) -> Roots {
        let Some(mut roots) = self
            .roots(world)
            .filter(|roots| self.owner.kind == Kind::Mesh && !roots.current().is_empty())
        else {
            return Roots::new(seen.to_owned());
        };
        roots.former.retain(|(_, until)| *until > now);
        if roots.current == seen {
            roots.next = None;
        } else if roots.next.as_deref() != Some(seen) {
            roots.next = Some(seen.to_owned());
        } else if waited >= self.max_wait(world) || self.unaware(world, mode, &roots).count == 0 {
            // No certificate outlives the intermediate that signed it.
            let life = self
                .backend
                .intermediate()
                .unwrap_or_default()
                .max(self.lifetime(world))
                + SHORTEST_WAIT;
            let until = Timestamp(
                now.0
                    .saturating_add(i64::try_from(life.as_nanos()).unwrap_or(i64::MAX)),
            );
            roots.former.insert(
                0,
                (
                    std::mem::replace(&mut roots.current, seen.to_owned()),
                    until,
                ),
            );
            roots.former.truncate(MOST_FORMER);
            roots.next = None;
        }
        roots
    }

    /// The lifetime of its certificates. The CA of a rotation gets that of the one that issues.
    pub fn lifetime(&self, world: &World) -> Duration {
        let issuer =
            mesh_ca::enabled_backend(world, self.mesh()).filter(|_| self.owner.kind == Kind::Mesh);
        mesh_ca::lifetime(issuer.unwrap_or(&self.backend))
    }

    /// The proxies and the absent zones that are not known to trust the next root.
    pub fn unaware(&self, world: &World, mode: Mode, roots: &Roots) -> Awaited {
        roots
            .receipt()
            .map(|receipt| progress::unaware(world, mode, self.mesh(), &receipt))
            .unwrap_or_default()
    }

    /// How long a new root waits for those. An intermediate goes on issuing, and has at least half
    /// of its life left.
    fn max_wait(&self, world: &World) -> Duration {
        self.backend.intermediate().map_or_else(
            || (self.lifetime(world) / 10).clamp(SHORTEST_WAIT, LONGEST_DIRECT_WAIT),
            |life| life / 4,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Resource;

    #[test]
    fn a_users_secret_with_the_prefix_of_the_roots_is_no_leftover() {
        let own = format!("m.ca-external-{}", digest("gone", DIGEST_BYTES));
        let world = [own.as_str(), "m.ca-external-token"]
            .map(|name| Resource::new(Key::new(Kind::Secret, "m", name), Json::default()))
            .into_iter()
            .fold(World::empty(), World::with_resource);

        let deletions = External::leftovers(&world, Mode::Global, &[]);

        let names = Vec::from_iter(deletions.iter().map(|op| &*op.key().name));
        assert_eq!(names, [own.as_str()]);
    }
}
