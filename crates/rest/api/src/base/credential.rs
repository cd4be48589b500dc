//! Verifies a token, and keeps checking it while its request is open, so that a revocation also
//! ends watches and waiting reads.

use crate::base::{auth::User, error::ApiError, state::ApiState};
use axum::{
    body::{Body, HttpBody},
    response::{IntoResponse, Response},
};
use futures::{StreamExt, stream};
use http::StatusCode;
use ikada_access::login::{Identity, LoginError, Provider, session};
use ikada_model::{Kind, now};
use ikada_pki::token::{
    KeyScope, Revocations, TokenError, UserClaims, VerificationKeys, unverified_claims, validate,
};
use ikada_world::{World, secrets};
use std::{sync::Arc, time::Duration};

/// The title of the errors of a login.
pub const LOGIN_TITLE: &str = "Could not log in";
/// How often the token of a stream that sends nothing is checked.
const IDLE_CHECK: Duration = Duration::from_secs(1);

/// A token that was valid when it was last verified: a user token, a session token, or a token of
/// the OIDC provider.
pub struct Credential {
    token: String,
    /// In seconds since 1970.
    pub expires: Option<u64>,
    /// The versions of the resources that its validity depended on at that time.
    versions: Vec<u64>,
    /// For a session, the token with which it was started.
    pasted: Option<Box<Credential>>,
}

fn versions(world: &World, token: &str) -> Vec<u64> {
    if let Some(key) = session::key_of(token) {
        return Vec::from_iter(world.get(&key).map(|session| session.version));
    }
    let revocations = KeyScope::User.revocations_name();
    let decides = |name: &str| name == revocations || name.starts_with("user-token-signing-key");
    world
        .list(Kind::GlobalSecret)
        .filter(|secret| decides(secret.name()))
        .map(|secret| secret.version)
        .collect()
}

/// The provider, if the token claims to be from it. Kuma's user tokens have no issuer.
fn issuer<'a>(state: &'a ApiState, token: &str) -> Option<&'a Provider> {
    state.options.oidc.as_deref().filter(|provider| {
        unverified_claims(token).is_some_and(|claims| claims["iss"] == provider.options().issuer)
    })
}

/// A secret that only this process knows.
struct NodeSecret([u8; 32]);

impl Default for NodeSecret {
    fn default() -> Self {
        NodeSecret(ikada_pki::random())
    }
}

/// The secrets that seal a session which cannot be stored. All nodes share the signing keys, which
/// come first, but a cluster need not have any.
fn sealing_secrets(state: &ApiState, world: &World) -> impl Iterator<Item = Vec<u8>> {
    let shared = signing_keys(world, &KeyScope::User).into_iter();
    let own = state.handler_state::<NodeSecret>().0.to_vec();
    shared.map(|(_, key)| key).chain([own])
}

/// A token that carries its session. It is `None` if the cryptographic library fails.
pub fn seal(state: &ApiState, pasted: &session::Pasted) -> Option<String> {
    let secret = sealing_secrets(state, &state.replicator.world()).next()?;
    pasted.seal(&secret)
}

/// The pasted token of a session that has not expired, whether it is stored or sealed.
fn find_pasted(state: &ApiState, world: &World, token: &str) -> Option<session::Pasted> {
    if token.starts_with(session::SEALED_PREFIX) {
        sealing_secrets(state, world).find_map(|key| session::Pasted::open(token, &key, seconds()))
    } else {
        session::find_pasted(world, token, seconds())
    }
}

impl Credential {
    /// Verifies a token. The error is a 401, or a 503 if that takes the provider or a quorum and
    /// there is none.
    pub async fn verify(state: &ApiState, token: &str) -> Result<(User, Credential), ApiError> {
        if session::key_of(token).is_some_and(|key| state.replicator.world().get(&key).is_none()) {
            // The login may have happened on another node a moment ago.
            state.fresh_world("Could not find the session").await?;
        }

        if state.options.oidc.is_some() {
            let pasted = find_pasted(state, &state.replicator.world(), token);
            let signed = pasted
                .as_ref()
                .map_or(token, |pasted| pasted.token.as_str());
            if let Some(provider) = issuer(state, signed) {
                // It is boxed, because every request would carry its state around.
                Box::pin(provider.fetch_keys_for(signed))
                    .await
                    .map_err(|e| login_error(&e))?;
            }
        }

        Credential::verify_with_known_keys(state, token)
    }

    /// Whether it is a session that was started with a pasted token.
    pub fn has_pasted_token(&self) -> bool {
        self.pasted.is_some()
    }

    fn verify_with_known_keys(
        state: &ApiState,
        token: &str,
    ) -> Result<(User, Credential), ApiError> {
        let world = state.replicator.world();
        if let Some(pasted) = find_pasted(state, &world, token) {
            let (user, inner) = Credential::verify_with_known_keys(state, &pasted.token)?;
            let credential = Credential {
                token: token.to_owned(),
                expires: Some(pasted.expires),
                versions: versions(&world, token),
                pasted: Some(Box::new(inner)),
            };
            return Ok((user, credential));
        }

        let logged_in = |identity: Identity| {
            (
                User::authenticated(identity.name, identity.groups),
                Some(identity.expires),
            )
        };
        let ended = || invalid("the session has expired or was ended: log in again".to_owned());
        let (user, expires) = if let Some(key) = session::key_of(token) {
            let found = state.options.oidc.as_ref().and_then(|provider| {
                session::find(&world, &key, &provider.options().issuer, seconds())
            });
            logged_in(found.ok_or_else(ended)?)
        } else if token.starts_with(session::SEALED_PREFIX) {
            return Err(ended());
        } else if let Some(provider) = issuer(state, token) {
            logged_in(provider.verify(token).map_err(|e| invalid(e.to_string()))?)
        } else {
            authenticate(state, &world, token)?
        };
        Ok((
            user,
            Credential {
                token: token.to_owned(),
                expires,
                versions: versions(&world, token),
                pasted: None,
            },
        ))
    }

    /// Whether another verification could have another result.
    fn is_outdated(&self, world: &World) -> bool {
        self.expires.is_some_and(|end| seconds() >= end)
            || self.versions != versions(world, &self.token)
            || self.pasted.as_ref().is_some_and(|it| it.is_outdated(world))
    }

    /// Verifies the signature again only if the result can be different.
    fn recheck(&mut self, state: &ApiState) -> Result<(), ApiError> {
        if self.is_outdated(&state.replicator.world()) {
            *self = Credential::verify_with_known_keys(state, &self.token)?.1;
        }
        Ok(())
    }

    /// Replaces the response by a 401 if the token is no longer valid. A streamed body is cut off
    /// as soon as that happens.
    pub fn guard(mut self, state: Arc<ApiState>, response: Response) -> Response {
        if let Err(e) = self.recheck(&state) {
            return e.into_response();
        }
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        response.map(|body| {
            Body::from_stream(stream::try_unfold(
                (self, state, body.into_data_stream()),
                |(mut credential, state, mut pieces)| async move {
                    loop {
                        let next = tokio::time::timeout(IDLE_CHECK, pieces.next()).await;
                        // An error and not a regular end, so that a client cannot take a part of a
                        // backup for all of it.
                        credential
                            .recheck(&state)
                            .map_err(|_| axum::Error::new("the user token is no longer valid"))?;
                        if let Ok(piece) = next {
                            return piece.transpose().map(|piece| {
                                piece.map(|piece| (piece, (credential, state, pieces)))
                            });
                        }
                    }
                },
            ))
        })
    }
}

/// Name and data of the keys of a scope.
pub fn signing_keys(world: &World, scope: &KeyScope) -> Vec<(String, Vec<u8>)> {
    let (kind, mesh) = match scope {
        KeyScope::Dataplane { mesh } => (Kind::Secret, mesh.as_str()),
        _ => (Kind::GlobalSecret, ""),
    };
    let named = world
        .list_in(kind, mesh)
        .filter(|r| scope.serial_of(r.name()).is_some());
    named
        .filter_map(|r| Some((r.name().to_owned(), secrets::data(r)?)))
        .collect()
}

fn invalid(detail: String) -> ApiError {
    ApiError::new(
        StatusCode::UNAUTHORIZED,
        "Invalid authentication data",
        detail,
    )
}

/// Why a user token was rejected, in words for its holder. Expiry and revocation are checked after
/// the signature, so only the holder of a real token learns of them.
fn cause_of(error: &TokenError, token: &str) -> &'static str {
    let scope = unverified_claims(token).and_then(|claims| KeyScope::of_claims(&claims));
    let is_for_others = scope.is_some_and(|scope| scope != KeyScope::User);
    match error {
        TokenError::Revoked => "the token was revoked: ask for a new one",
        TokenError::Parse(text) if text.ends_with("token is expired") => {
            "the token has expired: ask for a new one"
        }
        TokenError::Parse(text) if text.ends_with("token is not valid yet") => {
            "the token is not valid yet: check the clocks of the nodes"
        }
        _ if is_for_others => "the token is for a proxy or a zone: use a user token",
        TokenError::SigningKeyNotFound { .. } => {
            "the token's signing key is unknown here: it was removed, or the token is from another \
             control plane"
        }
        TokenError::Parse(text) if text.starts_with("token is malformed") => {
            "the token is cut off or is no JWT: copy all of it"
        }
        TokenError::Parse(_) | TokenError::Denied(_) => {
            "the token's signature does not match: it is cut off, was changed, or is from another \
             control plane"
        }
    }
}

/// The user of a bearer token, and when the token expires. The error is a 401.
fn authenticate(
    state: &ApiState,
    world: &World,
    token: &str,
) -> Result<(User, Option<u64>), ApiError> {
    let refused = |why: &dyn std::fmt::Display, cause: &str| {
        tracing::info!(target: "ikada_api::tokens", reason = %why, "a user token was refused");
        invalid(cause.to_owned())
    };
    let o = &state.options;
    let stored = if o.user_token_secrets {
        signing_keys(world, &KeyScope::User)
    } else {
        Vec::new()
    };
    let mut verification = VerificationKeys::from_secrets(
        KeyScope::User,
        stored.iter().map(|(n, d)| (n.as_str(), d.as_slice())),
    );
    for (kid, pem) in &o.user_token_public_keys {
        verification
            .add_static(kid, pem.as_bytes())
            .map_err(|e| refused(&e, "a public key in the node's settings is invalid"))?;
    }
    let mut revoked = Revocations::default();
    let list = world
        .find(Kind::GlobalSecret, "", &KeyScope::User.revocations_name())
        .and_then(|r| secrets::data(r));
    if let Some(data) = list {
        revoked.add(&data);
    }
    let valid = validate::<UserClaims>(token, &verification, &revoked, now().system_time())
        .map_err(|e| refused(&e, cause_of(&e, token)))?;
    Ok((
        User::authenticated(valid.claims.name, valid.claims.groups),
        valid.expires,
    ))
}

/// The current time in seconds since 1970.
pub fn seconds() -> u64 {
    now().seconds().unsigned_abs()
}

/// The response to a failure of the provider or of its token.
pub fn login_error(error: &LoginError) -> ApiError {
    let status = if matches!(error, LoginError::Rejected(_)) {
        StatusCode::UNAUTHORIZED
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    ApiError::new(status, LOGIN_TITLE, error.to_string())
}
