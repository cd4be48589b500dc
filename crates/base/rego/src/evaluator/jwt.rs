//! The built-ins `io.jwt.*` that decode and verify. A key is a secret, a certificate or a public
//! key in PEM, a JWK, or a JWKS.

use super::{
    builtins::{Function, text},
    clock,
};
use ikada_pki::jwt::{Algorithm, Jwt, Key};
use regorus::Value;
use serde_json::{Value as Json, json};

pub(super) const FUNCTIONS: &[(&str, u8, Function)] = &[
    ("io.jwt.decode", 1, decode),
    ("io.jwt.decode_verify", 2, decode_verify),
    ("io.jwt.verify_hs256", 2, |args| verify("HS256", args)),
    ("io.jwt.verify_hs384", 2, |args| verify("HS384", args)),
    ("io.jwt.verify_hs512", 2, |args| verify("HS512", args)),
    ("io.jwt.verify_rs256", 2, |args| verify("RS256", args)),
    ("io.jwt.verify_rs384", 2, |args| verify("RS384", args)),
    ("io.jwt.verify_rs512", 2, |args| verify("RS512", args)),
    ("io.jwt.verify_ps256", 2, |args| verify("PS256", args)),
    ("io.jwt.verify_ps384", 2, |args| verify("PS384", args)),
    ("io.jwt.verify_ps512", 2, |args| verify("PS512", args)),
    ("io.jwt.verify_es256", 2, |args| verify("ES256", args)),
    ("io.jwt.verify_es384", 2, |args| verify("ES384", args)),
    ("io.jwt.verify_es512", 2, |args| verify("ES512", args)),
    ("io.jwt.verify_eddsa", 2, |args| verify("EdDSA", args)),
];

/// Returns the keys in a text that may have signed a token. If one has the token's `kid`, the
/// others are not tried.
fn candidates(token: &Jwt<'_>, text: &str, algorithm: &str) -> Option<Vec<Key>> {
    let Ok(set) = serde_json::from_str::<Json>(text) else {
        return Some(vec![Key::from_pem(text)?]);
    };
    let all = set["keys"]
        .as_array()
        .map_or(std::slice::from_ref(&set), Vec::as_slice);
    let is_named = |jwk: &Json| token.key_id().is_some_and(|id| jwk["kid"] == id);
    let has_named = all.iter().any(is_named);
    let fits = |jwk: &&Json| {
        (!has_named || is_named(jwk)) && jwk["alg"].as_str().is_none_or(|own| own == algorithm)
    };
    Some(all.iter().filter(fits).filter_map(Key::from_jwk).collect())
}

fn is_signed(token: &Jwt<'_>, algorithm: &str, keys: &[Key]) -> bool {
    Algorithm::named(algorithm)
        .is_some_and(|algorithm| keys.iter().any(|key| token.is_signed_by(key, algorithm)))
}

fn decode(args: &[Value]) -> Option<Value> {
    let token = Jwt::parse(text(args, 0)?)?;
    let signature: String = token
        .signature
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let claims = token.claims()?;
    Some(Json::Array(vec![token.header, claims, signature.into()]).into())
}

fn verify(algorithm: &str, args: &[Value]) -> Option<Value> {
    let token = Jwt::parse(text(args, 0)?)?;
    let key = text(args, 1)?;
    let keys = if algorithm.starts_with("HS") {
        vec![Key::Secret(key.into())]
    } else {
        candidates(&token, key, algorithm)?
    };
    Some(is_signed(&token, algorithm, &keys).into())
}

fn decode_verify(args: &[Value]) -> Option<Value> {
    let token = Jwt::parse(text(args, 0)?)?;
    let constraints = args.get(1)?;
    let mut texts = std::collections::BTreeMap::new();
    let mut now = clock::now() as f64;
    for (name, value) in constraints.as_object().ok()?.iter() {
        match &**name.as_string().ok()? {
            "time" => {
                now = value
                    .as_i64()
                    .map(|nanos| nanos as f64)
                    .or_else(|_| value.as_f64())
                    .ok()?
            }
            name @ ("cert" | "secret" | "alg" | "iss" | "aud") => {
                texts.insert(name, &**value.as_string().ok()?);
            }
            _ => return None,
        }
    }
    let algorithm = token.algorithm_name();
    let keys = match (texts.get("cert"), texts.get("secret")) {
        (Some(cert), None) => candidates(&token, cert, algorithm)?,
        (None, Some(secret)) if !secret.is_empty() => vec![Key::Secret(secret.as_bytes().into())],
        _ => return None,
    };
    let invalid = || Some(json!([false, {}, {}]).into());
    if texts.get("alg").is_some_and(|wanted| *wanted != algorithm)
        || token.has_critical_extensions()
        || !is_signed(&token, algorithm, &keys)
    {
        return invalid();
    }
    let claims = token.claims()?;
    let is_for_us = match (claims.get("aud"), texts.get("aud")) {
        (Some(Json::Array(audiences)), Some(own)) => {
            audiences.iter().any(|audience| audience == own)
        }
        (Some(audience), Some(own)) => audience == own,
        (audience, own) => audience.is_none() && own.is_none(),
    };
    let holds = |claim: &str, test: fn(f64, f64) -> bool| {
        claims
            .get(claim)
            .is_none_or(|at| at.as_f64().is_some_and(|at| test(now / 1e9, at)))
    };
    let is_current = holds("exp", |now, end| now < end) && holds("nbf", |now, start| now >= start);
    if !is_for_us
        || !is_current
        || texts
            .get("iss")
            .is_some_and(|issuer| claims["iss"] != *issuer)
    {
        return invalid();
    }
    Some(Json::Array(vec![true.into(), token.header, claims]).into())
}
