//! Whether a stream may speak for a dataplane.

use crate::{
    ProxyId,
    connect::{
        grant::{Grant, check_kubernetes_labels},
        verified::VerifiedTokens,
    },
    secret_data,
};
use ikada_config::TokenKeys;
use ikada_model::{Dataplane, Kind, Mesh, Resource, labels};
use ikada_pki::token::{DataplaneClaims, DataplaneFacts, KeyScope, Revocations, Validated, VerificationKeys, check_dataplane, key_id};
use ikada_policy::identity::{Selected, selected_identity};
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::SystemTime,
};

/// Names and versions of secrets.
type Print = Vec<(Arc<str>, u64)>;
type Keys = HashMap<Arc<str>, (Print, Arc<VerificationKeys>)>;
type RevocationLists = HashMap<String, (Vec<u64>, Arc<Revocations>)>;

/// Parsed verification keys and revocation lists, kept while the secrets they come from stay the same.
#[derive(Default)]
pub struct KeyCache {
    configured: TokenKeys,
    /// Another node of the cluster has `useSecrets: false`.
    ignores_secrets: AtomicBool,
    parsed: Mutex<Keys>,
    /// By the name of the list, with the versions of its secrets.
    revoked: Mutex<RevocationLists>,
    verified: VerifiedTokens,
}

fn scope(mesh: &str) -> KeyScope {
    KeyScope::Dataplane { mesh: mesh.to_owned() }
}

impl KeyCache {
    /// With what the configuration says.
    pub fn new(configured: TokenKeys) -> KeyCache {
        KeyCache { configured, ..KeyCache::default() }
    }
    /// Sets whether the cluster lets the stored signing keys count.
    pub fn use_secrets(&self, is_allowed: bool) {
        self.ignores_secrets.store(!is_allowed, Ordering::Relaxed);
    }
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.parsed.lock().len()
    }
    fn keys(&self, world: &World, mesh: &Arc<str>) -> Arc<VerificationKeys> {
        let prefix = scope(mesh).prefix();
        let uses_secrets = self.configured.secrets && !self.ignores_secrets.load(Ordering::Relaxed);
        let stored = world.list_in(Kind::Secret, mesh).filter(|s| uses_secrets && s.name().starts_with(&prefix));
        let secrets: Vec<_> = stored.collect();
        let print: Print = secrets.iter().map(|s| (s.key.name.clone(), s.version)).collect();
        if print.is_empty() {
            // Anybody can name a mesh that does not exist.
            return Arc::new(self.with_configured(mesh, VerificationKeys::from_secrets(scope(mesh), [])));
        }
        let mut cache = self.parsed.lock();
        if let Some((known, keys)) = cache.get(mesh)
            && *known == print
        {
            return keys.clone();
        }
        let data: Vec<_> = secrets.iter().filter_map(|s| Some((s.name(), secret_data(s)?))).collect();
        let keys = VerificationKeys::from_secrets(scope(mesh), data.iter().map(|(n, d)| (*n, d.as_slice())));
        let keys = Arc::new(self.with_configured(mesh, keys));
        cache.retain(|m, _| world.mesh(m).is_some());
        cache.insert(mesh.clone(), (print, keys.clone()));
        keys
    }

    fn with_configured(&self, mesh: &str, mut keys: VerificationKeys) -> VerificationKeys {
        for key in self.configured.fixed.iter().filter(|k| k.mesh.is_empty() || k.mesh == mesh) {
            // The start has read it already.
            keys.add_static(&key.kid, key.pem.as_bytes()).unwrap_or_else(|e| tracing::error!(kid = key.kid, "key of dataplane tokens: {e}"));
        }
        keys
    }

    /// The revoked tokens of a scope.
    pub fn revocations(&self, world: &World, scope: &KeyScope) -> Arc<Revocations> {
        let name = scope.revocations_name();
        // Kuma looks among GlobalSecrets, its documentation says Secret: both count.
        let of_mesh = if let KeyScope::Dataplane { mesh } = scope { world.find(Kind::Secret, mesh, &name) } else { None };
        let lists: Vec<_> = world.find(Kind::GlobalSecret, "", &name).into_iter().chain(of_mesh).collect();
        let versions: Vec<u64> = lists.iter().map(|list| list.version).collect();
        let mut cache = self.revoked.lock();
        if lists.is_empty() {
            cache.remove(&name);
            return Arc::default();
        }
        let (known, revoked) = cache.entry(name).or_default();
        if *known != versions {
            let mut all = Revocations::default();
            lists.iter().filter_map(|list| secret_data(list)).for_each(|data| all.add(data));
            (*known, *revoked) = (versions, Arc::new(all));
        }
        revoked.clone()
    }

    /// Checks that a token is valid in a mesh, whichever proxy it is for.
    pub fn verify(&self, world: &World, mesh: &Arc<str>, token: &str) -> Result<Arc<Validated<DataplaneClaims>>, String> {
        self.verified.validate(token, &self.keys(world, mesh), &self.revocations(world, &scope(mesh)), SystemTime::now()).map_err(|e| e.to_string())
    }

    /// Checks a credential against dataplanes, each of which it has to fit. The error has the number of the dataplane that it does not fit, and
    /// Kuma's text. `zone`: of this control plane.
    pub fn authenticate(
        &self,
        (world, zone): (&World, &str),
        id: &ProxyId,
        dataplanes: &[&Resource],
        credential: Option<&str>,
    ) -> Result<Grant, (usize, String)> {
        let credential = credential.unwrap_or("");
        // The signature is verified once, however many dataplanes there are: that is what costs when thousands connect.
        let token = self.verify(world, &id.mesh, credential).map_err(|e| (0, e))?;
        let key_name = scope(&id.mesh).secret_name(key_id(credential).as_deref().unwrap_or("0"));
        let signing_key = world.find(Kind::Secret, &id.mesh, &key_name).filter(|_| self.configured.secrets).cloned();
        let grant = Grant::of_dataplane(&token.id, signing_key, &token.claims);
        let (is_bound, stored) = (grant.is_bound, world.get(&id.key()).map(|stored| &**stored));
        let mesh = world.mesh(&id.mesh).and_then(|m| m.view::<Mesh>());
        for (i, dataplane) in dataplanes.iter().enumerate() {
            let tags = dataplane.view::<Dataplane>().map(Dataplane::tag_set).unwrap_or_default();
            // Where the CA of the mesh vouches, a proxy without such a token has no identity that is made of its workload.
            let identity = match mesh.map(|m| selected_identity(world, m, dataplane, zone, is_bound)) {
                Some(Selected::Identity(resource, terms)) if terms.spec.names_workload() => Some(resource.name()),
                _ => None,
            };
            let workload = dataplane.label(labels::WORKLOAD);
            let facts = DataplaneFacts { name: &id.name, mesh: &id.mesh, tags: &tags, workload, workload_identity: identity };
            check_dataplane(&token.claims, &facts).map_err(|e| (i, e.to_string()))?;
            grant.check_role(dataplane, stored).and_then(|()| check_kubernetes_labels(&token.claims, dataplane, stored)).map_err(|e| (i, e))?;
        }
        Ok(grant)
    }
}
