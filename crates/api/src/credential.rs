//! Keeps checking a user token while its request is open, so that a revocation also ends watches and waiting reads.

use crate::{auth::User, error::ApiError, state::ApiState, tokens};
use axum::{
    body::{Body, HttpBody},
    response::{IntoResponse, Response},
};
use futures::{StreamExt, stream};
use ikada_model::Kind;
use ikada_pki::token::KeyScope;
use ikada_world::World;
use std::{sync::Arc, time::Duration};

/// How often the token of a stream that sends nothing is checked.
const IDLE_CHECK: Duration = Duration::from_secs(1);

/// A token that was valid when it was last verified.
pub struct Credential {
    token: String,
    /// In seconds since 1970.
    expires: Option<u64>,
    /// The versions of the signing keys and of the revocation list at that time.
    versions: Vec<u64>,
}

fn versions(world: &World) -> Vec<u64> {
    let revocations = KeyScope::User.revocations_name();
    let decides = |name: &str| name == revocations || name.starts_with("user-token-signing-key");
    world.list(Kind::GlobalSecret).filter(|secret| decides(secret.name())).map(|secret| secret.version).collect()
}

impl Credential {
    /// Verifies a bearer token. The error is a 401.
    pub fn verify(state: &ApiState, token: &str) -> Result<(User, Credential), ApiError> {
        let world = state.replicator.world();
        let (user, expires) = tokens::authenticate(state, &world, token)?;
        Ok((user, Credential { token: token.to_owned(), expires, versions: versions(&world) }))
    }

    /// Verifies the signature again only if the result can be different.
    fn recheck(&mut self, state: &ApiState) -> Result<(), ApiError> {
        let is_expired = self.expires.is_some_and(|end| crate::now().seconds().unsigned_abs() >= end);
        if is_expired || self.versions != versions(&state.replicator.world()) {
            *self = Credential::verify(state, &self.token)?.1;
        }
        Ok(())
    }

    /// Replaces the response by a 401 if the token is no longer valid. A streamed body is cut off as soon as that happens.
    pub fn guard(mut self, state: Arc<ApiState>, response: Response) -> Response {
        if let Err(e) = self.recheck(&state) {
            return e.into_response();
        }
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        response.map(|body| {
            Body::from_stream(stream::try_unfold((self, state, body.into_data_stream()), |(mut credential, state, mut pieces)| async move {
                loop {
                    let next = tokio::time::timeout(IDLE_CHECK, pieces.next()).await;
                    // An error and not a regular end, so that a client cannot take a part of a backup for all of it.
                    credential.recheck(&state).map_err(|_| axum::Error::new("the user token is no longer valid"))?;
                    if let Ok(piece) = next {
                        return piece.transpose().map(|piece| piece.map(|piece| (piece, (credential, state, pieces))));
                    }
                }
            }))
        })
    }
}
