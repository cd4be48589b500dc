//! The resources that a new cluster gets, unless `defaults.resources` names others.

use crate::Labels;
use serde_json::{Value, json};

/// The name of the mesh.
pub const MESH: &str = "default";
/// The name of the MeshTrafficPermission that lets all its services call each other.
pub const PERMISSION: &str = "allow-mesh";
/// The name of the AccessAudit.
pub const AUDIT: &str = "all";
/// The name of the one of [`hostname_generators`] that selects the services of machines.
pub const UNIVERSAL_GENERATOR: &str = "own-zone-universal-mesh-service";

/// It is a file, so that the tests in Rust and in Python create the same Mesh.
const MESH_FILE: &str = include_str!("../../../assets/installed-mesh.json");

/// The Mesh in its REST form.
pub fn mesh() -> Value {
    serde_json::from_str(MESH_FILE).expect("a test parses the same file")
}

/// The Mesh in its REST form, with certificates that last for this duration.
pub fn mesh_with_certificates_of(lifetime: &str) -> Value {
    let mut mesh = mesh();
    mesh["mtls"]["backends"][0]["dpCert"] = json!({"rotation": {"expiration": lifetime}});
    mesh
}

/// The labels with which the mesh is stored.
pub fn labels() -> Labels {
    super::labels_of_new_mesh()
}

/// The canonical spec of the mesh.
pub fn mesh_spec() -> Value {
    let mut spec = mesh();
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|field, _| field != "type" && field != "name");
    }
    spec
}

/// Whether a canonical spec is that of the mesh, whatever the lifetime of its certificates.
pub fn is_mesh_spec(spec: &Value) -> bool {
    let mut expected = mesh_spec();
    if let Some(lifetime) = spec.pointer("/mtls/backends/0/dpCert/rotation/expiration") {
        expected["mtls"]["backends"][0]["dpCert"] = json!({"rotation": {"expiration": lifetime}});
    }
    // `init --production` of 0.6.0 wrote this default.
    if spec.get("networking").is_some() {
        expected["networking"] = json!({"webSockets": true});
    }
    *spec == expected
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

/// The permission in its REST form.
pub fn permission() -> Value {
    json!({
        "type": "MeshTrafficPermission",
        "mesh": MESH,
        "name": PERMISSION,
        "spec": permission_spec(),
    })
}

/// The canonical spec of the permission.
pub fn permission_spec() -> Value {
    let everyone = json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}")}});
    json!({"rules": [{"default": {"allow": [everyone]}}]})
}
