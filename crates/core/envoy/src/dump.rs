//! The configuration dump of an Envoy. Envoy hides private keys in it, but not the token with which
//! it speaks to its control plane.
//!
//! Whoever runs a proxy decides what its dump holds, and a tree of small objects takes a hundred
//! times its text. The dump is therefore copied value by value, and never parsed as a whole.

use ikada_model::hidden::{self, Position};
use serde::{
    Serialize,
    de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor},
};
use std::fmt;

const REDACTED: &str = "[redacted]";
/// Headers whose values are credentials, in a gRPC service's initial metadata or wherever a patch
/// adds them.
const CREDENTIAL_HEADERS: [&str; 4] = [
    "authorization",
    "proxy-authorization",
    "cookie",
    "x-api-key",
];
/// A longer string is not searched for keys, which may take parsing it. It is left out.
const MAX_STRING: usize = 1 << 20;

/// Takes credentials out of a dump, and keys from where Envoy does not expect them, such as a
/// script of a MeshProxyPatch.
///
/// # Errors
/// The dump is not JSON, or the result would be much larger than the dump.
pub fn redact(dump: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    let limit = dump.len() + dump.len() / 4 + 4096;
    let mut out = Vec::with_capacity(limit);
    let mut reader = serde_json::Deserializer::from_slice(dump);
    Copier {
        out: &mut out,
        limit,
        position: Position::default(),
    }
    .deserialize(&mut reader)?;
    reader.end()?;
    out.shrink_to_fit();
    Ok(out)
}

/// Copies one value to the output. It yields whether the value is the name of a header that holds a
/// credential.
struct Copier<'a> {
    out: &'a mut Vec<u8>,
    limit: usize,
    position: Position,
}

impl Copier<'_> {
    fn at(&mut self, position: Position) -> Copier<'_> {
        Copier {
            out: self.out,
            limit: self.limit,
            position,
        }
    }

    fn write<E: de::Error>(&mut self, value: impl Serialize) -> Result<bool, E> {
        if self.out.len() > self.limit {
            return Err(E::custom("it grows too much when its secrets are replaced"));
        }
        serde_json::to_writer(&mut *self.out, &value)
            .map(|()| false)
            .map_err(E::custom)
    }

    /// Ends an object or a list, in which every item is followed by a comma.
    fn close(&mut self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for Copier<'_> {
    type Value = bool;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Copier<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }
    fn visit_unit<E: de::Error>(mut self) -> Result<bool, E> {
        self.write(())
    }
    fn visit_bool<E: de::Error>(mut self, value: bool) -> Result<bool, E> {
        self.write(value)
    }
    fn visit_i64<E: de::Error>(mut self, value: i64) -> Result<bool, E> {
        self.write(value)
    }
    fn visit_u64<E: de::Error>(mut self, value: u64) -> Result<bool, E> {
        self.write(value)
    }
    fn visit_f64<E: de::Error>(mut self, value: f64) -> Result<bool, E> {
        self.write(value)
    }

    fn visit_str<E: de::Error>(mut self, text: &str) -> Result<bool, E> {
        if text.len() > MAX_STRING {
            return self.write(REDACTED);
        }
        match self.position.secret_form(text) {
            Some(form) => self.write(hidden::write(REDACTED, form)),
            None => self.write(text).map(|_| {
                CREDENTIAL_HEADERS
                    .iter()
                    .any(|name| name.eq_ignore_ascii_case(text))
            }),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<bool, A::Error> {
        let position = self.position;
        self.out.push(b'[');
        while items.next_element_seed(self.at(position))?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(false)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<bool, A::Error> {
        let position = self.position;
        let mut is_credential = false;
        let mut value = None;
        self.out.push(b'{');
        while let Some(name) = fields.next_key::<String>()? {
            self.write::<A::Error>(&name)?;
            self.out.push(b':');
            let start = self.out.len();
            let names_credential = fields.next_value_seed(self.at(position.field(&name)))?;
            match name.as_str() {
                "key" => is_credential = names_credential,
                "value" | "raw_value" => value = Some(start..self.out.len()),
                _ => {}
            }
            self.out.push(b',');
        }
        if let Some(value) = value.filter(|_| is_credential) {
            self.out
                .splice(value, format!("\"{REDACTED}\"").into_bytes());
        }
        self.close(b'}');
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn credentials_and_keys_go_and_nothing_else() {
        let dump = |secret: &str| {
            let service = json!({
                "initial_metadata": [
                    7,
                    {"key": "Authorization", "value": secret},
                    {"key": "team", "value": "a"},
                ],
            });
            let route = json!({
                "request_headers_to_add": [{"header": {"key": "x-api-key", "value": secret}}],
                "weight": -0.5,
                "on": true,
                "none": null,
            });
            json!({
                "configs": [
                    {"grpc_services": [{}, [], service]},
                    route,
                    {"private_key": {"inline_string": secret}, "name": "a \"b\",\n"},
                ],
            })
        };
        let shown = redact(format!("{:#}", dump("a.b.c")).as_bytes()).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&shown).unwrap(),
            dump(REDACTED)
        );
        assert_eq!(
            redact(br#"{"value": "a.b.c", "key": "cookie"}"#).unwrap(),
            br#"{"value":"[redacted]","key":"cookie"}"#
        );
    }

    #[test]
    fn a_dump_that_is_malformed_too_deep_or_grows_is_refused() {
        let growing = format!("[{}0]", "1e15,".repeat(10_000));
        for dump in ["", "{", "{} {}", &"[".repeat(100_000), &growing] {
            assert!(redact(dump.as_bytes()).is_err(), "{dump:.20}");
        }
    }
}
