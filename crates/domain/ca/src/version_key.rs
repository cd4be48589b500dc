//! The key that signs the xDS versions of the proxies' certificates. Each zone has one, which all
//! its nodes read.

use ikada_model::{Json, Key, Kind, Labels};
use ikada_pki::MacKey;
use ikada_world::{Expect, Op, Put, World};
use serde_json::json;

/// Where it is stored.
pub fn key() -> Key {
    Key::new(Kind::Config, "", "ikada-certificate-versions")
}

pub(crate) fn spec() -> ikada_pki::Result<Json> {
    let key = ikada_pki::generate_key()?;
    Ok(Json::from_value(&json!({ "key": key })))
}

/// Stores a new one.
///
/// # Errors
/// The library has no randomness.
pub fn create() -> ikada_pki::Result<Op> {
    Ok(Op::Put(Put {
        expect: Expect::Absent,
        ..Put::new(key(), Labels::new(), spec()?)
    }))
}

/// It is missing until a node of this release has led the cluster.
pub fn load(world: &World) -> Option<MacKey> {
    Some(MacKey::derive(
        world.get(&key())?.spec.value()["key"].as_str()?.as_bytes(),
        "ikada: versions of identity certificates, 2",
    ))
}
