//! What `ikada-cp init` creates. `ikadactl zone join` recognizes an unedited mesh by it.
//!
//! The Mesh is a file, so that the tests in Rust and in Python create the same one.

use crate::Labels;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The name of the mesh.
pub const MESH: &str = "default";
/// The name of the MeshTrafficPermission that lets all its services call each other.
pub const PERMISSION: &str = "allow-mesh";

#[derive(Deserialize)]
struct InstalledMesh {
    labels: Labels,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

fn parse<T: Deserialize<'static>>() -> T {
    serde_json::from_str(include_str!("../../../assets/installed-mesh.json"))
        .expect("a test parses the same file")
}

/// The Mesh in its REST form.
pub fn mesh() -> Value {
    parse()
}

/// The labels of the mesh. An installation on Kubernetes gives its mesh the same.
pub fn labels() -> Labels {
    parse::<InstalledMesh>().labels
}

/// The canonical spec of the mesh.
pub fn mesh_spec() -> Value {
    let mut fields = parse::<InstalledMesh>().fields;
    fields.retain(|field, _| field != "type" && field != "name");
    Value::Object(fields)
}

/// The canonical spec of the permission.
pub fn permission_spec() -> Value {
    let everyone = json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}")}});
    json!({"rules": [{"default": {"allow": [everyone]}}]})
}
