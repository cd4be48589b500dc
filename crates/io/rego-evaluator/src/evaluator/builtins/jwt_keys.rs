//! The keys that verify tokens: a certificate or a public key in PEM, a JWK, or a JWKS.

use super::{
    args::{Defined, Outcome, Stop, require},
    encoding::decode_base64url,
};
use aws_lc_rs::{
    digest,
    signature::{self, ParsedPublicKey},
};
use ikada_pki::jwt::{Algorithm, Jwt, Key};
use num_bigint::BigUint;
use serde_json::Value as Json;
use x509_parser::{
    prelude::{FromDer, X509Certificate},
    public_key::PublicKey,
    x509::SubjectPublicKeyInfo,
};

const MIN_RSA_BITS: u64 = 2048;
const MAX_RSA_BITS: u64 = 8192;
/// The algorithm of each curve, and the bytes of a coordinate.
const CURVES: [(&str, usize); 3] = [("ES256", 32), ("ES384", 48), ("ES512", 66)];
/// The first byte of an uncompressed point on an elliptic curve.
pub(super) const UNCOMPRESSED_POINT: u8 = 4;
/// OPA skips a JWK for one of these. Another unknown algorithm makes a JWK malformed.
const OTHER_ALGORITHMS: &str = "none ES256K Ed25519 dir RSA1_5 RSA-OAEP RSA-OAEP-256 RSA-OAEP-384 \
    RSA-OAEP-512 ECDH-ES ECDH-ES+A128KW ECDH-ES+A192KW ECDH-ES+A256KW A128KW A192KW A256KW \
    A128GCMKW A192GCMKW A256GCMKW PBES2-HS256+A128KW PBES2-HS384+A192KW PBES2-HS512+A256KW \
    A128GCM A192GCM A256GCM A128CBC-HS256 A192CBC-HS384 A256CBC-HS512";

enum Kind {
    Secret,
    Rsa { modulus: BigUint, exponent: BigUint },
    Curve { coordinate_bytes: usize },
    Ed25519,
}

pub(super) struct VerificationKey {
    key: Key,
    kind: Kind,
    pub(super) id: String,
    /// It is empty if the key is for any algorithm.
    pub(super) algorithm: String,
    pub(super) is_private: bool,
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> Kind {
    Kind::Rsa {
        modulus: BigUint::from_bytes_be(modulus),
        exponent: BigUint::from_bytes_be(exponent),
    }
}

/// Reads all keys of a text. As in OPA, one malformed key makes all useless.
pub(super) fn read(text: &str) -> Outcome<Vec<VerificationKey>> {
    let Ok(set) = serde_json::from_str::<Json>(text) else {
        return Ok(vec![from_pem(text)?]);
    };
    let all = match set.get("keys") {
        Some(keys) => keys.as_array().defined()?.as_slice(),
        None => std::slice::from_ref(&set),
    };
    let mut keys = all.iter().map(from_jwk).collect::<Outcome<Vec<_>>>()?;
    keys.retain(|key| key.algorithm.is_empty() || Algorithm::named(&key.algorithm).is_some());
    Ok(keys)
}

fn from_pem(text: &str) -> Outcome<VerificationKey> {
    // OPA takes one block, which starts a line and ends the text.
    let last_line = text.lines().next_back().defined()?.trim_end();
    require(text.lines().any(|line| line.starts_with("-----BEGIN ")))?;
    require(last_line.starts_with("-----END ") && last_line.ends_with("-----"))?;
    let mut blocks = ikada_text::pem::blocks(text);
    let block = blocks.next().flatten().defined()?;
    require(blocks.next().is_none())?;

    let der = block.contents();
    let info = match block.tag() {
        "CERTIFICATE" => {
            let (_, certificate) = X509Certificate::from_der(der).defined()?;
            certificate.tbs_certificate.subject_pki
        }
        "PUBLIC KEY" => SubjectPublicKeyInfo::from_der(der).defined()?.1,
        _ => return Err(Stop::Undefined),
    };
    let kind = match info.parsed().defined()? {
        PublicKey::RSA(key) => rsa(key.modulus, key.exponent),
        PublicKey::EC(point) => Kind::Curve {
            coordinate_bytes: point.data().len() / 2,
        },
        _ => Kind::Ed25519,
    };
    Ok(VerificationKey {
        key: Key::Public(info.subject_public_key.data.to_vec()),
        kind,
        id: String::new(),
        algorithm: String::new(),
        is_private: false,
    })
}

/// The point must be on the curve.
fn curve(name: &str, x: &[u8], y: &[u8]) -> Outcome<Kind> {
    let algorithm = match name {
        "P-256" => &signature::ECDSA_P256_SHA256_FIXED,
        "P-384" => &signature::ECDSA_P384_SHA384_FIXED,
        "P-521" => &signature::ECDSA_P521_SHA512_FIXED,
        _ => return Err(Stop::Undefined),
    };
    require(x.len() == y.len())?;
    ParsedPublicKey::new(algorithm, [&[UNCOMPRESSED_POINT], x, y].concat()).defined()?;
    Ok(Kind::Curve {
        coordinate_bytes: x.len(),
    })
}

fn from_jwk(jwk: &Json) -> Outcome<VerificationKey> {
    let text = |name: &str| jwk.get(name).map_or(Some(""), Json::as_str).defined();
    // Keys are also accepted in the standard alphabet of Base64.
    let digits = |name: &str| Ok(text(name)?.replace('+', "-").replace('/', "_"));
    let bytes = |name: &str| decode_base64url(&digits(name)?);
    let kind = match text("kty")? {
        "oct" => Kind::Secret,
        "RSA" => rsa(&bytes("n")?, &bytes("e")?),
        "EC" => curve(text("crv")?, &bytes("x")?, &bytes("y")?)?,
        "OKP" if text("crv")? == "Ed25519" => {
            require(bytes("x")?.len() == signature::ED25519_PUBLIC_KEY_LEN)?;
            Kind::Ed25519
        }
        "OKP" => {
            return Err(Stop::Unsupported(
                "takes an OKP key only on the curve Ed25519",
            ));
        }
        _ => return Err(Stop::Undefined),
    };
    if let Kind::Rsa { modulus, exponent } = &kind {
        let is_usual = exponent.bit(0) && (2..64).contains(&exponent.bits());
        require(is_usual && modulus.bits() >= MIN_RSA_BITS)?;
    }
    let algorithm = text("alg")?;
    let is_other = OTHER_ALGORITHMS.split(' ').any(|other| other == algorithm);
    require(jwk.get("alg").is_none() || is_other || Algorithm::named(algorithm).is_some())?;
    // OPA ignores `use`, so only the numbers are passed on.
    let mut numbers = serde_json::json!({ "kty": jwk["kty"] });
    for name in ["k", "n", "e", "x", "y"]
        .into_iter()
        .filter(|name| jwk.get(name).is_some())
    {
        numbers[name] = digits(name)?.into();
    }
    Ok(VerificationKey {
        key: Key::from_jwk(&numbers).defined()?,
        kind,
        id: text("kid")?.to_owned(),
        algorithm: algorithm.to_owned(),
        is_private: jwk.get("d").is_some(),
    })
}

/// Whether a signature has the form of RSA-PSS, but another length of salt than JWS demands. OPA
/// accepts any length and AWS-LC only that one. This never makes a signature valid.
fn has_other_salt(token: &Jwt<'_>, algorithm: &str, modulus: &BigUint, exponent: &BigUint) -> bool {
    let hash = match algorithm {
        "PS256" => &digest::SHA256,
        "PS384" => &digest::SHA384,
        "PS512" => &digest::SHA512,
        _ => return false,
    };
    if token.signature.len() as u64 != modulus.bits().div_ceil(8) {
        return false;
    }
    let opened = BigUint::from_bytes_be(&token.signature).modpow(exponent, modulus);
    let mut encoded = opened.to_bytes_le();
    encoded.resize((modulus.bits() - 1).div_ceil(8) as usize, 0);
    encoded.reverse();
    let [block @ .., 0xbc] = encoded.as_slice() else {
        return false;
    };
    let (masked, seed) = block.split_at(block.len() - hash.output_len());
    let mask = (0_u32..).flat_map(|counter| {
        let part = digest::digest(hash, &[seed, &counter.to_be_bytes()].concat());
        part.as_ref().to_vec()
    });
    let mut plain = Vec::from_iter(masked.iter().zip(mask).map(|(byte, mask)| byte ^ mask));
    plain[0] &= 0xff >> (encoded.len() as u64 * 8 - (modulus.bits() - 1));
    let mut after_padding = plain.into_iter().skip_while(|byte| *byte == 0);
    after_padding.next() == Some(1) && after_padding.count() != hash.output_len()
}

impl VerificationKey {
    pub(super) fn secret(secret: &str) -> Self {
        VerificationKey {
            key: Key::Secret(secret.into()),
            kind: Kind::Secret,
            id: String::new(),
            algorithm: String::new(),
            is_private: false,
        }
    }

    /// Whether this key has signed a token. It fails where AWS-LC rejects what Go may accept.
    pub(super) fn has_signed(&self, token: &Jwt<'_>, algorithm: &str) -> Outcome<bool> {
        let verifies = |name: &str| {
            Algorithm::named(name).is_some_and(|named| token.is_signed_by(&self.key, named))
        };
        if verifies(algorithm) {
            return Ok(true);
        }
        let reason = match (&self.kind, algorithm.get(..2)) {
            (Kind::Rsa { modulus, .. }, Some("RS" | "PS"))
                if !(MIN_RSA_BITS..=MAX_RSA_BITS).contains(&modulus.bits()) =>
            {
                "takes RSA keys of 2,048 to 8,192 bits"
            }
            (Kind::Rsa { modulus, exponent }, _)
                if has_other_salt(token, algorithm, modulus, exponent) =>
            {
                "takes only a salt of the hash's length"
            }
            (Kind::Curve { coordinate_bytes }, Some("ES")) => {
                let own = CURVES.iter().find(|(_, bytes)| bytes == coordinate_bytes);
                let fits_key = token.signature.len() == 2 * coordinate_bytes;
                if !fits_key || own.is_some_and(|(own, _)| *own == algorithm || verifies(own)) {
                    return Ok(false);
                }
                "takes only the curve that belongs to the algorithm"
            }
            _ => return Ok(false),
        };
        Err(Stop::Unsupported(reason))
    }
}
