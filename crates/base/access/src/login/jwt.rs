//! The signatures of the provider's JWTs. Only algorithms with a private key count, because the
//! provider's keys are public.

use aws_lc_rs::signature::{
    self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;

/// The largest token, in bytes.
const MAX_TOKEN: usize = 64 << 10;
/// The most keys that are tried for one token.
const MAX_CANDIDATES: usize = 10;
const RSA: [(&str, &signature::RsaParameters); 6] = [
    ("RS256", &signature::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", &signature::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", &signature::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", &signature::RSA_PSS_2048_8192_SHA256),
    ("PS384", &signature::RSA_PSS_2048_8192_SHA384),
    ("PS512", &signature::RSA_PSS_2048_8192_SHA512),
];
/// Each algorithm with the name of its curve.
const CURVES: [(&str, &str, &dyn VerificationAlgorithm); 5] = [
    ("ES256", "P-256", &signature::ECDSA_P256_SHA256_FIXED),
    ("ES384", "P-384", &signature::ECDSA_P384_SHA384_FIXED),
    ("ES512", "P-521", &signature::ECDSA_P521_SHA512_FIXED),
    ("EdDSA", "Ed25519", &signature::ED25519),
    ("Ed25519", "Ed25519", &signature::ED25519),
];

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

enum Material {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    Curve { name: String, point: Vec<u8> },
}

/// A signing key of the provider.
pub struct PublicKey {
    id: Option<String>,
    material: Material,
}

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

impl PublicKey {
    /// Reads a JWK. It is `None` for a key that is symmetric, is meant for encryption, or has an
    /// unknown type.
    pub fn from_jwk(jwk: &Value) -> Option<PublicKey> {
        let bytes = |field: &str| decode(jwk[field].as_str()?);
        // Some providers write a leading zero, which the verifier rejects.
        let number = |field: &str| {
            Some(
                bytes(field)?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect::<Vec<u8>>(),
            )
        };
        let material = match (
            jwk["kty"].as_str().filter(|_| jwk["use"] != "enc")?,
            jwk["crv"].as_str(),
        ) {
            ("RSA", _) => Material::Rsa(RsaPublicKeyComponents {
                n: number("n")?,
                e: number("e")?,
            }),
            ("EC", Some(name)) => Material::Curve {
                name: name.to_owned(),
                point: [vec![4], bytes("x")?, bytes("y")?].concat(),
            },
            ("OKP", Some(name)) => Material::Curve {
                name: name.to_owned(),
                point: bytes("x")?,
            },
            _ => return None,
        };
        Some(PublicKey {
            id: jwk["kid"].as_str().map(str::to_owned),
            material,
        })
    }

    /// Whether the signature is right. It is `None` if the key is not one for this algorithm.
    fn verifies(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> Option<bool> {
        let result = match &self.material {
            Material::Rsa(key) => key.verify(
                RSA.iter().find(|(name, _)| *name == algorithm)?.1,
                message,
                signature,
            ),
            Material::Curve { name, point } => {
                let (.., verifier) = CURVES
                    .into_iter()
                    .find(|(own, curve, _)| *own == algorithm && curve == name)?;
                UnparsedPublicKey::new(verifier, point).verify(message, signature)
            }
        };
        Some(result.is_ok())
    }
}

/// The claims of a token that one of these keys has signed. None of the claims is checked.
pub fn signed_claims(token: &str, keys: &[PublicKey]) -> Result<Value, JwtError> {
    let object = |part: &str| {
        serde_json::from_slice(&decode(part)?)
            .ok()
            .filter(Value::is_object)
    };
    let parse = || {
        let (message, signature) = token
            .rsplit_once('.')
            .filter(|_| token.len() <= MAX_TOKEN)?;
        let (header, claims) = message.split_once('.')?;
        // `crit` lists extensions that a verifier must understand, and this one knows none.
        Some((
            object(header).filter(|header| header.get("crit").is_none())?,
            object(claims)?,
            message,
            decode(signature)?,
        ))
    };
    let (header, claims, message, signature) = parse().ok_or(JwtError::Malformed)?;
    let algorithm = header["alg"].as_str().unwrap_or_default();
    if RSA.iter().all(|(name, _)| *name != algorithm)
        && CURVES.iter().all(|(name, ..)| *name != algorithm)
    {
        return Err(JwtError::Algorithm(algorithm.chars().take(20).collect()));
    }
    let candidates = keys.iter().filter(|key| {
        key.id
            .as_deref()
            .zip(header["kid"].as_str())
            .is_none_or(|(own, wanted)| own == wanted)
    });
    let mut error = JwtError::UnknownKey;
    for is_right in candidates
        .filter_map(|key| key.verifies(algorithm, message.as_bytes(), &signature))
        .take(MAX_CANDIDATES)
    {
        if is_right {
            return Ok(claims);
        }
        error = JwtError::Signature;
    }
    Err(error)
}
