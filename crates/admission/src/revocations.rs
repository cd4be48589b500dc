//! Secrets that are lists of revoked tokens.

use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{Key, Kind, Violation};
use ikada_pki::token::{KeyScope, Revocations};
use serde_json::Value;

/// Refuses a list of revoked tokens that would not do what it looks like.
///
/// # Errors
/// The secret is such a list, and not all in it is an id.
pub fn check(key: &Key, spec: &Value) -> Result<(), Violation> {
    let of_dataplanes = || KeyScope::Dataplane { mesh: key.mesh.to_string() }.revocations_name();
    let listed = match key.kind {
        Kind::GlobalSecret => {
            [KeyScope::User, KeyScope::Zone].iter().any(|s| *key.name == *s.revocations_name()) || key.name.starts_with(&of_dataplanes())
        }
        Kind::Secret => *key.name == *of_dataplanes(),
        _ => false,
    };
    let data = spec.get("data").and_then(Value::as_str).filter(|_| listed).and_then(|d| STANDARD.decode(d).ok());
    data.map_or(Ok(()), |data| Revocations::check(&data).map_err(|reason| Violation::new("data", reason)))
}
