//! A writer is told when its routes and ports multiply beyond its share, in either order.

use crate::mesh::{self, body, kind, with};
use ikada_admission::{
    Context, Origin, WarningKind, WriteRequest, admit_blocking, stored_warnings,
};
use ikada_model::{Key, Kind, Mode, decode, labels};
use ikada_world::World;
use serde_json::{Value, json};

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    let (display_name, namespace) = name.split_once('.').unwrap();
    let labels = json!({
        labels::DISPLAY_NAME: display_name,
        labels::NAMESPACE: namespace,
        labels::KUBERNETES_UID: "1",
    });
    body(json!({"type": kind, "name": name, "labels": labels, "spec": spec}))
}

fn service(name: &str, ports: u32) -> Value {
    let port = |port| json!({"port": port, "appProtocol": "http"});
    let spec = json!({
        "selector": {"dataplaneRef": {"name": name}},
        "ports": Vec::from_iter((1..=ports).map(port)),
    });
    object("MeshService", name, &spec)
}

fn route(name: &str, rules: usize) -> Value {
    let rule = |number| {
        let path = json!({"type": "PathPrefix", "value": format!("/r{number}")});
        json!({"matches": [{"path": path}], "default": {}})
    };
    let target = json!({"kind": "MeshService", "name": name.split('.').next()});
    let to = json!([{"targetRef": target, "rules": Vec::from_iter((0..rules).map(rule))}]);
    let mut route = object("MeshHTTPRoute", name, &json!({"to": to}));
    route["labels"][labels::POLICY_ROLE] = "producer".into();
    route
}

/// Returns the warnings about shares that a tenant may read, or why the write is rejected.
fn write(world: &World, body: &Value) -> Result<String, String> {
    let decoded = decode::decode(kind(body), body).unwrap();
    let key = Key::new(kind(body), "default", &decoded.name);
    let request = WriteRequest::new(Origin::Kubernetes, &key, &decoded.labels, &decoded.spec);
    let cx = Context {
        world,
        ..Context::offline()
    };
    let admitted = admit_blocking(cx, request).map_err(|error| error.to_string())?;
    let warnings = admitted.warnings.into_iter();
    Ok(warnings
        .filter(|one| one.kind == WarningKind::OverShare && one.sources.is_empty())
        .map(|one| one.message)
        .collect())
}

#[test]
fn a_route_is_counted_for_each_port_of_its_service() {
    let world = with(&mesh::mesh(1), &service("media.team", 300));
    let mut large = route("media.team", 500);
    let why = write(&world, &large).unwrap_err();
    assert!(why.contains("each of a service's 300 ports"), "{why}");
    large["spec"]["to"][0]["targetRef"]["sectionName"] = "1".into();
    assert_eq!(write(&world, &large).unwrap(), "");
}

#[test]
fn a_service_after_its_route_gets_a_warning_and_the_route_may_shrink() {
    let world = with(&mesh::mesh(1), &route("media.team", 500));
    assert_eq!(write(&world, &service("media.team", 30)).unwrap(), "");
    let warning = write(&world, &service("media.team", 300)).unwrap();
    assert!(
        warning.contains("MeshHTTPRoute \"media.team\""),
        "{warning}"
    );

    let world = with(&world, &service("media.team", 300));
    let stored = world.find(Kind::MeshHTTPRoute, "default", "media.team");
    let found = stored_warnings(&world, Mode::Zone { federated: false }, stored.unwrap());
    assert!(found.iter().any(|one| one.kind == WarningKind::OverShare));
    assert!(write(&world, &route("media.team", 501)).is_err());
    assert_ne!(write(&world, &route("media.team", 200)).unwrap(), "");
}

#[test]
fn the_routes_and_the_ports_of_a_namespace_add_up() {
    let mut world = with(&mesh::mesh(1), &route("a.team", 2));
    for name in ["a.team", "b.team", "b.shop"] {
        world = with(&world, &service(name, 10_000));
    }
    for too_much in [route("b.team", 2), service("c.team", 3)] {
        let why = write(&world, &too_much).unwrap_err();
        assert!(why.contains("of namespace \"team\""), "{why}");
    }
    write(&world, &route("b.shop", 2)).unwrap();
    write(&world, &service("c.shop", 3)).unwrap();
}
