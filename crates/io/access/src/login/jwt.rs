//! The signatures of the provider's JWTs. Only algorithms with a private key count, because the
//! provider's keys are public.

use ikada_pki::jwt::{Algorithm, Jwt, Key};
use serde_json::Value;

/// The largest token, in bytes.
const MAX_TOKEN: usize = 64 << 10;
/// The most keys that are tried for one token.
const MAX_CANDIDATES: usize = 10;

/// Why a JWT is not one that the provider has signed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    #[error("it is not a signed JWT of at most 64 KiB")]
    Malformed,
    #[error(
        "the algorithm {0:?} is not supported; have the provider sign with RSA, ECDSA or Ed25519"
    )]
    Algorithm(String),
    #[error("its signing key is unknown")]
    UnknownKey,
    #[error("its signature is wrong")]
    Signature,
}

/// A signing key of the provider.
pub struct PublicKey {
    id: Option<String>,
    /// An RSA key has none.
    curve: Option<String>,
    key: Key,
}

impl PublicKey {
    /// Reads a JWK. It is `None` for a key that is symmetric, is meant for encryption, or has an
    /// unknown type.
    pub fn from_jwk(jwk: &Value) -> Option<PublicKey> {
        let key = Key::from_jwk(jwk)?;
        let curve = match key {
            Key::Secret(_) => return None,
            Key::Rsa(_) => None,
            Key::Public(_) => Some(jwk["crv"].as_str()?.to_owned()),
        };
        Some(PublicKey {
            id: jwk["kid"].as_str().map(str::to_owned),
            curve,
            key,
        })
    }

    fn may_have_signed(&self, token: &Jwt<'_>, algorithm: Algorithm) -> bool {
        let ids = self.id.as_deref().zip(token.key_id());
        self.curve.as_deref() == algorithm.curve() && ids.is_none_or(|(own, wanted)| own == wanted)
    }
}

fn asymmetric_algorithm(name: &str) -> Result<Algorithm, JwtError> {
    // Newer providers name the curve in place of EdDSA.
    Algorithm::named(if name == "Ed25519" { "EdDSA" } else { name })
        .filter(|algorithm| !algorithm.is_symmetric())
        .ok_or_else(|| JwtError::Algorithm(name.chars().take(20).collect()))
}

/// The claims of a token that one of these keys has signed. None of the claims is checked.
pub fn signed_claims(token: &str, keys: &[PublicKey]) -> Result<Value, JwtError> {
    if token.len() > MAX_TOKEN {
        return Err(JwtError::Malformed);
    }
    let token = Jwt::parse(token)
        .filter(|token| !token.has_critical_extensions())
        .ok_or(JwtError::Malformed)?;
    let claims = token.claims().ok_or(JwtError::Malformed)?;
    let algorithm = asymmetric_algorithm(token.algorithm_name())?;
    let candidates = keys
        .iter()
        .filter(|key| key.may_have_signed(&token, algorithm));
    let mut error = JwtError::UnknownKey;
    for candidate in candidates.take(MAX_CANDIDATES) {
        if token.is_signed_by(&candidate.key, algorithm) {
            return Ok(claims);
        }
        error = JwtError::Signature;
    }
    Err(error)
}
