//! Tokens by which zones prove their names.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ikada_admission::secrets;
use ikada_model::{Kind, Resource};
use ikada_pki::token::{KeyScope, Revocations, VerificationKeys, ZoneClaims, validate};
use ikada_world::World;
use serde_json::Value;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// A token is said to expire so long before, or in the last quarter of a shorter life.
const NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

/// What a global asks of zones.
#[derive(Clone, Debug)]
pub struct ZoneTokens {
    /// A zone without a token is refused. One that is sent is checked in any case.
    pub required: bool,
    /// The signing keys of the store count.
    pub use_secrets: bool,
    /// Public keys of the configuration: id and PEM.
    pub public_keys: Vec<(String, String)>,
}

/// The secrets that decide about tokens.
pub(super) fn deciding(world: &World) -> Vec<Arc<Resource>> {
    let (keys, revocations) = (KeyScope::Zone.prefix(), KeyScope::Zone.revocations_name());
    world.list(Kind::GlobalSecret).filter(|r| r.name().starts_with(&keys) || r.name() == revocations).cloned().collect()
}

impl ZoneTokens {
    /// `opened`: when the stream began. A link outlives the end of its token, but not its revocation.
    pub(super) fn check(&self, deciding: &[Arc<Resource>], zone: &str, token: Option<&str>, opened: SystemTime) -> Result<(), String> {
        let Some(token) = token else {
            let how = format!("a token is required: `ikadactl generate zone-token --zone {zone} --scope cp`, for multizone.zone.kds.auth.tokenPath");
            return if self.required { Err(how) } else { Ok(()) };
        };
        let stored: Vec<(&str, Vec<u8>)> = deciding.iter().filter_map(|r| Some((r.name(), secrets::data(r)?))).collect();
        let counting = stored.iter().filter(|_| self.use_secrets).map(|(name, data)| (*name, data.as_slice()));
        let mut keys = VerificationKeys::from_secrets(KeyScope::Zone, counting);
        for (kid, pem) in &self.public_keys {
            keys.add_static(kid, pem.as_bytes()).map_err(|e| e.to_string())?;
        }
        let mut revoked = Revocations::default();
        stored.iter().filter(|(name, _)| *name == KeyScope::Zone.revocations_name()).for_each(|(_, data)| revoked.add(data));
        let claims = validate::<ZoneClaims>(token, &keys, &revoked, opened).map_err(|e| e.to_string())?.claims;
        if !claims.scope.iter().any(|scope| scope == "cp") {
            return Err(format!("token cannot be used to authenticate zone entity (cp is out of token's scope: [{}])", claims.scope.join(" ")));
        }
        if claims.zone != zone {
            return Err(format!("zone from requestor: {zone} is different than in token: {}", claims.zone));
        }
        Ok(())
    }
}

/// When a token ends, in seconds since 1970, if that is soon or past. Its signature is not looked at.
pub(super) fn ends_soon(token: &str, now: u64) -> Option<u64> {
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    let end = claims["exp"].as_u64()?;
    let life = end.saturating_sub(claims["iat"].as_u64().unwrap_or(0));
    (end.saturating_sub(now) <= NOTICE.as_secs().min(life / 4)).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_token_is_told_in_time() {
        const DAY: u64 = 24 * 3600;
        let token = |days: u64| format!("x.{}.y", URL_SAFE_NO_PAD.encode(format!(r#"{{"iat":0,"exp":{}}}"#, days * DAY)));
        for (life, today, is_told) in [(365, 350, false), (365, 352, true), (365, 400, true), (8, 5, false), (8, 7, true)] {
            assert_eq!(ends_soon(&token(life), today * DAY).is_some(), is_told, "day {today} of {life}");
        }
        assert_eq!(ends_soon("no token", 0), None);
    }
}
