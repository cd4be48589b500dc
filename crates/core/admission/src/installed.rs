//! What `ikada-cp init` creates. `ikadactl zone join` recognizes an unedited mesh by it.

use serde_json::{Value, json};

/// The name of the mesh.
pub const MESH: &str = "default";
/// The name of the MeshTrafficPermission that lets all its services call each other.
pub const PERMISSION: &str = "allow-mesh";

/// The canonical spec of the mesh.
pub fn mesh_spec() -> Value {
    json!({
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]},
    })
}

/// The canonical spec of the permission.
pub fn permission_spec() -> Value {
    let everyone = json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}")}});
    json!({"rules": [{"default": {"allow": [everyone]}}]})
}
