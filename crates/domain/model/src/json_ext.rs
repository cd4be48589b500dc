//! Lenient reads of JSON that has no Rust type, such as a merged policy or an Envoy config dump.

use serde_json::Value;

/// Reads a JSON value as Go reads an unset field: null, or a value of another type, gives the zero
/// value. Indexing gives null for a missing key, so `spec["to"].items()` never fails.
///
/// A document whose shape is known is better read into a struct, where a misspelt key does not
/// compile.
pub trait JsonExt {
    /// Returns the string, or `""`.
    fn text(&self) -> &str;

    /// Returns the unsigned integer, or 0.
    fn number(&self) -> u64;

    /// Returns the boolean, or false.
    fn is_true(&self) -> bool;

    /// Returns the items of an array.
    fn items(&self) -> &[Value];

    /// Returns those items of an array that are strings.
    fn texts(&self) -> impl Iterator<Item = &str>;

    /// Returns the keys and values of an object.
    fn entries(&self) -> impl Iterator<Item = (&String, &Value)>;
}

impl JsonExt for Value {
    fn text(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn number(&self) -> u64 {
        self.as_u64().unwrap_or_default()
    }

    fn is_true(&self) -> bool {
        self.as_bool().unwrap_or_default()
    }

    fn items(&self) -> &[Value] {
        self.as_array().map_or(&[], Vec::as_slice)
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.items().iter().filter_map(Value::as_str)
    }

    fn entries(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.as_object().into_iter().flatten()
    }
}
