//! Verifies the tokens that a control plane has signed, with stored and configured keys. It never
//! waits.

use super::{
    Attempt, AuthError, Authenticator, Verified, enrollment, token_cache::TokenCache,
    zone_proxy_keys::ZoneProxyKey,
};
use crate::secret_data;
use async_trait::async_trait;
use ikada_config::TokenKeys;
use ikada_model::{Kind, Mode, ProxyId};
use ikada_pki::token::{
    DataplaneClaims, KeyScope, Revocations, Validated, VerificationKeys, ZoneClaims, key_id,
    unverified_claims, validate,
};
use ikada_world::World;
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc, time::SystemTime};

/// A token that names no mesh is tried with the keys of this many meshes before the first request
/// is read. In further meshes it works too, but only with a small first request.
const MESHES_TRIED: usize = 16;

/// The parsed keys of a mesh, with the names and versions of the secrets that they come from.
type CachedKeys = (Vec<(Arc<str>, u64)>, Arc<VerificationKeys>);
/// A parsed revocation list, with the versions of its secrets.
type CachedRevocations = (Vec<u64>, Arc<Revocations>);

pub(super) struct TokenAuthenticator {
    dataplane_keys: TokenKeys,
    zone_keys: TokenKeys,
    by_mesh: Mutex<HashMap<Arc<str>, CachedKeys>>,
    /// By the name of the list.
    revocations: Mutex<HashMap<String, CachedRevocations>>,
    verified: TokenCache,
}

fn scope(mesh: &str) -> KeyScope {
    KeyScope::Dataplane {
        mesh: mesh.to_owned(),
    }
}

#[async_trait]
impl Authenticator for TokenAuthenticator {
    async fn any_proxy(&self, attempt: &Attempt<'_>) -> Result<(), AuthError> {
        let in_mesh = |mesh: &Arc<str>| self.dataplane_token(attempt, mesh).map(drop);
        match unverified_claims(attempt.credential)
            .as_ref()
            .and_then(KeyScope::of_claims)
        {
            Some(KeyScope::Zone) => self.zone_token(attempt).map(drop),
            Some(KeyScope::Dataplane { mesh }) if !mesh.is_empty() => in_mesh(&mesh.into()),
            _ if attempt
                .world
                .list(Kind::Mesh)
                .take(MESHES_TRIED)
                .any(|mesh| in_mesh(&mesh.key.name).is_ok()) =>
            {
                Ok(())
            }
            _ => in_mesh(&"default".into()),
        }
    }

    async fn dataplane(
        &self,
        attempt: &Attempt<'_>,
        id: &ProxyId,
    ) -> Result<Verified<DataplaneClaims>, AuthError> {
        let token = self.dataplane_token(attempt, &id.mesh)?;
        let key_name =
            scope(&id.mesh).secret_name(key_id(attempt.credential).as_deref().unwrap_or("0"));
        Ok(Verified {
            token,
            signing_key: attempt
                .world
                .find(Kind::Secret, &id.mesh, &key_name)
                .filter(|_| self.dataplane_keys.secrets)
                .cloned(),
        })
    }

    async fn zone_proxy(
        &self,
        attempt: &Attempt<'_>,
        id: &ProxyId,
    ) -> Result<Verified<ZoneClaims>, AuthError> {
        let verified = self.zone_token(attempt)?;
        match enrollment::bound_name(attempt.credential) {
            Some(bound) if *bound != *id.name => Err(AuthError::OtherName {
                requested: id.name.clone(),
                bound,
            }),
            _ => Ok(verified),
        }
    }
}

impl TokenAuthenticator {
    /// The arguments are the configured keys of dataplane tokens and of zone tokens.
    pub fn new(dataplane_keys: TokenKeys, zone_keys: TokenKeys) -> TokenAuthenticator {
        TokenAuthenticator {
            dataplane_keys,
            zone_keys,
            by_mesh: Mutex::default(),
            revocations: Mutex::default(),
            verified: TokenCache::default(),
        }
    }

    #[cfg(test)]
    pub fn cached_meshes(&self) -> usize {
        self.by_mesh.lock().len()
    }

    /// Checks that a token is valid in a mesh, whichever proxy it is for.
    pub fn dataplane_token(
        &self,
        attempt: &Attempt<'_>,
        mesh: &Arc<str>,
    ) -> Result<Arc<Validated<DataplaneClaims>>, AuthError> {
        let keys = self.keys_of_mesh(attempt, mesh);
        let revoked = self.revocations(attempt.world, &scope(mesh));
        Ok(self
            .verified
            .validate(attempt.credential, &keys, &revoked, SystemTime::now())?)
    }

    fn keys_of_mesh(
        &self,
        Attempt {
            world, required, ..
        }: &Attempt<'_>,
        mesh: &Arc<str>,
    ) -> Arc<VerificationKeys> {
        let prefix = scope(mesh).prefix();
        let uses_secrets = self.dataplane_keys.secrets && required.dataplane_token_secrets;
        let secrets: Vec<_> = world
            .list_in(Kind::Secret, mesh)
            .filter(|s| uses_secrets && s.name().starts_with(&prefix))
            .collect();
        let versions: Vec<_> = secrets
            .iter()
            .map(|s| (s.key.name.clone(), s.version))
            .collect();
        if versions.is_empty() {
            // Nothing is cached, because anybody can name a mesh that does not exist.
            return Arc::new(
                self.with_configured(mesh, VerificationKeys::from_secrets(scope(mesh), [])),
            );
        }
        let mut cache = self.by_mesh.lock();
        if let Some((cached, keys)) = cache.get(mesh)
            && *cached == versions
        {
            return keys.clone();
        }
        let data: Vec<_> = secrets
            .iter()
            .filter_map(|s| Some((s.name(), secret_data(s)?)))
            .collect();
        let keys = VerificationKeys::from_secrets(
            scope(mesh),
            data.iter().map(|(n, d)| (*n, d.as_slice())),
        );
        let keys = Arc::new(self.with_configured(mesh, keys));
        cache.retain(|m, _| world.mesh(m).is_some());
        cache.insert(mesh.clone(), (versions, keys.clone()));
        keys
    }

    fn with_configured(&self, mesh: &str, mut keys: VerificationKeys) -> VerificationKeys {
        for key in self
            .dataplane_keys
            .fixed
            .iter()
            .filter(|k| k.mesh.is_empty() || k.mesh == mesh)
        {
            // The key was validated when the configuration was loaded.
            keys.add_static(&key.kid, key.pem.as_bytes())
                .unwrap_or_else(|e| tracing::error!(kid = key.kid, "key of dataplane tokens: {e}"));
        }
        keys
    }

    /// The revoked tokens of a scope.
    pub fn revocations(&self, world: &World, scope: &KeyScope) -> Arc<Revocations> {
        let name = scope.revocations_name();
        // Kuma reads a GlobalSecret, and its documentation names a Secret. Both count.
        let of_mesh = if let KeyScope::Dataplane { mesh } = scope {
            world.find(Kind::Secret, mesh, &name)
        } else {
            None
        };
        let lists: Vec<_> = world
            .find(Kind::GlobalSecret, "", &name)
            .into_iter()
            .chain(of_mesh)
            .collect();
        let versions: Vec<u64> = lists.iter().map(|list| list.version).collect();
        let mut cache = self.revocations.lock();
        if lists.is_empty() {
            cache.remove(&name);
            return Arc::default();
        }
        let (cached, revoked) = cache.entry(name).or_default();
        if *cached != versions {
            let mut all = Revocations::default();
            lists
                .iter()
                .filter_map(|list| secret_data(list))
                .for_each(|data| all.add(data));
            *cached = versions;
            *revoked = Arc::new(all);
        }
        revoked.clone()
    }

    /// Verifies a zone token. The keys of a global count even after the zone has left it, and the
    /// zone's own keys count only while it has no global. Both sets can have the same key ids.
    pub fn zone_token(&self, attempt: &Attempt<'_>) -> Result<Verified<ZoneClaims>, AuthError> {
        let &Attempt {
            credential,
            world,
            required,
        } = attempt;
        let scope = KeyScope::Zone;
        let revoked = self.revocations(world, &scope);
        let verify = |keys: &VerificationKeys| {
            validate::<ZoneClaims>(credential, keys, &revoked, SystemTime::now()).map(Arc::new)
        };
        if let Some(key) = key_id(credential)
            .filter(|_| required.zone_token_secrets)
            .and_then(|id| ZoneProxyKey::find(world, &id))
        {
            let mut keys = VerificationKeys::from_secrets(KeyScope::Zone, []);
            keys.add_static(&key.id, key.pem())?;
            return Ok(Verified {
                token: verify(&keys)?,
                signing_key: Some(key.stored),
            });
        }
        let with_prefix = |prefix: &str| {
            let token = verify(&self.keys_of_zone(attempt, prefix)?)?;
            let key_name = key_id(credential)
                .filter(|kid| kid != "0")
                .map_or_else(|| prefix.to_owned(), |kid| format!("{prefix}-{kid}"));
            Ok(Verified {
                token,
                signing_key: world
                    .find(Kind::GlobalSecret, "", &key_name)
                    .filter(|_| self.zone_keys.secrets)
                    .cloned(),
            })
        };
        let is_federated =
            ikada_zone_state::zones::mode(required.mode, world) == Mode::Zone { federated: true };
        let public = scope.public_prefix().unwrap_or_default();
        match with_prefix(public) {
            // A zone that has joined a global uses its own key until it has received the global's.
            Err(_)
                if !is_federated
                    || !world
                        .list(Kind::GlobalSecret)
                        .any(|secret| secret.name().starts_with(public)) =>
            {
                with_prefix(&scope.prefix())
            }
            of_global => of_global,
        }
    }

    /// The configured keys, and those of the GlobalSecrets whose names have this prefix.
    fn keys_of_zone(
        &self,
        attempt: &Attempt<'_>,
        prefix: &str,
    ) -> Result<VerificationKeys, AuthError> {
        let stored = attempt
            .world
            .list(Kind::GlobalSecret)
            .filter(|s| attempt.required.zone_token_secrets && s.name().starts_with(prefix));
        let stored: Vec<_> = stored
            .filter_map(|s| Some((s.name(), secret_data(s)?)))
            .collect();
        let mut keys = VerificationKeys::from_secrets(
            KeyScope::Zone,
            stored.iter().map(|(name, data)| (*name, data.as_slice())),
        );
        for key in &self.zone_keys.fixed {
            keys.add_static(&key.kid, key.pem.as_bytes())?;
        }
        Ok(keys)
    }
}
