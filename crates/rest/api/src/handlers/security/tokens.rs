//! `POST /tokens/…`: issues dataplane, zone and user tokens.

use crate::base::{
    auth::Action,
    body,
    call::Call,
    credential::signing_keys,
    error::{ApiError, Parameter, title},
    reply::{Content, Describe, Json, Prepared, Schemas, Unparsed},
};
use http::StatusCode;
use ikada_api_types::tokens::{DataplaneTokenRequest, UserTokenRequest, ZoneTokenRequest};
use ikada_model::{ProxyKind, go, now};
use ikada_pki::token::{
    Claims, DataplaneClaims, KeyScope, SigningKey, TokenError, UserClaims, ZoneClaims, issue,
};
use std::time::Duration;

/// Life of tokens that do not say: ten years.
const DEFAULT_LIFE: Duration = Duration::from_secs(87_600 * 3600);
const INVALID: &str = "Invalid request";
const NOT_ISSUED: &str = "Could not issue a token";

/// A token as plain text.
pub struct Token;

impl Describe for Token {
    fn describe(_: &mut Schemas) -> Vec<Content> {
        let description = Some(
            "The request is invalid. The body is the usual error, or empty if the request cannot \
             be decoded.",
        );
        vec![
            Content::other("text/plain"),
            Content {
                description,
                ..Content::other("").with_status(StatusCode::BAD_REQUEST)
            },
        ]
    }
}

/// What an undecodable body gets: 400 without a body.
fn undecodable() -> Prepared<Token> {
    body::with_type(StatusCode::BAD_REQUEST, "application/json", Vec::new()).into()
}

/// The lifetime that was asked for, or else the default within the limit.
fn life(call: &Call, text: &str, found: &mut Vec<Parameter>) -> Duration {
    let limit = call.state.options.token_lifetimes.valid_for;
    if text.is_empty() {
        return limit.shorten(DEFAULT_LIFE);
    }
    match go::parse_duration(text) {
        Ok(nanos) => {
            let life = Duration::from_nanos(u64::try_from(nanos).unwrap_or(0));
            found.extend(
                limit
                    .check(life)
                    .err()
                    .map(|too_long| Parameter::new("validFor", too_long.to_string())),
            );
            life
        }
        Err(e) => {
            found.push(Parameter::new("validFor", format!("is invalid: {e}")));
            Duration::ZERO
        }
    }
}

fn refuse_if(found: Vec<Parameter>) -> Result<(), ApiError> {
    if found.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid(INVALID, found))
    }
}

/// `POST /tokens/dataplane`
pub async fn dataplane(
    call: Call,
    body: Unparsed<Json<DataplaneTokenRequest>>,
) -> Result<Prepared<Token>, ApiError> {
    let Ok(rq) = body.parse() else {
        return Ok(undecodable());
    };
    let mut found = Vec::new();
    if rq.mesh.is_empty() {
        found.push(Parameter::new("mesh", "cannot be empty"));
    }
    if let Err(e) = rq.proxy_type.parse::<ProxyKind>()
        && !matches!(rq.proxy_type.as_str(), "sidecar" | "gateway")
    {
        found.push(Parameter::new("type", e.to_string()));
    }
    let life = life(&call, &rq.valid_for, &mut found);
    refuse_if(found)?;
    let scope = KeyScope::Dataplane {
        mesh: rq.mesh.clone(),
    };
    let claims = DataplaneClaims {
        name: rq.name,
        mesh: rq.mesh,
        tags: rq.tags,
        proxy_type: rq.proxy_type,
        workload: rq.workload,
        labels: rq.labels,
        addresses: Vec::new(),
        only_calls: false,
    };
    sign(
        &call,
        Action::DataplaneToken(Some(&claims)),
        call.state.options.dataplane_token_issuer,
        &scope,
        &claims,
        life,
    )
    .await
}

/// `POST /tokens/zone`
pub async fn zone(
    call: Call,
    body: Unparsed<Json<ZoneTokenRequest>>,
) -> Result<Prepared<Token>, ApiError> {
    let Ok(mut rq) = body.parse() else {
        return Ok(undecodable());
    };
    // Kuma 3.0 sends no scope, because only its control planes use zone tokens. A token for all
    // zones is too strong to be a default.
    if rq.scope.is_none() && !rq.zone.is_empty() {
        rq.scope = Some(vec!["cp".to_owned()]);
    }
    call.caller.require(Action::ZoneToken {
        zone: &rq.zone,
        scope: rq.scope.as_deref().unwrap_or_default(),
    })?;
    let mut found = Vec::new();
    if rq.scope.is_none() {
        found.push(Parameter::new("scope", "cannot be empty"));
    } else if rq.renewable && rq.scope.as_ref().is_some_and(|scope| *scope != ["cp"]) {
        found.push(Parameter::new("renewable", "needs the scope cp alone"));
    }
    let life = life(&call, &rq.valid_for, &mut found);
    refuse_if(found)?;
    let claims = ZoneClaims {
        zone: rq.zone,
        scope: rq.scope.unwrap_or_default(),
        renew_for: rq.renewable.then_some(life.as_secs()),
    };
    sign(
        &call,
        Action::ZoneToken {
            zone: &claims.zone,
            scope: &claims.scope,
        },
        call.state.options.zone_token_issuer,
        &KeyScope::Zone,
        &claims,
        life,
    )
    .await
}

/// `POST /tokens/user`
pub async fn user(
    call: Call,
    body: Unparsed<Json<UserTokenRequest>>,
) -> Result<Prepared<Token>, ApiError> {
    let Ok(rq) = body.parse() else {
        return Ok(undecodable());
    };
    let mut found = Vec::new();
    if rq.name.is_empty() {
        found.push(Parameter::new("name", "cannot be empty"));
    }
    let mut span = Duration::ZERO;
    if rq.valid_for.is_empty() {
        found.push(Parameter::new("validFor", "cannot be empty"));
    } else {
        let before = found.len();
        span = life(&call, &rq.valid_for, &mut found);
        if span.is_zero() && found.len() == before {
            found.push(Parameter::new("validFor", "cannot be empty or nil"));
        }
    }
    refuse_if(found)?;
    let claims = UserClaims {
        name: rq.name,
        groups: rq.groups,
    };
    sign(
        &call,
        Action::UserTokenFor(&claims),
        call.state.options.user_token_issuer,
        &KeyScope::User,
        &claims,
        span,
    )
    .await
}

fn invalid_key(scope: &KeyScope) -> ApiError {
    let detail = format!(
        "the newest secret {}-<number> holds no RSA private key: restore it, or set its data to \
         the output of `ikadactl generate signing-key`",
        scope.prefix()
    );
    ApiError::new(StatusCode::CONFLICT, NOT_ISSUED, detail)
}

async fn sign<C: Claims>(
    call: &Call,
    action: Action<'_>,
    issuer: bool,
    scope: &KeyScope,
    claims: &C,
    life: Duration,
) -> Result<Prepared<Token>, ApiError> {
    call.caller.require(action)?;
    if !issuer {
        const OFF: &str = "issuing tokens using the control plane is disabled.";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, NOT_ISSUED, OFF));
    }
    let world = call.state.fresh_world(title::GET).await?;
    // This node may not have applied the deletion of a binding before.
    call.caller.require(action)?;
    let keys = signing_keys(&world, scope);
    let key = SigningKey::latest(scope, keys.iter().map(|(n, d)| (n.as_str(), d.as_slice())))
        .map_err(|_| invalid_key(scope))?;
    let Some(key) = key else {
        let e = TokenError::signing_key_not_found(scope, "1");
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "Signing Key not found",
            e.to_string(),
        ));
    };
    let token = issue(claims, &key, life, now().system_time())
        .map_err(|e| ApiError::internal(NOT_ISSUED, e))?;
    call.caller.record_token(&action, &token);
    Ok(body::with_type(StatusCode::OK, "text/plain", token.into_bytes()).into())
}
