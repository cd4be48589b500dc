//! The built-ins `io.jwt.*` that decode and verify. A key is a secret, a certificate or a public
//! key in PEM, a JWK, or a JWKS.

use super::{
    builtins::{Function, text},
    clock,
};
use aws_lc_rs::{
    hmac,
    signature::{
        self as s, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use regorus::Value;
use serde_json::{Value as Json, json};
use x509_parser::{pem::parse_x509_pem, prelude::FromDer, x509::SubjectPublicKeyInfo};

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

enum Algorithm {
    Mac(hmac::Algorithm),
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

fn algorithm(name: &str) -> Option<Algorithm> {
    Some(match name {
        "HS256" => Algorithm::Mac(hmac::HMAC_SHA256),
        "HS384" => Algorithm::Mac(hmac::HMAC_SHA384),
        "HS512" => Algorithm::Mac(hmac::HMAC_SHA512),
        "RS256" => Algorithm::Rsa(&s::RSA_PKCS1_2048_8192_SHA256),
        "RS384" => Algorithm::Rsa(&s::RSA_PKCS1_2048_8192_SHA384),
        "RS512" => Algorithm::Rsa(&s::RSA_PKCS1_2048_8192_SHA512),
        "PS256" => Algorithm::Rsa(&s::RSA_PSS_2048_8192_SHA256),
        "PS384" => Algorithm::Rsa(&s::RSA_PSS_2048_8192_SHA384),
        "PS512" => Algorithm::Rsa(&s::RSA_PSS_2048_8192_SHA512),
        "ES256" => Algorithm::Curve(&s::ECDSA_P256_SHA256_FIXED),
        "ES384" => Algorithm::Curve(&s::ECDSA_P384_SHA384_FIXED),
        "ES512" => Algorithm::Curve(&s::ECDSA_P521_SHA512_FIXED),
        "EdDSA" => Algorithm::Curve(&s::ED25519),
        _ => return None,
    })
}

/// A public key is never used as a secret, whatever algorithm a token names.
enum Key {
    Secret(Vec<u8>),
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// The `subjectPublicKey` of X.509.
    Public(Vec<u8>),
}

fn bytes(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

fn of_jwk(jwk: &Json) -> Option<Key> {
    let part = |name: &str| bytes(jwk[name].as_str()?);
    let number = |name: &str| {
        part(name).map(|digits| digits.into_iter().skip_while(|digit| *digit == 0).collect())
    };
    Some(match jwk["kty"].as_str()? {
        "oct" => Key::Secret(part("k")?),
        "RSA" => Key::Rsa(RsaPublicKeyComponents {
            n: number("n")?,
            e: number("e")?,
        }),
        "EC" => Key::Public([vec![4], part("x")?, part("y")?].concat()),
        "OKP" => Key::Public(part("x")?),
        _ => return None,
    })
}

fn of_pem(text: &str) -> Option<Key> {
    let (_, pem) = parse_x509_pem(text.trim().as_bytes()).ok()?;
    Some(Key::Public(match pem.label.as_str() {
        "CERTIFICATE" => pem
            .parse_x509()
            .ok()?
            .public_key()
            .subject_public_key
            .data
            .to_vec(),
        "PUBLIC KEY" => SubjectPublicKeyInfo::from_der(&pem.contents)
            .ok()?
            .1
            .subject_public_key
            .data
            .to_vec(),
        _ => return None,
    }))
}

struct Token<'a> {
    header: Json,
    payload: &'a str,
    /// The header and the payload as they are signed.
    message: &'a [u8],
    signature: Vec<u8>,
}

impl<'a> Token<'a> {
    fn parse(text: &'a str) -> Option<Token<'a>> {
        let (message, signature) = text.rsplit_once('.')?;
        let (header, payload) = message
            .split_once('.')
            .filter(|(_, payload)| !payload.contains('.'))?;
        Some(Token {
            header: object(header)?,
            payload,
            message: message.as_bytes(),
            signature: bytes(signature)?,
        })
    }

    /// The keys in a text that may have signed it. If one has the token's `kid`, the others are not
    /// tried.
    fn candidates(&self, text: &str, algorithm: &str) -> Option<Vec<Key>> {
        let Ok(set) = serde_json::from_str::<Json>(text) else {
            return Some(vec![of_pem(text)?]);
        };
        let all = set["keys"]
            .as_array()
            .map_or(std::slice::from_ref(&set), Vec::as_slice);
        let is_named = |jwk: &Json| jwk["kid"].is_string() && jwk["kid"] == self.header["kid"];
        let has_named = all.iter().any(is_named);
        let fits = |jwk: &&Json| {
            (!has_named || is_named(jwk))
                && jwk["alg"].as_str().is_none_or(|own| own == algorithm)
                && jwk["use"] != "enc"
        };
        Some(all.iter().filter(fits).filter_map(of_jwk).collect())
    }

    fn is_signed(&self, algorithm_name: &str, keys: &[Key]) -> bool {
        let message = self.message;
        let signature = self.signature.as_slice();
        keys.iter()
            .any(|key| match (algorithm(algorithm_name), key) {
                (Some(Algorithm::Mac(mac)), Key::Secret(secret)) => {
                    hmac::verify(&hmac::Key::new(mac, secret), message, signature).is_ok()
                }
                (Some(Algorithm::Rsa(rsa)), Key::Rsa(components)) => {
                    components.verify(rsa, message, signature).is_ok()
                }
                (Some(Algorithm::Rsa(rsa)), Key::Public(key)) => UnparsedPublicKey::new(rsa, key)
                    .verify(message, signature)
                    .is_ok(),
                (Some(Algorithm::Curve(curve)), Key::Public(key)) => {
                    UnparsedPublicKey::new(curve, key)
                        .verify(message, signature)
                        .is_ok()
                }
                _ => false,
            })
    }
}

fn object(part: &str) -> Option<Json> {
    serde_json::from_slice(&bytes(part)?)
        .ok()
        .filter(Json::is_object)
}

fn decode(args: &[Value]) -> Option<Value> {
    let token = Token::parse(text(args, 0)?)?;
    let signature: String = token
        .signature
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    Some(Json::Array(vec![token.header, object(token.payload)?, signature.into()]).into())
}

fn verify(algorithm: &str, args: &[Value]) -> Option<Value> {
    let token = Token::parse(text(args, 0)?)?;
    let key = text(args, 1)?;
    let keys = if algorithm.starts_with("HS") {
        vec![Key::Secret(key.into())]
    } else {
        token.candidates(key, algorithm)?
    };
    Some(token.is_signed(algorithm, &keys).into())
}

fn decode_verify(args: &[Value]) -> Option<Value> {
    let token = Token::parse(text(args, 0)?)?;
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
                drop(texts.insert(name, &**value.as_string().ok()?))
            }
            _ => return None,
        }
    }
    let algorithm = token.header["alg"].as_str().unwrap_or_default();
    let keys = match (texts.get("cert"), texts.get("secret")) {
        (Some(cert), None) => token.candidates(cert, algorithm)?,
        (None, Some(secret)) if !secret.is_empty() => vec![Key::Secret(secret.as_bytes().into())],
        _ => return None,
    };
    let invalid = || Some(json!([false, {}, {}]).into());
    if texts.get("alg").is_some_and(|wanted| *wanted != algorithm)
        || token.header.get("crit").is_some()
        || !token.is_signed(algorithm, &keys)
    {
        return invalid();
    }
    let claims = object(token.payload)?;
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
