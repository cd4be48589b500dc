//! Questions about small meshes. The oracle compares the answers with real Envoys.

mod addresses;
mod admitted;
mod classes;
mod convert;
mod cross_mesh;
mod directory;
mod drains;
mod effective;
mod external;
mod findings;
mod impact;
mod opa;
mod oracle;
mod plain_text;
mod protection;
mod reachable;
mod steps;
mod teams;
mod tunnels;
mod unreachable;
mod why;
mod why_parts;
mod zones;

use ikada_controllers::{ServiceOptions, settle};
use ikada_model::{Json, Key, Kind, decode};
use ikada_rego_evaluator as _;
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

/// The world with these resources written.
fn with(world: &World, resources: impl IntoIterator<Item = Value>) -> World {
    let put = |body: Value| {
        let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
        let decoded = decode::decode(kind, &body).unwrap();
        let named = body["mesh"].as_str().unwrap_or("default");
        let mesh = if kind.is_mesh_scoped() { named } else { "" };
        Op::Put(Put::new(
            Key::new(kind, mesh, &decoded.name),
            decoded.labels,
            Json::from_value(decoded.spec.value()),
        ))
    };
    let entry = EntryMeta {
        index: world.index() + 1,
        time: ikada_model::Timestamp::from_millis(1000),
    };
    let (next, _, outcome) = world.apply(
        entry,
        &Command {
            id: u128::from(entry.index).to_be_bytes(),
            ops: resources.into_iter().map(put).collect(),
        },
    );
    outcome.unwrap();
    next
}

/// Whether a reason for an incomplete answer is only that a proxy has not reported its callers.
fn is_about_reports(reason: &str) -> bool {
    reason.starts_with("Unknown callers in plain text")
}

fn mesh(mtls: bool) -> Value {
    let backend = if mtls { "ca" } else { "" };
    json!({
        "type": "Mesh",
        "name": "default",
        "mtls": {"enabledBackend": backend, "backends": [{"name": "ca", "type": "builtin"}]},
    })
}

/// A sidecar at 10.0.0.HOST that serves HTTP and calls `backend`.
fn sidecar(name: &str, service: &str, host: u8) -> Value {
    json!({
        "type": "Dataplane",
        "name": name,
        "labels": {"app": service},
        "networking": {
            "address": format!("10.0.0.{host}"),
            "inbound": [{
                "port": 8080,
                "tags": {"kuma.io/service": service, "kuma.io/protocol": "http", "instance": name},
            }],
            "outbound": [{"port": 10001, "tags": {"kuma.io/service": "backend"}}],
        },
    })
}

fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "name": name, "spec": spec})
}

/// A permission for `backend` in the `from` form. An empty client is the whole mesh.
fn permission(name: &str, items: &[(&str, &str)]) -> Value {
    let item = |(client, action): &(&str, &str)| {
        let target = if client.is_empty() {
            json!({"kind": "Mesh"})
        } else {
            json!({"kind": "MeshSubset", "tags": {"kuma.io/service": client}})
        };
        json!({"targetRef": target, "default": {"action": action}})
    };
    let from: Vec<Value> = items.iter().map(item).collect();
    policy(
        "MeshTrafficPermission",
        name,
        json!({"targetRef": {"kind": "Dataplane", "labels": {"app": "backend"}}, "from": from}),
    )
}

/// `web` and `cron` call two instances of `backend`.
fn shop(mtls: bool) -> World {
    let proxies = [
        sidecar("web-1", "web", 1),
        sidecar("cron-1", "cron", 2),
        sidecar("backend-1", "backend", 3),
        sidecar("backend-2", "backend", 4),
    ];
    settle(
        with(&World::empty(), proxies.into_iter().chain([mesh(mtls)])),
        &ServiceOptions::default(),
    )
}

/// A resource as the global stores it for a zone.
fn synced(mut resource: Value, zone: &str) -> Value {
    let name = resource["name"].as_str().unwrap().to_owned();
    resource["name"] = format!("{name}-of-{zone}").into();
    for (label, value) in [
        ("kuma.io/origin", "zone"),
        ("kuma.io/zone", zone),
        ("kuma.io/display-name", &name),
    ] {
        resource["labels"][label] = value.into();
    }
    resource
}

/// The global of `web` in zone east and `backend` in zone west.
fn two_zones() -> World {
    let offered = json!({
        "mesh": "default",
        "instances": 1,
        "tags": {"kuma.io/service": "backend", "kuma.io/protocol": "http", "kuma.io/zone": "west"},
    });
    let networking = json!({
        "address": "10.0.1.1",
        "port": 10001,
        "advertisedAddress": "192.0.2.1",
        "advertisedPort": 10001,
    });
    let ingress = json!({
        "type": "ZoneIngress",
        "name": "in",
        "zone": "west",
        "networking": networking,
        "availableServices": [offered],
    });
    let web = synced(sidecar("web-1", "web", 1), "east");
    let backend = synced(sidecar("backend-1", "backend", 3), "west");
    with(
        &World::empty(),
        [mesh(true), web, backend, synced(ingress, "west")],
    )
}
