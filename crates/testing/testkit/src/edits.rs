//! A mesh with a route for each service, and edits of it that never repeat. The tests of memory
//! apply them to a `World` and to a real node. All resources are in REST form.

use serde_json::{Value, json};

const SERVICE: &str = "kuma.io/service";
/// The number of services that each sidecar calls.
pub const CALLED: usize = 3;

/// What an edit changes.
#[derive(Clone, Copy, Debug)]
pub enum Edit {
    /// The MeshHTTPRoute of the sidecars to a service.
    Route,
    /// The MeshHTTPRoute of the gateway to a service.
    GatewayRoute,
    /// The MeshTimeout of all proxies.
    Timeout,
    /// The MeshTrafficPermission of all proxies.
    Permission,
    /// The ports of a MeshService.
    Service,
    /// The address and a tag of a service's Dataplane.
    Instance,
}

impl Edit {
    /// Every kind of edit.
    pub const ALL: [Edit; 6] = [
        Edit::Service,
        Edit::Instance,
        Edit::Route,
        Edit::GatewayRoute,
        Edit::Timeout,
        Edit::Permission,
    ];

    /// One version of the edited resource. The mesh-wide policies ignore `service`.
    pub fn resource(self, service: usize, version: usize) -> Value {
        let name = format!("svc-{service}");
        let mesh = json!({"kind": "Mesh"});
        let rules = json!([{
            "matches": [{"path": {"type": "PathPrefix", "value": format!("/{name}/{version}")}}],
            "default": {"backendRefs": [backend(service)]},
        }]);
        match self {
            Edit::Route => {
                let target = json!({"kind": "MeshService", "name": name});
                let spec = json!({
                    "targetRef": {"kind": "MeshSubset", "tags": {SERVICE: "client"}},
                    "to": [{"targetRef": target, "rules": rules}],
                });
                resource("MeshHTTPRoute", &name, "spec", spec)
            }
            Edit::GatewayRoute => {
                let spec = json!({
                    "targetRef": {"kind": "MeshGateway", "name": "edge"},
                    "to": [{"targetRef": mesh, "rules": rules}],
                });
                resource("MeshHTTPRoute", &format!("edge-{name}"), "spec", spec)
            }
            Edit::Timeout => {
                let conf = json!({"idleTimeout": format!("{}s", 1 + version)});
                let spec = json!({"to": [{"targetRef": mesh, "default": conf}]});
                resource("MeshTimeout", "all", "spec", spec)
            }
            Edit::Permission => {
                let clients = json!({"kind": "MeshSubset", "tags": {"v": version.to_string()}});
                let from = json!([{"targetRef": clients, "default": {"action": "Allow"}}]);
                resource(
                    "MeshTrafficPermission",
                    "all",
                    "spec",
                    json!({"from": from}),
                )
            }
            Edit::Service => {
                let spec = json!({
                    "selector": {"dataplaneTags": {SERVICE: name}},
                    "ports": [
                        {"name": "http", "port": 80, "targetPort": 80, "appProtocol": "http"},
                        {"name": format!("v{version}"), "port": 81, "targetPort": 81},
                    ],
                });
                resource("MeshService", &name, "spec", spec)
            }
            Edit::Instance => {
                let networking = json!({
                    "address": format!("127.1.{}.{}", version / 250 % 250, 1 + version % 250),
                    "inbound": [{"port": 80, "tags": {SERVICE: name, "v": version.to_string()}}],
                });
                resource("Dataplane", &name, "networking", networking)
            }
        }
    }
}

fn resource(kind: &str, name: &str, field: &str, content: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, field: content})
}

fn backend(service: usize) -> Value {
    json!({"kind": "MeshService", "name": format!("svc-{service}"), "port": 80})
}

/// The Mesh, its MeshGateway, and the first version of everything that is edited.
pub fn mesh(services: usize) -> Vec<Value> {
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    });
    let conf = json!({"listeners": [{"port": 8080, "protocol": "HTTP"}]});
    let mut gateway = resource("MeshGateway", "edge", "conf", conf);
    gateway["selectors"] = json!([{"match": {SERVICE: "edge"}}]);
    let mut all = vec![mesh, gateway];
    for edit in Edit::ALL {
        all.extend((0..services).map(|service| edit.resource(service, 0)));
    }
    all.dedup();
    all
}

/// The Dataplane `edge` of the gateway.
pub fn gateway() -> Value {
    let networking = json!({
        "address": "127.2.0.1",
        "gateway": {"type": "BUILTIN", "tags": {SERVICE: "edge"}},
    });
    resource("Dataplane", "edge", "networking", networking)
}

/// The Dataplane `client-NUMBER`, which calls the first [`CALLED`] services. It is transparent if
/// the number is even.
pub fn sidecar(number: usize) -> Value {
    let mut networking = json!({
        "address": "127.2.0.2",
        "inbound": [{"port": 80, "tags": {SERVICE: "client"}}],
    });
    if number.is_multiple_of(2) {
        networking["transparentProxying"] = json!({
            "redirectPortInbound": 15006,
            "redirectPortOutbound": 15001,
            "reachableBackends": {"refs": Value::from_iter((0..CALLED).map(backend))},
        });
    } else {
        let outbound = |service| json!({"port": 10_000 + service, "backendRef": backend(service)});
        networking["outbound"] = (0..CALLED).map(outbound).collect();
    }
    resource(
        "Dataplane",
        &format!("client-{number}"),
        "networking",
        networking,
    )
}
