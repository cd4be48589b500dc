//! The resources of a small mesh named `default`.

use crate::free_port;
use anyhow::Result;
use ikada_model::mesh::installed;
use serde_json::{Value, json};

/// The address of proxies. A proxy at 127.0.0.1 would get no listener for Envoy's admin interface.
pub const ADDRESS: &str = "127.0.0.2";

/// The mesh `default` as `ikada-cp init` creates it, with mTLS and MeshServices.
pub fn mesh() -> Value {
    installed::mesh()
}

/// A mesh with the labels of [`mesh`], and with only these fields.
pub fn mesh_with(name: &str, mut fields: Value) -> Value {
    fields["type"] = "Mesh".into();
    fields["name"] = name.into();
    fields["labels"] = json!(installed::labels());
    fields
}

/// [`mesh`] without its labels, as Kuma or an older release has it. It has Kuma's initial policies
/// only on a node with [`crate::KUMA_DEFAULT_MESH`].
pub fn kuma_mesh() -> Value {
    let mut mesh = installed::mesh_spec();
    mesh["type"] = "Mesh".into();
    mesh["name"] = installed::MESH.into();
    mesh
}

/// A permission that says `Allow` or `Deny` to all traffic of that mesh.
pub fn permission(action: &str) -> Value {
    json!({
        "type": "MeshTrafficPermission",
        "mesh": "default",
        "name": "all",
        "spec": {
            "targetRef": {"kind": "Mesh"},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}],
        },
    })
}

/// The Dataplane of an HTTP service in that mesh, named as the service. `app` is the port of the
/// application.
pub fn dataplane(service: &str, port: u16, app: u16, outbounds: &[Value]) -> Result<Value> {
    let tags = json!({"kuma.io/service": service, "kuma.io/protocol": "http"});
    Ok(json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": service,
        "networking": {
            "address": ADDRESS,
            "admin": {"port": free_port()?},
            "inbound": [{
                "port": port,
                "servicePort": app,
                "serviceAddress": "127.0.0.1",
                "tags": tags,
            }],
            "outbound": outbounds,
        },
    }))
}

/// An outbound on port `local` to the MeshService of a zone.
pub fn outbound(local: u16, zone: &str, service: &str, port: u16) -> Value {
    json!({
        "port": local,
        "backendRef": {
            "kind": "MeshService",
            "labels": {"kuma.io/zone": zone, "kuma.io/display-name": service},
            "port": port,
        },
    })
}
