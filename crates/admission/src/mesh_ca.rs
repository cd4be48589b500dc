//! Where the CA of a mesh is kept.

use crate::secrets;
use base64::Engine;
use ikada_model::{
    Kind,
    mesh::{CaBackend, builtin_ca_cert_secret, builtin_ca_key_secret},
    pem::certificates,
};
use ikada_pki::PemPair;
use ikada_world::World;
use serde_json::{Value, json};

/// Certificates and key of a backend. Of the text with the certificates nothing else is kept: every proxy gets it.
///
/// # Errors
/// A text for people, without anything of the key.
pub fn load(world: &World, mesh: &str, backend: &CaBackend) -> Result<PemPair, String> {
    let name = &backend.name;
    let sources = match backend.kind.as_str() {
        "builtin" => json!({"cert": {"secret": builtin_ca_cert_secret(mesh, name)}, "key": {"secret": builtin_ca_key_secret(mesh, name)}}),
        "provided" => backend.conf.clone().unwrap_or_default(),
        other => return Err(format!("mTLS backend {name:?} has type {other:?}, which is not supported in this version")),
    };
    let part = |field: &str| {
        source_text(world, mesh, &sources[field]).map_err(|(_, why)| format!("the CA of backend {name:?} is incomplete: {field}: {why}"))
    };
    Ok(PemPair { cert_pem: certificates(&part("cert")?), key_pem: part("key")? })
}

/// Text of a data source. Errors are (suffix of the field, reason).
pub(crate) fn source_text(world: &World, mesh: &str, source: &Value) -> Result<String, (&'static str, String)> {
    let text = |field: &str| source.get(field).and_then(Value::as_str);
    if let Some(secret) = text("secret") {
        if secret.is_empty() {
            return Err((".secret", "cannot be empty".into()));
        }
        let found = world.find(Kind::Secret, mesh, secret).and_then(|r| secrets::data(r));
        let bytes = found.ok_or(("", format!("could not load data: resource not found: type=\"Secret\" name={secret:?} mesh={mesh:?}")))?;
        return String::from_utf8(bytes).map_err(|_| ("", format!("could not load data: secret {secret:?} is not text")));
    }
    if let Some(inline) = text("inline") {
        if inline.is_empty() {
            return Err((".inline", "cannot be empty".into()));
        }
        let bytes = base64::engine::general_purpose::STANDARD.decode(inline).ok();
        return bytes.and_then(|b| String::from_utf8(b).ok()).ok_or(("", "could not load data: inline data is not base64 of a text".into()));
    }
    if let Some(inline) = text("inlineString") {
        return Ok(inline.to_owned());
    }
    if let Some(file) = text("file") {
        if file.is_empty() {
            return Err((".file", "cannot be empty".into()));
        }
        const REASON: &str = "files of the control plane cannot be read: every node of the cluster needs the same data; use a secret";
        return Err((".file", REASON.into()));
    }
    Err(("", "data source has to be chosen. Available sources: secret, file, inline".into()))
}
