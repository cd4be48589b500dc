//! `io.jwt.encode_sign` and `io.jwt.encode_sign_raw`, which sign with a JWK.

use super::{
    args::{Args, Defined, Outcome, Stop, require, text},
    encoding::decode_base64url,
    json,
    jwt_keys::UNCOMPRESSED_POINT,
};
use crate::evaluator::value::Value;
use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    rsa::{KeyPairComponents, PublicKeyComponents},
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, RsaEncoding, RsaKeyPair,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

const UNUSABLE_KEY: Stop = Stop::Unsupported("cannot sign with this key and algorithm");

struct Jwk<'a>(&'a Value);

impl Jwk<'_> {
    fn has_type(&self, wanted: &str) -> Outcome<()> {
        require(self.0.get(&"kty".into()) == Some(&wanted.into()))
    }

    fn bytes(&self, name: &str) -> Outcome<Vec<u8>> {
        decode_base64url(text(self.0.get(&name.into()).defined()?)?)
    }

    fn mac(&self, algorithm: hmac::Algorithm, message: &[u8]) -> Outcome<Vec<u8>> {
        self.has_type("oct")?;
        let key = hmac::Key::new(algorithm, &self.bytes("k")?);
        Ok(hmac::sign(&key, message).as_ref().to_vec())
    }

    fn rsa(&self, padding: &'static dyn RsaEncoding, message: &[u8]) -> Outcome<Vec<u8>> {
        self.has_type("RSA")?;
        let factor = |name| self.bytes(name).map_err(|_| UNUSABLE_KEY);
        let components = KeyPairComponents {
            public_key: PublicKeyComponents {
                n: self.bytes("n")?,
                e: self.bytes("e")?,
            },
            d: self.bytes("d")?,
            p: factor("p")?,
            q: factor("q")?,
            dP: factor("dp")?,
            dQ: factor("dq")?,
            qInv: factor("qi")?,
        };
        let key = RsaKeyPair::from_components(&components).map_err(|_| UNUSABLE_KEY)?;
        let mut signature = vec![0; key.public_modulus_len()];
        let signed = key.sign(padding, &SystemRandom::new(), message, &mut signature);
        signed.map(|()| signature).map_err(|_| UNUSABLE_KEY)
    }

    fn ecdsa(&self, curve: &'static EcdsaSigningAlgorithm, message: &[u8]) -> Outcome<Vec<u8>> {
        self.has_type("EC")?;
        let point = [vec![UNCOMPRESSED_POINT], self.bytes("x")?, self.bytes("y")?].concat();
        let key = EcdsaKeyPair::from_private_key_and_public_key(curve, &self.bytes("d")?, &point);
        let signature = key
            .map_err(|_| UNUSABLE_KEY)?
            .sign(&SystemRandom::new(), message);
        Ok(signature.map_err(|_| UNUSABLE_KEY)?.as_ref().to_vec())
    }

    fn eddsa(&self, message: &[u8]) -> Outcome<Vec<u8>> {
        self.has_type("OKP")?;
        let key = Ed25519KeyPair::from_seed_and_public_key(&self.bytes("d")?, &self.bytes("x")?);
        let signature = key.map_err(|_| UNUSABLE_KEY)?.try_sign(message);
        Ok(signature.map_err(|_| UNUSABLE_KEY)?.as_ref().to_vec())
    }

    fn sign(&self, algorithm: &str, message: &[u8]) -> Outcome<Vec<u8>> {
        match algorithm {
            "HS256" => self.mac(hmac::HMAC_SHA256, message),
            "HS384" => self.mac(hmac::HMAC_SHA384, message),
            "HS512" => self.mac(hmac::HMAC_SHA512, message),
            "RS256" => self.rsa(&signature::RSA_PKCS1_SHA256, message),
            "RS384" => self.rsa(&signature::RSA_PKCS1_SHA384, message),
            "RS512" => self.rsa(&signature::RSA_PKCS1_SHA512, message),
            "PS256" => self.rsa(&signature::RSA_PSS_SHA256, message),
            "PS384" => self.rsa(&signature::RSA_PSS_SHA384, message),
            "PS512" => self.rsa(&signature::RSA_PSS_SHA512, message),
            "ES256" => self.ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, message),
            "ES384" => self.ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, message),
            "ES512" => self.ecdsa(&signature::ECDSA_P521_SHA512_FIXED_SIGNING, message),
            "EdDSA" => self.eddsa(message),
            _ => Err(Stop::Undefined),
        }
    }
}

/// The payload must be JSON, unless the header gives it another type than `JWT`. Of a JWKS, the
/// first key signs.
fn sign(header: &str, payload: &str, keys: &Value) -> Outcome {
    let fields = json::parse(header.as_bytes())?;
    let string = |name: &str| fields.get(&name.into()).and_then(Value::as_string);
    require(string("typ").is_some_and(|it| it != "JWT") || json::is_json(payload.as_bytes()))?;
    let key = match keys.get(&"keys".into()) {
        Some(all) => all.get(&0.into()).defined()?,
        None => keys,
    };
    let message = [header, payload]
        .map(|part| URL_SAFE_NO_PAD.encode(part))
        .join(".");
    let signature = Jwk(key).sign(string("alg").defined()?, message.as_bytes())?;
    Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)).into())
}

pub(super) fn encode_sign(args: Args<'_>) -> Outcome {
    let header = json::compact(args.value(0)?)?;
    sign(&header, &json::compact(args.value(1)?)?, args.value(2)?)
}

pub(super) fn encode_sign_raw(args: Args<'_>) -> Outcome {
    sign(
        args.text(0)?,
        args.text(1)?,
        &json::parse(args.text(2)?.as_bytes())?,
    )
}
