//! Issues and renews the tokens of enrolled proxies.
//!
//! Only a token with the claim `RenewFor` is renewed, so every other token still expires when its
//! issuer said. A renewal keeps the token's id and claims. One revocation therefore ends the
//! enrollment token, every token that was exchanged for it, and every stolen copy. The first
//! renewal also binds the token to one proxy's name, and to the names of that proxy's clones.

use super::{AuthError, zone_proxy_keys::ZoneProxyKey};
use crate::{Proxies, Proxy, secret_data};
use ikada_access::lifetimes::Limit;
use ikada_enroll::check_in::{ENROLLED_FOR, RENEW_FOR, may_renew_as};
use ikada_model::{Kind, ProxyId, ProxyKind, ident::name_error};
use ikada_pki::token::{Claims, KeyScope, SigningKey, issue_with_id, unverified_claims};
use ikada_world::{ProposeError, World};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

const NAME: &str = "Name";

#[derive(Debug, thiserror::Error)]
pub enum EnrollmentError {
    #[error(transparent)]
    Rejected(#[from] RenewalRejection),
    #[error(transparent)]
    CannotSign(#[from] SigningError),
    #[error(transparent)]
    Store(#[from] ProposeError),
}

/// Why a token is not renewed, or not issued for a login.
#[derive(Debug, thiserror::Error)]
pub enum RenewalRejection {
    #[error("the token is malformed")]
    Malformed,
    #[error("the token is not for a proxy")]
    NotForProxy,
    #[error(transparent)]
    Invalid(AuthError),
    #[error("only tokens from `ikadactl enroll` are renewed")]
    NotEnrolled,
    #[error("the token is not valid for a proxy of this name")]
    OtherName,
    #[error("its token id {0} is revoked")]
    Revoked(String),
}

/// Why this control plane cannot sign a token.
#[derive(Debug, thiserror::Error)]
pub enum SigningError {
    #[error("these are not the claims of a proxy")]
    NotForProxy,
    #[error(
        "this control plane does not sign such tokens: see enableIssuer and useSecrets in \
         dpServer.authn"
    )]
    Disabled,
    #[error("there is no mesh {0:?}")]
    NoMesh(String),
    #[error("there is no signing key for this token")]
    NoKey,
    #[error("this node signs no token while its clock is doubtful: {0}")]
    DoubtfulClock(String),
    #[error(transparent)]
    Pki(#[from] ikada_pki::Error),
    #[error(transparent)]
    KeyGeneration(#[from] tokio::task::JoinError),
}

#[derive(Serialize, Deserialize)]
pub(super) struct AnyClaims(pub Map<String, Value>);

impl Claims for AnyClaims {}

/// The name that a verified token of an enrolled proxy is bound to.
pub(crate) fn bound_name(token: &str) -> Option<String> {
    let claims = unverified_claims(token).filter(|claims| claims.get(RENEW_FOR).is_some())?;
    claims[NAME]
        .as_str()
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
}

/// The start and the end of a renewable token's life, in seconds since 1970.
pub(crate) fn renewable_validity(token: &str) -> Option<(i64, i64)> {
    let claims = unverified_claims(token).filter(|claims| claims[RENEW_FOR].is_u64())?;
    claims["iat"].as_i64().zip(claims["exp"].as_i64())
}

impl Proxies {
    pub(super) fn signing_key(
        &self,
        world: &World,
        scope: &KeyScope,
    ) -> Result<SigningKey, SigningError> {
        // The proxy would replace its token with one that the other nodes reject.
        if let Some(reason) = self.store.fitness().doubtful_clock {
            return Err(SigningError::DoubtfulClock(reason));
        }

        let required = self.required();
        let key = match scope {
            KeyScope::Dataplane { mesh }
                if required.dataplane_token_secrets && required.issues_dataplane_tokens =>
            {
                world
                    .mesh(mesh)
                    .ok_or_else(|| SigningError::NoMesh(mesh.clone()))?;
                let stored = world
                    .list_in(Kind::Secret, mesh)
                    .filter(|secret| scope.serial_of(secret.name()).is_some());
                let stored: Vec<_> = stored
                    .filter_map(|secret| Some((secret.name(), secret_data(secret)?)))
                    .collect();
                SigningKey::latest(
                    scope,
                    stored.iter().map(|(name, data)| (*name, data.as_slice())),
                )
            }
            KeyScope::Zone if required.zone_token_secrets && required.issues_zone_tokens => {
                ZoneProxyKey::all(world)
                    .last()
                    .map(|key| SigningKey::parse(&key.id, key.pem()))
                    .transpose()
            }
            _ => return Err(SigningError::Disabled),
        };
        key?.ok_or(SigningError::NoKey)
    }

    /// Issues the token of an enrollment, from dataplane or zone claims.
    pub async fn enroll(
        &self,
        claims: Value,
        valid_for: Duration,
        renew_for: Duration,
    ) -> Result<String, EnrollmentError> {
        let (Some(scope), Value::Object(mut claims)) = (KeyScope::of_claims(&claims), claims)
        else {
            return Err(SigningError::NotForProxy.into());
        };
        if scope == KeyScope::Zone
            && ZoneProxyKey::all(&*self.store.linearizable().await?).is_empty()
        {
            self.create_zone_proxy_key(None).await?;
        }
        claims.insert(RENEW_FOR.to_owned(), renew_for.as_secs().into());
        claims.insert(ENROLLED_FOR.to_owned(), valid_for.as_secs().into());
        let key = self.signing_key(&*self.store.linearizable().await?, &scope)?;
        let token = issue_with_id(
            &AnyClaims(claims),
            &key,
            uuid::Uuid::new_v4().to_string(),
            valid_for,
            SystemTime::now(),
        )
        .map_err(SigningError::from)?;

        self.record_enrollment(&scope, &token).await;
        Ok(token)
    }

    /// The name of an enrolled proxy whose token has an older key than the newest. It is renewed
    /// without asking.
    pub fn name_to_renew(&self, token: &str) -> Option<String> {
        bound_name(token).filter(|_| self.has_old_key(token))
    }

    /// Renews a valid token for the proxy `name`, with the newest signing key and at most the
    /// lifetime `limit`.
    pub fn renew(
        &self,
        token: &str,
        name: &str,
        limit: Limit,
        peer: Option<SocketAddr>,
    ) -> Result<String, EnrollmentError> {
        let world = self.store.world();
        let claims = unverified_claims(token).ok_or(RenewalRejection::Malformed)?;
        let scope = KeyScope::of_claims(&claims).ok_or(RenewalRejection::NotForProxy)?;
        let tokens = &self.authentication.tokens;
        let attempt = self.authentication.attempt(&world, Some(token));
        let verified = match &scope {
            KeyScope::Dataplane { mesh } => tokens
                .dataplane_token(&attempt, &mesh.as_str().into())
                .map(drop),
            KeyScope::Zone => tokens.zone_token(&attempt).map(drop),
            KeyScope::User => return Err(RenewalRejection::NotForProxy.into()),
        };
        verified.map_err(RenewalRejection::Invalid)?;
        let id = claims["jti"]
            .as_str()
            .filter(|id| !id.is_empty())
            .map(str::to_owned);
        let (id, life) = id
            .zip(claims[RENEW_FOR].as_u64())
            .ok_or(RenewalRejection::NotEnrolled)?;
        if name_error(name).is_some()
            || bound_name(token).is_some_and(|bound| !may_renew_as(&bound, name))
        {
            return Err(RenewalRejection::OtherName.into());
        }
        let mut claims = claims.as_object().cloned().unwrap_or_default();
        claims.retain(|claim, _| !["exp", "nbf", "iat", "jti"].contains(&claim.as_str()));
        claims.insert(NAME.to_owned(), name.into());
        let key = self.signing_key(&world, &scope)?;
        let life = limit.shorten(Duration::from_secs(life));
        let renewed = issue_with_id(&AnyClaims(claims), &key, id, life, SystemTime::now())
            .map_err(SigningError::from)?;
        let reason = if bound_name(token).is_none() {
            "an enrollment token was exchanged"
        } else {
            "a token was renewed"
        };
        self.audit_issue(&scope, reason, &renewed, peer);
        self.record_renewal(&scope, name, &renewed);
        Ok(renewed)
    }

    /// `ikada-dp` renews its token over the connection of its stream, so the node that has the
    /// stream knows with which token it would reconnect.
    fn record_renewal(&self, scope: &KeyScope, name: &str, renewed: &str) {
        for proxy in self.connected_as(scope, name) {
            let mut validity = proxy.renewable_validity.lock();
            *validity = validity.and(renewable_validity(renewed));
            drop(validity);
            self.insight_changed(&proxy);
        }
    }

    /// The connected proxies that a token of this scope and name can be for.
    pub(super) fn connected_as(&self, scope: &KeyScope, name: &str) -> Vec<Arc<Proxy>> {
        let (mesh, kinds): (&str, &[ProxyKind]) = match scope {
            KeyScope::Dataplane { mesh } => (mesh.as_str(), &[ProxyKind::Dataplane]),
            _ => ("", &[ProxyKind::Ingress, ProxyKind::Egress]),
        };
        let ids = kinds.iter().map(|kind| ProxyId {
            kind: *kind,
            mesh: mesh.into(),
            name: name.into(),
        });
        ids.filter_map(|id| self.connected(&id)).collect()
    }
}
