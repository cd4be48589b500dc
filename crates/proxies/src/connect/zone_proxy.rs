//! What is different when a ZoneIngress or ZoneEgress connects.

use crate::{
    Proxies, ProxyId,
    connect::{enrollment, grant::Grant, open::refused},
    secret_data,
};
use ikada_model::{Kind, Mode, ProxyKind, Resource, labels};
use ikada_pki::token::{KeyScope, VerificationKeys, ZoneClaims, ZoneProxy, check_zone, key_id, validate};
use ikada_world::World;
use serde_json::Value;
use std::time::SystemTime;
use tonic::Status;

/// The control plane writes them, not the proxy.
const SERVICES: &str = "availableServices";

/// An ingress that comes back goes on offering what it did.
pub(super) fn keep_services(stored: &Value, brought: &mut Value) {
    if let (Some(services), Some(fields)) = (stored.get(SERVICES), brought.as_object_mut()) {
        fields.insert(SERVICES.to_owned(), services.clone());
    }
}

impl Proxies {
    /// Checks the zone token, and that neither what the proxy brings nor what is stored under its name belongs to another zone.
    pub(super) fn authenticate_zone_proxy(
        &self,
        world: &World,
        id: &ProxyId,
        resources: &[&Resource],
        credential: Option<&str>,
    ) -> Result<Grant, Status> {
        let zone = &self.options.zone;
        let mut grant = Grant::of_zone_proxy(None, None);
        if self.required().zone_token {
            let claims;
            (claims, grant) = self.zone_claims(world, credential.unwrap_or("")).map_err(refused)?;
            check_zone(&claims, if id.kind == ProxyKind::Ingress { ZoneProxy::Ingress } else { ZoneProxy::Egress }, zone).map_err(refused)?;
            if let Some(bound) = credential.and_then(enrollment::bound_name).filter(|bound| **bound != *id.name) {
                return Err(refused(format!("proxy name from requestor: {} is different than in token: {bound}", id.name)));
            }
        }
        let names_other = |r: &Resource| r.spec.value().get("zone").and_then(Value::as_str).is_some_and(|z| !z.is_empty() && z != zone);
        match resources.iter().find(|r| names_other(r) || r.label(labels::ORIGIN) == Some("global")) {
            Some(other) => Err(refused(format!("{} belongs to another zone, and this is zone {zone:?}", other.key))),
            None => Ok(grant),
        }
    }

    /// The keys of a global count, also after the zone has left it; the zone's own only while it stands alone. Both may have the same ids.
    pub(super) fn zone_claims(&self, world: &World, token: &str) -> Result<(ZoneClaims, Grant), String> {
        let scope = KeyScope::Zone;
        let revoked = self.connect.keys.revocations(world, &scope);
        let is_enrolled = self.required().zone_token_secrets && key_id(token).as_deref() == Some(enrollment::ZONE_PROXY_KID);
        if let Some((stored, pem)) = is_enrolled.then(|| enrollment::zone_proxy_key(world)).flatten() {
            let mut keys = VerificationKeys::from_secrets(KeyScope::Zone, []);
            keys.add_static(enrollment::ZONE_PROXY_KID, pem.as_bytes()).map_err(|e| e.to_string())?;
            let valid = validate::<ZoneClaims>(token, &keys, &revoked, SystemTime::now()).map_err(|e| e.to_string())?;
            return Ok((valid.claims, Grant::of_zone_proxy(Some(&valid.id), Some(stored))));
        }
        let by = |prefix: &str| {
            let valid = validate::<ZoneClaims>(token, &self.zone_keys(world, prefix)?, &revoked, SystemTime::now()).map_err(|e| e.to_string())?;
            let key_name = key_id(token).filter(|kid| kid != "0").map_or_else(|| prefix.to_owned(), |kid| format!("{prefix}-{kid}"));
            let signing_key = world.find(Kind::GlobalSecret, "", &key_name).filter(|_| self.options.zone_proxies.token_keys.secrets).cloned();
            Ok((valid.claims, Grant::of_zone_proxy(Some(&valid.id), signing_key)))
        };
        let is_member = ikada_zone_state::zones::mode(self.required().mode, world) == Mode::Zone { federated: true };
        let public = scope.public_prefix().unwrap_or_default();
        match by(public) {
            // A zone that has joined goes by its own key until it has the global's.
            Err(_) if !is_member || !world.list(Kind::GlobalSecret).any(|secret| secret.name().starts_with(public)) => by(&scope.prefix()),
            of_global => of_global,
        }
    }

    /// Those of the configuration, and of the GlobalSecrets whose names begin so.
    fn zone_keys(&self, world: &World, prefix: &str) -> Result<VerificationKeys, String> {
        let (configured, uses_secrets) = (&self.options.zone_proxies.token_keys, self.required().zone_token_secrets);
        let stored = world.list(Kind::GlobalSecret).filter(|s| uses_secrets && s.name().starts_with(prefix));
        let stored: Vec<_> = stored.filter_map(|s| Some((s.name(), secret_data(s)?))).collect();
        let mut keys = VerificationKeys::from_secrets(KeyScope::Zone, stored.iter().map(|(name, data)| (*name, data.as_slice())));
        for key in &configured.fixed {
            keys.add_static(&key.kid, key.pem.as_bytes()).map_err(|e| e.to_string())?;
        }
        Ok(keys)
    }
}
