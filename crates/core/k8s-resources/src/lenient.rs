//! Reads JSON that no schema has checked, such as a file or a free-form field of a custom resource.
//! A value of the wrong type counts as absent, and does not affect its neighbours.
//!
//! [`field`], [`items`] and [`strings`] are for `#[serde(deserialize_with)]`.

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;
use std::collections::BTreeMap;

/// Reads a struct or a scalar, or returns its default.
pub fn read<T: DeserializeOwned + Default>(value: &Value) -> T {
    // Serde would fill the fields of a struct from a list, by their position.
    if value.is_array() {
        return T::default();
    }
    T::deserialize(value).unwrap_or_default()
}

/// Reads a field that is a struct or a scalar.
pub fn field<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    Ok(read(&Value::deserialize(deserializer)?))
}

/// Reads a list. An item of the wrong type becomes the default, so the others keep their index.
pub fn items<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    Ok(match Value::deserialize(deserializer)? {
        Value::Array(items) => items.iter().map(read).collect(),
        _ => Vec::new(),
    })
}

/// Reads the entries of a map whose values are strings.
pub fn strings<'de, D>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error>
where
    D: Deserializer<'de>,
{
    let Value::Object(entries) = Value::deserialize(deserializer)? else {
        return Ok(BTreeMap::new());
    };
    let strings = entries.into_iter().filter_map(|(name, value)| match value {
        Value::String(value) => Some((name, value)),
        _ => None,
    });
    Ok(strings.collect())
}
