//! Issues the tokens of proxies that have proved an IAM role or shown a JWT.

use super::{EnrollmentError, SigningError, enrollment::AnyClaims, zone_proxy_keys::ZoneProxyKey};
use crate::Proxies;
use ikada_enroll::login::PRINCIPAL;
use ikada_pki::token::{KeyScope, issue_with_id, unverified_claims, unverified_validity};
use serde_json::Value;
use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

/// The start and the end of a token's life. It is `None` for the token of a login or a Pod, because
/// its proxy has a newer one before it expires.
pub(crate) fn validity(token: &str) -> Option<(i64, i64)> {
    let is_of_login = unverified_claims(token).is_none_or(|claims| claims.get(PRINCIPAL).is_some());
    unverified_validity(token)
        .filter(|_| !is_of_login && !super::pods::is_of_service_account(token))
}

impl Proxies {
    /// Signs dataplane or zone claims. All tokens of a principal have the same id, so one
    /// revocation ends its streams and refuses its logins.
    pub async fn log_in(
        &self,
        principal: &str,
        claims: Value,
        valid_for: Duration,
        peer: Option<SocketAddr>,
    ) -> Result<String, EnrollmentError> {
        let (Some(scope), Value::Object(mut claims)) = (KeyScope::of_claims(&claims), claims)
        else {
            return Err(SigningError::NotForProxy.into());
        };
        let id = uuid::Uuid::from_slice(&ikada_pki::sha256(principal.as_bytes())[..16])
            .unwrap_or_default()
            .to_string();
        let mut world = self.store.world();
        if self
            .authentication
            .tokens
            .revocations(&world, &scope)
            .contains(&id)
        {
            return Err(super::RenewalRejection::Revoked(id).into());
        }
        if scope == KeyScope::Zone && ZoneProxyKey::all(&world).is_empty() {
            self.create_zone_proxy_key(None).await?;
            world = self.store.linearizable().await?;
        }
        claims.insert(PRINCIPAL.to_owned(), principal.into());
        let key = self.signing_key(&world, &scope)?;
        let token = issue_with_id(&AnyClaims(claims), &key, id, valid_for, SystemTime::now())
            .map_err(SigningError::from)?;
        self.audit_issue(&scope, "a proxy proved its identity", &token, peer);
        Ok(token)
    }
}
