//! The stored keys that sign one kind of token. The one with the highest serial signs.

use super::super::{Obstacle, invalid};
use crate::{CaError, generate, zone_proxy_key};
use ikada_model::{Key, Kind, Mode, Resource, labels};
use ikada_pki::token::{KeyScope, SigningKey, generate_signing_key};
use ikada_world::{Expect, Op, Put, World, secrets};
use std::sync::Arc;

/// Deletes a resource of this very world.
pub(super) fn delete(resource: &Resource) -> Op {
    Op::Delete {
        key: resource.key.clone(),
        expect: Expect::Version(resource.version),
    }
}

/// Fails for a resource that Kubernetes would write again.
pub(super) fn check_owned(resource: &Resource) -> Result<(), Obstacle> {
    if resource.kubernetes_uid().is_some() {
        return Err(Obstacle::Early(format!(
            "Kubernetes owns the Secret {}: delete it with kubectl",
            resource.name()
        )));
    }
    Ok(())
}

/// The keys of one kind that this cluster has made.
pub(super) struct SigningKeys<'w> {
    /// It is `None` for the keys of enrolled ingresses and egresses.
    scope: Option<KeyScope>,
    /// With their serials, oldest first.
    own: Vec<(u64, &'w Arc<Resource>)>,
    /// The highest serial in use. It may be that of a global's key.
    highest: u64,
}

impl<'w> SigningKeys<'w> {
    pub fn of(world: &'w World, mode: Mode, scope: KeyScope) -> SigningKeys<'w> {
        let stored = match &scope {
            KeyScope::Dataplane { mesh } => world.list_in(Kind::Secret, mesh),
            KeyScope::User | KeyScope::Zone => world.list_in(Kind::GlobalSecret, ""),
        };

        let mut own = Vec::new();
        let mut highest = 0;
        for secret in stored {
            let name = secret.name();
            let of_public_key = scope
                .public_prefix()
                .and_then(|prefix| name.strip_prefix(prefix)?.strip_prefix('-')?.parse().ok());
            let serial = scope
                .serial_of(name)
                .filter(|serial| scope.secret_name(&serial.to_string()) == name);
            highest = highest.max(serial.or(of_public_key).unwrap_or(0));

            let is_of_global =
                mode.is_federated() && secret.label(labels::ORIGIN) == Some("global");
            if let Some(serial) = serial
                && !is_of_global
            {
                own.push((serial, secret));
            }
        }

        own.sort_by_key(|(serial, _)| *serial);
        SigningKeys {
            scope: Some(scope),
            own,
            highest,
        }
    }

    pub fn of_enrolled_zone_proxies(world: &'w World) -> SigningKeys<'w> {
        let mut own: Vec<_> = world
            .list(Kind::Config)
            .filter_map(|stored| Some((zone_proxy_key::serial_of(stored.name())?, stored)))
            .collect();
        own.sort_by_key(|(serial, _)| *serial);

        SigningKeys {
            scope: None,
            highest: own.last().map_or(0, |(serial, _)| *serial),
            own,
        }
    }

    pub fn all(&self) -> &[(u64, &'w Arc<Resource>)] {
        &self.own
    }

    /// All but the one that signs.
    pub fn old(&self) -> &[(u64, &'w Arc<Resource>)] {
        self.own.split_last().map_or(&[], |(_, old)| old)
    }

    /// Returns a new key that will sign, and its write. It is `None` if there is no key to replace.
    pub async fn add(&self) -> Result<Option<(SigningKey, Op)>, Obstacle> {
        let Some((_, newest)) = self.own.last() else {
            return Ok(None);
        };
        let Some(serial) = self.highest.checked_add(1) else {
            let why = format!("no key can follow {}: delete it", newest.name());
            return Err(invalid("step", why));
        };

        let pem = generate(generate_signing_key).await?;
        let (key, spec) = match &self.scope {
            Some(scope) => {
                let name = scope.secret_name(&serial.to_string());
                let key = Key::new(newest.kind(), newest.mesh(), &name);
                (key, secrets::spec(pem.as_bytes()))
            }
            None => (zone_proxy_key::key(serial), zone_proxy_key::spec(&pem)),
        };

        // A zone keeps a Secret that its global lacks only if the labels say that it is its own.
        let mut kept = ikada_model::Labels::clone(&newest.labels);
        kept.retain(|name, _| [labels::ORIGIN, labels::ZONE].contains(&name.as_str()));
        let mesh = Key::new(Kind::Mesh, "", newest.mesh());
        let put = Put {
            owner: (newest.kind() == Kind::Secret).then_some(mesh),
            expect: Expect::Absent,
            ..Put::new(key, kept, spec)
        };

        let signer = SigningKey::parse(&serial.to_string(), pem.as_bytes())
            .map_err(|error| CaError::Failed(error.to_string()))?;
        Ok(Some((signer, Op::Put(put))))
    }
}

/// Deletes keys, which ends their tokens.
pub(super) fn withdraw(keys: &[(u64, &Arc<Resource>)]) -> Result<Vec<Op>, Obstacle> {
    let deletions = keys
        .iter()
        .map(|(_, key)| check_owned(key).map(|()| delete(key)));
    deletions.collect()
}
