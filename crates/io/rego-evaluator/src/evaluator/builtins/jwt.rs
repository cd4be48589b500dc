//! The functions `io.jwt.*` that decode and verify.

use super::{
    args::{Args, Defined, Outcome, Stop, array, number, require, spelling, text},
    encoding::decode_base64url,
    json,
    jwt_keys::{self, VerificationKey},
    time,
};
use crate::evaluator::value::Value;
use aws_lc_rs::hmac;
use ikada_pki::jwt::Jwt;

/// OPA's evaluation crashes on such a token.
const NOT_A_STRING: Stop = Stop::Unsupported("meets a token whose cty or iss is not a string");
const KNOWN_HEADERS: [&str; 5] = ["alg", "kid", "typ", "cty", "crit"];

fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object.get(&name.into())
}

fn parse_object(bytes: &[u8]) -> Outcome {
    let value = json::parse(bytes)?;
    require(matches!(value, Value::Object(_)))?;
    Ok(value)
}

/// The parts of a token, which are still in Base64.
struct Token<'a> {
    header: &'a str,
    payload: &'a str,
    signature: &'a str,
}

impl<'a> Token<'a> {
    fn split(token: &'a str) -> Outcome<Self> {
        match Vec::from_iter(token.splitn(4, '.'))[..] {
            [header, payload, signature] => Ok(Token {
                header,
                payload,
                signature,
            }),
            _ => Err(Stop::Undefined),
        }
    }

    /// An encrypted token is undefined.
    fn header(&self) -> Outcome {
        let header = parse_object(&decode_base64url(self.header)?)?;
        require(field(&header, "enc").is_none())?;
        Ok(header)
    }

    /// Whether one of the keys has signed the token. If one has the token's `kid`, the others are
    /// not tried.
    fn is_signed(
        &self,
        header: &Header<'_>,
        keys: &[VerificationKey],
        verify: impl Fn(&VerificationKey, &Jwt<'_>) -> Outcome<bool>,
    ) -> Outcome<bool> {
        let signature = decode_base64url(self.signature)?;
        let unsigned = format!("{}.{}.", self.header, self.payload);
        let mut token = Jwt::parse(&unsigned).ok_or(Stop::Unsupported(
            "meets a header with an irregular encoding",
        ))?;
        token.signature = signature;
        let is_named = |key: &&VerificationKey| !key.id.is_empty() && key.id == header.key_id;
        if let Some(named) = keys.iter().find(is_named) {
            return verify(named, &token);
        }
        let mut outcome = Ok(false);
        for key in keys {
            if key.algorithm.is_empty() || key.algorithm == header.algorithm {
                match verify(key, &token) {
                    Ok(true) => return Ok(true),
                    Ok(false) => {}
                    Err(unsupported) => outcome = Err(unsupported),
                }
            }
        }
        outcome
    }
}

/// The fields of a header that verification reads. An absent one is empty.
struct Header<'a> {
    algorithm: &'a str,
    key_id: &'a str,
    content_type: &'a str,
    /// `crit` names a field that is present and unknown.
    has_unknown_extension: bool,
}

impl<'a> Header<'a> {
    fn of(header: &'a Value) -> Outcome<Self> {
        let string = |name| field(header, name).map_or(Ok(""), text);
        string("typ")?;
        let mut critical = Vec::new();
        if let Some(listed) = field(header, "crit") {
            critical.extend(
                listed
                    .as_array()
                    .defined()?
                    .iter()
                    .map_while(|it| text(it).ok()),
            );
            require(!critical.is_empty())?;
        }
        let is_unknown = |name| !KNOWN_HEADERS.contains(&name) && field(header, name).is_some();
        Ok(Header {
            algorithm: string("alg")?,
            key_id: string("kid")?,
            content_type: string("cty")?,
            has_unknown_extension: critical.into_iter().any(is_unknown),
        })
    }
}

/// Of nested tokens, the innermost is returned.
pub(super) fn decode(args: Args<'_>) -> Outcome {
    let mut encoded = args.text(0)?.to_owned();
    loop {
        let token = Token::split(&encoded)?;
        let header = token.header()?;
        let payload = decode_base64url(token.payload)?;
        let content_type = field(&header, "cty").map_or(Ok(""), text);
        if content_type.map_err(|_| NOT_A_STRING)? != "JWT" {
            let signature = hex::encode(decode_base64url(token.signature)?);
            return Ok(array([header, parse_object(&payload)?, signature.into()]));
        }
        let inner = String::from_utf8(payload).defined()?;
        encoded = inner.trim_matches(['"', '\'']).to_owned();
    }
}

/// OPA does not read the header here, so this is a plain comparison of codes.
pub(super) fn verify_mac(args: Args<'_>, algorithm: hmac::Algorithm) -> Outcome {
    let token = Token::split(args.text(0)?)?;
    let key = hmac::Key::new(algorithm, args.text(1)?.as_bytes());
    let message = [token.header, token.payload].join(".");
    let outcome = hmac::verify(
        &key,
        message.as_bytes(),
        &decode_base64url(token.signature)?,
    );
    Ok(outcome.is_ok().into())
}

pub(super) fn verify(args: Args<'_>, algorithm: &str) -> Outcome {
    let token = Token::split(args.text(0)?)?;
    let keys = jwt_keys::read(args.text(1)?)?;
    let header = token.header()?;
    let verify = |key: &VerificationKey, token: &Jwt<'_>| {
        Ok(!key.is_private && key.has_signed(token, algorithm)?)
    };
    Ok(token
        .is_signed(&Header::of(&header)?, &keys, verify)?
        .into())
}

/// The second argument of `io.jwt.decode_verify`. An empty string is no constraint.
struct Constraints<'a> {
    keys: Vec<VerificationKey>,
    algorithm: &'a str,
    issuer: &'a str,
    audience: &'a str,
    nanos: f64,
}

impl<'a> Constraints<'a> {
    fn of(given: &'a Value) -> Outcome<Self> {
        for name in given.as_object().defined()?.keys() {
            require(["cert", "secret", "alg", "iss", "aud", "time"].contains(&text(name)?))?;
        }
        let string = |name| field(given, name).map_or(Ok(""), text);
        let nanos = match field(given, "time") {
            Some(nanos) => spelling(nanos)?.parse().defined()?,
            None => time::now() as f64,
        };
        require(nanos >= 0.0 && f64::is_finite(nanos))?;
        let keys = match (field(given, "cert"), string("secret")?) {
            (Some(keys), "") => jwt_keys::read(text(keys)?)?,
            (None, secret) if !secret.is_empty() => vec![VerificationKey::secret(secret)],
            _ => return Err(Stop::Undefined),
        };
        Ok(Constraints {
            keys,
            algorithm: string("alg")?,
            issuer: string("iss")?,
            audience: string("aud")?,
            nanos,
        })
    }

    fn allow_signature(&self, token: &Token<'_>, header: &Header<'_>) -> Outcome<bool> {
        let is_wanted = self.algorithm.is_empty() || self.algorithm == header.algorithm;
        if header.algorithm.is_empty() || header.has_unknown_extension || !is_wanted {
            return Ok(false);
        }
        token.is_signed(header, &self.keys, |key, token| {
            key.has_signed(token, header.algorithm)
        })
    }

    fn allow_claims(&self, claims: &Value) -> Outcome<bool> {
        let issuer = field(claims, "iss").map_or(Ok(""), text);
        if !self.issuer.is_empty() && issuer.map_err(|_| NOT_A_STRING)? != self.issuer {
            return Ok(false);
        }
        let own = Value::from(self.audience);
        let is_for_us = match field(claims, "aud") {
            Some(Value::Array(audiences)) => audiences.contains(&own),
            Some(audience) => *audience == own,
            None => self.audience.is_empty(),
        };
        let now = number(&(self.nanos / 1e9).to_string())?;
        let holds = |claim, test: fn(&Value, &Value) -> bool| match field(claims, claim) {
            Some(at @ Value::Number(_)) => Ok(test(&now, at)),
            Some(_) => Err(Stop::Undefined),
            None => Ok(true),
        };
        Ok(is_for_us && holds("exp", Value::lt)? && holds("nbf", Value::ge)?)
    }
}

pub(super) fn decode_verify(args: Args<'_>) -> Outcome {
    let constraints = Constraints::of(args.value(1)?)?;
    let mut encoded = args.text(0)?.to_owned();
    loop {
        let token = Token::split(&encoded)?;
        let fields = token.header()?;
        let header = Header::of(&fields)?;
        if !constraints.allow_signature(&token, &header)? {
            break;
        }
        let payload = decode_base64url(token.payload)?;
        if header.content_type.eq_ignore_ascii_case("JWT") {
            encoded = String::from_utf8(payload).defined()?;
            continue;
        }
        let claims = parse_object(&payload)?;
        if !constraints.allow_claims(&claims)? {
            break;
        }
        return Ok(array([true.into(), fields, claims]));
    }
    Ok(array([
        false.into(),
        Value::new_object(),
        Value::new_object(),
    ]))
}
