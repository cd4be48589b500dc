//! Protobuf JSON ⇄ encoded Envoy messages.
//!
//! envoy-types has no JSON form of its messages, but ships their `FileDescriptorSet`; a compressed
//! copy of it without comments (`assets/generate.py` writes it) drives prost-reflect, which prints
//! what Go's protojson prints: camelCase, enums by name, 64-bit numbers as strings, wrappers bare,
//! durations with 0, 3, 6 or 9 decimals.

use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
    prost::Message,
};
use serde_json::Value;
use std::sync::OnceLock;

/// Version of envoy-types that the descriptor set comes from.
pub const ENVOY_TYPES_VERSION: &str = "0.8.0";

static COMPRESSED: &[u8] = include_bytes!("../../assets/envoy-types-0.8.0.bin.zst");

/// Uncompressed size bound of the descriptor set, bytes.
const MAX_DESCRIPTORS: usize = 64 << 20;

/// A message could not be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The type is not an Envoy message.
    #[error("unknown message type {0:?}")]
    UnknownType(String),
    /// Bytes or JSON do not fit the type.
    #[error("cannot read {type_url}: {message}")]
    Malformed {
        /// Type.
        type_url: String,
        /// Cause.
        message: String,
    },
}

/// The pool is empty only if the asset is damaged, which a test excludes.
fn load() -> DescriptorPool {
    let mut pool = zstd::bulk::decompress(COMPRESSED, MAX_DESCRIPTORS)
        .ok()
        .and_then(|bytes| DescriptorPool::decode(bytes.as_slice()).ok())
        .unwrap_or_default();
    // Cannot collide: envoy-types has no contrib extensions. Were it refused, only the JSON form of
    // Kafka listeners would be missing.
    let _ = pool.add_file_descriptor_proto(crate::wire::contrib::descriptors());
    pool
}

/// All message types of envoy-types. Few control planes are asked for a JSON form, so the first one
/// loads them.
pub fn pool() -> &'static DescriptorPool {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    POOL.get_or_init(load)
}

/// The descriptor behind a type URL, whatever stands before the last `/`.
pub fn descriptor(type_url: &str) -> Result<MessageDescriptor, JsonError> {
    let name = type_url.rsplit('/').next().unwrap_or(type_url);
    pool()
        .get_message_by_name(name)
        .ok_or_else(|| JsonError::UnknownType(type_url.to_owned()))
}

fn malformed(type_url: &str, error: &impl std::fmt::Display) -> JsonError {
    JsonError::Malformed {
        type_url: type_url.to_owned(),
        message: error.to_string(),
    }
}

/// An encoded message of any type.
pub(crate) fn decode(type_url: &str, bytes: &[u8]) -> Result<DynamicMessage, JsonError> {
    DynamicMessage::decode(descriptor(type_url)?, bytes).map_err(|e| malformed(type_url, &e))
}

/// Protobuf JSON of an encoded message.
pub fn to_value(type_url: &str, bytes: &[u8]) -> Result<Value, JsonError> {
    json_of(type_url, &decode(type_url, bytes)?)
}

/// Protobuf JSON of a message.
pub(crate) fn json_of(type_url: &str, message: &DynamicMessage) -> Result<Value, JsonError> {
    let json =
        message.serialize_with_options(serde_json::value::Serializer, &SerializeOptions::new());
    let mut value = json.map_err(|e| malformed(type_url, &e))?;
    whole_numbers(&mut value);
    Ok(value)
}

/// A message from its protobuf JSON; unknown fields are an error.
pub(crate) fn read(type_url: &str, value: &Value) -> Result<DynamicMessage, JsonError> {
    let strict = DeserializeOptions::new().deny_unknown_fields(true);
    DynamicMessage::deserialize_with_options(descriptor(type_url)?, value, &strict)
        .map_err(|e| malformed(type_url, &e))
}

/// Writes whole numbers without a point, as Go does.
fn whole_numbers(value: &mut Value) {
    /// Beyond it not every whole number is a double.
    const LARGEST: f64 = 9_007_199_254_740_992.0;
    match value {
        Value::Number(n) if n.is_f64() => {
            if let Some(whole) = n.as_f64().filter(|f| f.fract() == 0.0 && f.abs() < LARGEST) {
                *value = Value::from(whole as i64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(whole_numbers),
        Value::Object(fields) => fields.values_mut().for_each(whole_numbers),
        _ => {}
    }
}

/// An encoded message from its protobuf JSON; unknown fields are an error. The encoding is not
/// canonical, see [`crate::wire::encode::canonical`].
pub fn from_value(type_url: &str, value: &Value) -> Result<Vec<u8>, JsonError> {
    Ok(read(type_url, value)?.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn descriptors_are_those_of_the_locked_envoy_types() {
        let lock =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../Cargo.lock"))
                .unwrap();
        let at = lock.find("name = \"envoy-types\"").unwrap();
        let version = lock[at..].lines().nth(1).unwrap();
        assert_eq!(
            version,
            format!("version = \"{ENVOY_TYPES_VERSION}\""),
            "run assets/generate.py"
        );
        assert!(pool().all_messages().count() > 1000);
    }

    #[test]
    fn protobuf_json_as_go_prints_it() {
        let t = crate::type_urls::CLUSTER;
        let v = json!({
            "name": "a",
            "type": "EDS",
            "connectTimeout": "0.250s",
            "edsClusterConfig": {"edsConfig": {"ads": {}, "resourceApiVersion": "V3"}},
            "typedExtensionProtocolOptions": {
                "x": {
                    "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                    "commonHttpProtocolOptions": {"idleTimeout": "0s"},
                    "explicitHttpConfig": {"http2ProtocolOptions": {}},
                },
            },
            "circuitBreakers": {"thresholds": [{"maxRetries": 3}]},
        });
        let bytes = from_value(t, &v).unwrap();
        assert_eq!(to_value(t, &bytes).unwrap(), v);
        assert!(matches!(
            from_value(t, &json!({"nmae": "a"})),
            Err(JsonError::Malformed { .. })
        ));
        assert_eq!(
            to_value("x/no.Such", &[]),
            Err(JsonError::UnknownType("x/no.Such".into()))
        );
        assert!(matches!(
            to_value(t, &[0xff]),
            Err(JsonError::Malformed { .. })
        ));
    }
}
