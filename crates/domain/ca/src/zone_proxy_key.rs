//! The names of the keys that sign the tokens of enrolled ingresses and egresses. Each is a
//! resource of the internal kind `Config`.

use ikada_model::{Json, Key, Kind};
use serde_json::json;

/// The name of the first key. Later keys append `-2`, `-3` and so on.
pub const FIRST_NAME: &str = "ikada-cluster-enrollment-key";

/// Where the key with this serial is stored.
pub fn key(serial: u64) -> Key {
    match serial {
        1 => Key::new(Kind::Config, "", FIRST_NAME),
        _ => Key::new(Kind::Config, "", &format!("{FIRST_NAME}-{serial}")),
    }
}

/// The serial of a `Config` resource with this name, if it is such a key.
pub fn serial_of(name: &str) -> Option<u64> {
    match name.strip_prefix(FIRST_NAME)? {
        "" => Some(1),
        suffix => suffix.strip_prefix('-')?.parse().ok(),
    }
}

/// The spec that holds a key.
pub fn spec(pem: &str) -> Json {
    Json::from_value(&json!({"key": pem}))
}
