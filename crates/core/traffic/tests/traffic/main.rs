//! Statistics in the form that Envoy 1.40 prints, and maps of small meshes. The browser tests check
//! the map against real Envoys.

mod addresses;
mod chains;
mod comparison;
mod counting;
mod diagnosis;
mod graph;
mod observed;
mod permissions;
mod reference;
mod send;
mod stats;
mod top;
mod tunnels;

use ikada_model::{Json, Key, Kind, Timestamp, decode};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

fn world(resources: impl IntoIterator<Item = Value>) -> World {
    let put = |body: Value| {
        let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
        let decoded = decode::decode(kind, &body).unwrap();
        let mesh = if kind.is_mesh_scoped() { "default" } else { "" };
        Op::Put(Put::new(
            Key::new(kind, mesh, &decoded.name),
            decoded.labels,
            Json::from_value(decoded.spec.value()),
        ))
    };
    let ops = [json!({"type": "Mesh", "name": "default"})]
        .into_iter()
        .chain(resources)
        .map(put)
        .collect();
    let (world, _, outcome) = World::empty().apply(
        EntryMeta {
            index: 1,
            time: Timestamp::from_millis(1000),
        },
        &Command { id: [1; 16], ops },
    );
    outcome.unwrap();
    world
}

/// A resource as a global stores it for a zone.
fn synced(mut resource: Value, zone: &str) -> Value {
    let name = resource["name"].as_str().unwrap().to_owned();
    resource["name"] = format!("{name}-of-{zone}").into();
    for (label, value) in [
        ("kuma.io/origin", "zone"),
        ("kuma.io/zone", zone),
        ("kuma.io/display-name", name.as_str()),
    ] {
        resource["labels"][label] = value.into();
    }
    resource
}

fn mesh_service(name: &str, selector: Value) -> Value {
    json!({
        "type": "MeshService",
        "name": name,
        "spec": {"selector": selector, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]},
    })
}
