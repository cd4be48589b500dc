//! What `ikada-cp init` creates. `ikadactl zone join` recognizes an unedited mesh by it.
//!
//! Each Mesh is a file, so that the tests in Rust and in Python create the same one.

use crate::Labels;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The name of the mesh.
pub const MESH: &str = "default";
/// The name of the MeshTrafficPermission that lets all its services call each other.
pub const PERMISSION: &str = "allow-mesh";
/// The name of the AccessAudit.
pub const AUDIT: &str = "all";
/// The name of the one of [`hostname_generators`] that selects the services of machines.
pub const UNIVERSAL_GENERATOR: &str = "own-zone-universal-mesh-service";

#[derive(Deserialize)]
struct InstalledMesh {
    labels: Labels,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

const PLAIN: &str = include_str!("../../../assets/installed-mesh.json");
const PRODUCTION: &str = include_str!("../../../assets/production-mesh.json");

fn parse<T: Deserialize<'static>>(file: &'static str) -> T {
    serde_json::from_str(file).expect("a test parses the same file")
}

fn spec(file: &'static str) -> Value {
    let mut fields = parse::<InstalledMesh>(file).fields;
    fields.retain(|field, _| field != "type" && field != "name");
    Value::Object(fields)
}

/// The Mesh in its REST form.
pub fn mesh() -> Value {
    parse(PLAIN)
}

/// The labels of the mesh. An installation on Kubernetes gives its mesh the same.
pub fn labels() -> Labels {
    super::labels_of_new_mesh()
}

/// The canonical spec of the mesh.
pub fn mesh_spec() -> Value {
    spec(PLAIN)
}

/// The Mesh of the production profile in its REST form.
pub fn production_mesh() -> Value {
    parse(PRODUCTION)
}

/// The labels that the production profile gives every mesh.
pub fn production_labels() -> Labels {
    parse::<InstalledMesh>(PRODUCTION).labels
}

/// The canonical spec of the production profile's mesh.
pub fn production_mesh_spec() -> Value {
    spec(PRODUCTION)
}

/// The AccessAudit in its REST form.
pub fn audit() -> Value {
    json!({"type": "AccessAudit", "name": AUDIT, "rules": [{"accessAll": true}]})
}

/// The HostnameGenerators of a global, in their REST form. Kuma's give a service a name with its
/// zone only in other zones. These give it the same name in its own.
pub fn hostname_generators() -> [Value; 3] {
    let generator = |name: &str, mut match_labels: Value, prefix: &str| {
        match_labels[crate::labels::ORIGIN] = "zone".into();
        let spec = json!({
            "selector": {"meshService": {"matchLabels": match_labels}},
            "template": prefix.to_owned() + ".svc.{{ .Zone }}.mesh.local",
        });
        json!({"type": "HostnameGenerator", "name": name, "spec": spec})
    };
    let kubernetes = |is_headless: &str| json!({crate::labels::ENV: "kubernetes", "k8s.kuma.io/is-headless-service": is_headless});

    [
        generator(
            UNIVERSAL_GENERATOR,
            json!({crate::labels::ENV: "universal"}),
            "{{ .DisplayName }}",
        ),
        generator(
            "own-zone-kube-mesh-service",
            kubernetes("false"),
            "{{ .DisplayName }}.{{ .Namespace }}",
        ),
        generator(
            "own-zone-headless-kube-mesh-service",
            kubernetes("true"),
            "{{ label \"statefulset.kubernetes.io/pod-name\" }}.{{ label \
             \"k8s.kuma.io/service-name\" }}.{{ .Namespace }}",
        ),
    ]
}

/// The canonical spec of the permission.
pub fn permission_spec() -> Value {
    let everyone = json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}")}});
    json!({"rules": [{"default": {"allow": [everyone]}}]})
}
