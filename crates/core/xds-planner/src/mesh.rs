//! What concerns whole meshes, or parts of them by other means: meshes, CAs, legacy virtual
//! addresses, gateways and identities.

use crate::{Planner, Wake, index::Fact};
use ikada_envoy::Read;
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Mesh, Resource,
    kinds::mesh_identity::{MeshIdentity, Terms, in_use},
    mesh::{CaBackend, MeshServicesMode, TlsMode, ca_rotation_secret},
};
use ikada_policy::{identity, legacy::addresses, select::selected_gateway};
use ikada_world::{Change, World};
use serde_json::{Map, Value};
use std::{collections::BTreeSet, sync::Arc};

/// GlobalSecret with the CA of admin listeners.
const ADMIN_CA: &str = "envoy-admin-ca";

/// A mesh has a CA in use.
pub(crate) fn has_ca(world: &World, mesh: &str) -> bool {
    world
        .mesh(mesh)
        .and_then(|m| m.view::<Mesh>())
        .is_some_and(Mesh::mtls_enabled)
}

/// Proxies of a mesh may have certificates: it has a CA in use, or identities, or nobody knows.
pub(crate) fn has_certificates(world: &World, mesh: &str) -> bool {
    let of_mesh = world.mesh(mesh).and_then(|m| m.view::<Mesh>());
    of_mesh.is_none_or(|m| m.mtls_enabled()) || has_identities(world, mesh)
}

/// A mesh has identities, and they count there.
fn has_identities(world: &World, mesh: &str) -> bool {
    let of_mesh = world.mesh(mesh).and_then(|m| m.view::<Mesh>());
    of_mesh.is_some_and(identity::has_identities)
        && world.list_in(Kind::MeshIdentity, mesh).next().is_some()
}

/// Clients speak TLS only to those of whom it is known that all their instances can.
pub(crate) fn tls_is_optional(world: &World, mesh: &str) -> bool {
    match world
        .mesh(mesh)
        .and_then(|m| m.view::<Mesh>()?.enabled_backend())
    {
        Some(backend) => backend.mode == TlsMode::Permissive,
        None => has_identities(world, mesh),
    }
}

/// What a proxy can see of an identity that is for it.
fn seen<'r>(
    world: &World,
    identity: Option<&'r Arc<Resource>>,
    dataplane: &Resource,
) -> Option<(Option<Terms>, &'r Json, &'r Labels)> {
    let resource = identity?;
    let mesh = world
        .mesh(&dataplane.key.mesh)
        .and_then(|m| m.view::<Mesh>());
    if mesh.is_some_and(|m| !identity::has_identities(m)) {
        return None;
    }
    let terms = in_use(resource).filter(|t| t.spec.selects(&dataplane.labels));
    // Until then the CA of the mesh vouches, where there is one.
    let awaited = mesh.is_none_or(|m| !m.mtls_enabled());
    match resource.view::<MeshIdentity>() {
        Some(identity) if terms.is_none() && !(awaited && identity.selects(&dataplane.labels)) => {
            None
        }
        _ => Some((terms, &resource.spec, &resource.labels)),
    }
}

/// Keys whose values differ.
fn different<'v>(
    before: Option<&'v Map<String, Value>>,
    after: Option<&'v Map<String, Value>>,
) -> BTreeSet<&'v str> {
    let keys = before
        .into_iter()
        .chain(after)
        .flat_map(Map::keys)
        .map(String::as_str);
    keys.filter(|k| before.and_then(|m| m.get(*k)) != after.and_then(|m| m.get(*k)))
        .collect()
}

impl Planner {
    pub(crate) fn mesh(&self, wake: &mut Wake<'_>, name: &Arc<str>) {
        wake.add(self.index.of(&Fact::Mesh(name.clone())));
    }

    /// Of secrets only the CAs in use are read.
    pub(crate) fn secret(&self, wake: &mut Wake<'_>, key: &Key) {
        let backend = wake
            .after
            .mesh(&key.mesh)
            .and_then(|m| m.view::<Mesh>()?.enabled_backend());
        let names = |b: &CaBackend| {
            b.secrets(&key.mesh)
                .into_iter()
                .chain([ca_rotation_secret(&key.mesh)])
        };
        let of_identity = || {
            let mut identities = wake
                .after
                .list_in(Kind::MeshIdentity, &key.mesh)
                .filter(|i| in_use(i).is_some());
            identities.any(|i| {
                i.view::<MeshIdentity>()
                    .is_some_and(|spec| spec.ca_secrets(i.name()).iter().any(|n| *n == *key.name))
            })
        };
        // The CA that is about to issue may reach a zone after the news of it.
        let of_rotation = key.name.contains(".ca-")
            && wake
                .after
                .find(Kind::Secret, &key.mesh, &ca_rotation_secret(&key.mesh))
                .is_some();
        let has_roots = key.name.contains(".ca-external-");
        if of_rotation
            || has_roots
            || backend.is_some_and(|b| names(b).any(|n| *n == *key.name))
            || of_identity()
        {
            self.mesh(wake, &key.mesh);
            self.across_meshes(wake);
        }
    }

    pub(crate) fn global_secret(&self, wake: &mut Wake<'_>, key: &Key) {
        if &*key.name == ADMIN_CA {
            wake.add(self.index.of(&Fact::Admin));
        }
    }

    /// A record of the table of legacy virtual addresses, which transparent proxies read.
    pub(crate) fn virtual_addresses(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let Some(mesh) = addresses::mesh_of(&key.name) else {
            return;
        };
        let mode = wake
            .after
            .mesh(mesh)
            .and_then(|m| m.view::<Mesh>())
            .map(|m| m.mesh_services.mode);
        if mode == Some(MeshServicesMode::Exclusive) {
            return;
        }
        let mesh: Arc<str> = mesh.into();
        let [was_continued, is_continued] = [&change.before, &change.after]
            .map(|side| side.as_deref().is_some_and(addresses::is_continued));
        if was_continued != is_continued {
            // The entries of all other records come or go with this mark.
            return self.mesh(wake, &mesh);
        }
        let [before, after] = [&change.before, &change.after].map(|side| {
            side.as_ref()
                .map(|config| addresses::entries(config))
                .unwrap_or_default()
        });
        let changed = before
            .iter()
            .chain(&after)
            .filter(|(key, _)| before.get(*key) != after.get(*key));
        let mut services = changed
            .flat_map(|(key, entry)| addresses::services(key, entry))
            .peekable();
        if services.peek().is_none() {
            return;
        }
        wake.add(self.index.of(&Fact::Read(mesh.clone(), Read::EveryAddress)));
        wake.add(self.index.of(&Fact::Unknown(mesh.clone())));
        for service in services {
            wake.add(
                self.index
                    .of(&Fact::Read(mesh.clone(), Read::Address(service.into()))),
            );
        }
    }

    /// Counts of instances with a certificate decide whether clients in a PERMISSIVE mesh speak TLS
    /// to a legacy service.
    pub(crate) fn service_insight(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        if !tls_is_optional(wake.after, &key.mesh) {
            return;
        }
        let services = |side: &'_ Option<Arc<Resource>>| {
            side.as_ref()
                .and_then(|r| r.spec.value().get("services")?.as_object().cloned())
        };
        let before = services(&change.before);
        let after = services(&change.after);
        let changed = different(before.as_ref(), after.as_ref());
        if changed.is_empty() {
            return;
        }
        wake.add(
            self.index
                .of(&Fact::Read(key.mesh.clone(), Read::EveryAddress)),
        );
        for service in changed {
            wake.add(
                self.index
                    .of(&Fact::Read(key.mesh.clone(), Read::Service(service.into()))),
            );
        }
    }

    /// Which gateway is a proxy's is a contest among all of the mesh.
    pub(crate) fn gateway(&self, wake: &mut Wake<'_>, key: &Key) {
        let of = |world: &World, slot| {
            let resource = self.dataplane_of(world, slot)?;
            let gateway = selected_gateway(world, resource, resource.view::<Dataplane>()?)?;
            (gateway.key == *key).then(|| gateway.clone())
        };
        for slot in self.index.of(&Fact::Mesh(key.mesh.clone())) {
            if of(wake.before, *slot).is_some() || of(wake.after, *slot).is_some() {
                wake.slots.insert(*slot);
            }
        }
        wake.add(self.index.of(&Fact::Unknown(key.mesh.clone())));
    }

    pub(crate) fn identity(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        debug_assert_eq!(key.kind, Kind::MeshIdentity);
        let told = identity::notices(wake.before, &key.mesh);
        let news = identity::notices(wake.after, &key.mesh)
            .iter()
            .any(|n| !told.contains(n));
        let counts = wake
            .after
            .mesh(&key.mesh)
            .and_then(|m| m.view::<Mesh>())
            .is_none_or(identity::has_identities);
        if counts
            && (news
                || identity::trust_bundles(wake.before, &key.mesh)
                    != identity::trust_bundles(wake.after, &key.mesh))
        {
            // Everybody has to know before it is used, and says so.
            return self.mesh(wake, &key.mesh);
        }
        for slot in self.index.of(&Fact::Mesh(key.mesh.clone())) {
            let before = self
                .dataplane_of(wake.before, *slot)
                .and_then(|d| seen(wake.before, change.before.as_ref(), d));
            let after = self
                .dataplane_of(wake.after, *slot)
                .and_then(|d| seen(wake.after, change.after.as_ref(), d));
            if before != after {
                wake.slots.insert(*slot);
            }
        }
        wake.add(self.index.of(&Fact::Unknown(key.mesh.clone())));
    }

    /// Everybody in the mesh who has a certificate is told whose else to accept.
    pub(crate) fn trust(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let spec = |side: &Option<Arc<Resource>>| side.as_ref().map(|r| r.spec.clone());
        let has_effect = |world: &World| {
            world
                .mesh(&key.mesh)
                .and_then(|m| m.view::<Mesh>())
                .is_none_or(identity::has_identities)
        };
        if spec(&change.before) != spec(&change.after)
            && has_effect(wake.after)
            && has_certificates(wake.after, &key.mesh)
        {
            self.mesh(wake, &key.mesh);
        }
    }
}
