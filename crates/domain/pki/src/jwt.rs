//! Verifies the signatures of JWTs: Ikada's own tokens, those of identity providers, and those that
//! a Rego module checks. Each caller has its own rules for choosing keys and for claims.
//!
//! The crate `jsonwebtoken` cannot do this job, because it lacks ES512.

use aws_lc_rs::{
    hmac,
    signature::{
        self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;

/// The first byte of an uncompressed point on an elliptic curve.
const UNCOMPRESSED_POINT: u8 = 4;

/// A signature algorithm of JWS. `none` is not one.
#[derive(Clone, Copy)]
pub struct Algorithm(Scheme);

#[derive(Clone, Copy)]
enum Scheme {
    Mac(hmac::Algorithm),
    Rsa(&'static RsaParameters),
    Curve(&'static str, &'static dyn VerificationAlgorithm),
}

impl Algorithm {
    pub const HS256: Self = Self(Scheme::Mac(hmac::HMAC_SHA256));
    pub const RS256: Self = Self(Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256));

    /// Returns the algorithm for a value of the header `alg`.
    pub fn named(name: &str) -> Option<Self> {
        Some(Self(match name {
            "HS256" => Self::HS256.0,
            "HS384" => Scheme::Mac(hmac::HMAC_SHA384),
            "HS512" => Scheme::Mac(hmac::HMAC_SHA512),
            "RS256" => Self::RS256.0,
            "RS384" => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            "PS384" => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            "PS512" => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            "ES256" => Scheme::Curve("P-256", &signature::ECDSA_P256_SHA256_FIXED),
            "ES384" => Scheme::Curve("P-384", &signature::ECDSA_P384_SHA384_FIXED),
            "ES512" => Scheme::Curve("P-521", &signature::ECDSA_P521_SHA512_FIXED),
            "EdDSA" => Scheme::Curve("Ed25519", &signature::ED25519),
            _ => return None,
        }))
    }

    /// Returns whether whoever can verify a signature can also create one.
    pub fn is_symmetric(self) -> bool {
        matches!(self.0, Scheme::Mac(_))
    }

    /// Returns the `crv` of the JWKs for this algorithm, if it uses a curve.
    pub fn curve(self) -> Option<&'static str> {
        match self.0 {
            Scheme::Curve(name, _) => Some(name),
            Scheme::Mac(_) | Scheme::Rsa(_) => None,
        }
    }
}

/// A key that verifies signatures. A public key is never used as a secret, whatever algorithm a
/// token names.
#[derive(Clone)]
pub enum Key {
    Secret(Vec<u8>),
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// The `subjectPublicKey` of X.509: an RSA key in PKCS #1, or a point on a curve.
    Public(Vec<u8>),
}

impl Key {
    /// Reads a JWK. Returns `None` if it is meant for encryption, or has an unknown type.
    pub fn from_jwk(jwk: &Value) -> Option<Key> {
        let bytes = |field: &str| decode(jwk[field].as_str()?);
        // Some providers write a leading zero, which AWS-LC rejects.
        let number = |field: &str| {
            bytes(field).map(|digits| digits.into_iter().skip_while(|digit| *digit == 0).collect())
        };
        if jwk["use"] == "enc" {
            return None;
        }
        Some(match jwk["kty"].as_str()? {
            "oct" => Key::Secret(bytes("k")?),
            "RSA" => Key::Rsa(RsaPublicKeyComponents {
                n: number("n")?,
                e: number("e")?,
            }),
            "EC" => Key::Public([vec![UNCOMPRESSED_POINT], bytes("x")?, bytes("y")?].concat()),
            "OKP" => Key::Public(bytes("x")?),
            _ => return None,
        })
    }

    pub(crate) fn verifies(&self, algorithm: Algorithm, message: &str, signature: &[u8]) -> bool {
        let message = message.as_bytes();
        let outcome = match (algorithm.0, self) {
            (Scheme::Mac(mac), Key::Secret(secret)) => {
                hmac::verify(&hmac::Key::new(mac, secret), message, signature)
            }
            (Scheme::Rsa(rsa), Key::Rsa(components)) => components.verify(rsa, message, signature),
            (Scheme::Rsa(rsa), Key::Public(key)) => {
                UnparsedPublicKey::new(rsa, key).verify(message, signature)
            }
            (Scheme::Curve(_, curve), Key::Public(key)) => {
                UnparsedPublicKey::new(curve, key).verify(message, signature)
            }
            _ => return false,
        };
        outcome.is_ok()
    }
}

/// The encoded parts of a token.
pub(crate) struct Segments<'a> {
    header: &'a str,
    pub(crate) payload: &'a str,
    /// The header and the payload, as they are signed.
    pub(crate) message: &'a str,
    pub(crate) signature: &'a str,
}

impl<'a> Segments<'a> {
    /// Returns `None` unless the token has exactly three parts.
    pub(crate) fn split(token: &'a str) -> Option<Self> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, payload) = message.split_once('.')?;
        (!payload.contains('.')).then_some(Segments {
            header,
            payload,
            message,
            signature,
        })
    }
}

/// A token of another issuer, whose signature has not been verified. Its Base64 may be padded.
pub struct Jwt<'a> {
    pub header: Value,
    pub signature: Vec<u8>,
    segments: Segments<'a>,
}

impl<'a> Jwt<'a> {
    pub fn parse(token: &'a str) -> Option<Self> {
        let segments = Segments::split(token)?;
        Some(Jwt {
            header: decode_object(segments.header)?,
            signature: decode(segments.signature)?,
            segments,
        })
    }

    /// Returns the header `alg`, or an empty string.
    pub fn algorithm_name(&self) -> &str {
        self.header["alg"].as_str().unwrap_or_default()
    }

    pub fn key_id(&self) -> Option<&str> {
        self.header["kid"].as_str()
    }

    /// Returns whether the header lists extensions that a verifier must understand. This verifier
    /// knows none.
    pub fn has_critical_extensions(&self) -> bool {
        self.header.get("crit").is_some()
    }

    /// Returns the payload if it is a JSON object.
    pub fn claims(&self) -> Option<Value> {
        decode_object(self.segments.payload)
    }

    pub fn is_signed_by(&self, key: &Key, algorithm: Algorithm) -> bool {
        key.verifies(algorithm, self.segments.message, &self.signature)
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

pub(crate) fn decode_object(segment: &str) -> Option<Value> {
    serde_json::from_slice(&decode(segment)?)
        .ok()
        .filter(Value::is_object)
}
