//! The forms in which a user names a service of the map.

use crate::{mesh_service, synced, world};
use ikada_traffic::{
    Directory,
    top::{Focus, FocusError},
};
use serde_json::{Value, json};

const EAST: &str = "service/east/web";
const WEST: &str = "service/west/web";
const MULTI_ZONE: &str = "multi-zone//web";

fn generator(name: &str, field: &str, origin: &str, suffix: &str) -> Value {
    let spec = json!({
        "selector": {field: {"matchLabels": {"kuma.io/origin": origin}}},
        "template": format!("{{{{ .DisplayName }}}}.{suffix}"),
    });
    json!({"type": "HostnameGenerator", "name": name, "spec": spec})
}

/// A global on which two MeshServices and a MeshMultiZoneService are named `web`.
fn directory() -> Directory {
    let selector = json!({"dataplaneTags": {"app": "web"}});
    let web = mesh_service("web", selector.clone());
    let mut cart = synced(mesh_service("cart", selector), "east");
    cart["labels"]["k8s.kuma.io/namespace"] = "shop".into();
    let spec = json!({
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}},
        "ports": [{"port": 80}],
    });
    let world = world([
        synced(web.clone(), "east"),
        synced(web, "west"),
        cart,
        json!({"type": "MeshMultiZoneService", "name": "web", "spec": spec}),
        generator("all", "meshMultiZoneService", "global", "mzsvc.mesh.local"),
        generator(
            "synced",
            "meshService",
            "global",
            "svc.{{ .Zone }}.mesh.local",
        ),
        synced(generator("local", "meshService", "zone", "corp"), "east"),
    ]);
    Directory::of(&world, "default", None)
}

#[test]
fn each_form_finds_only_the_services_that_it_means() {
    let directory = directory();
    for (reference, expected) in [
        ("web", &[EAST, WEST, MULTI_ZONE][..]),
        ("west/web", &[WEST]),
        ("MeshService/web", &[EAST, WEST]),
        ("meshservice/east/web", &[EAST]),
        ("MeshMultiZoneService/web", &[MULTI_ZONE]),
        (MULTI_ZONE, &[MULTI_ZONE]),
        ("web-of-west", &[WEST]),
        ("web.svc.west.mesh.local", &[WEST]),
        ("Web.mzsvc.mesh.local.", &[MULTI_ZONE]),
        ("web.corp", &[EAST]),
        ("east/cart", &["service/east/cart.shop"]),
        ("cart.shop.svc.cluster.local", &["service/east/cart.shop"]),
        ("MeshExternalService/web", &[]),
        ("east/web-of-west", &[]),
        ("web.example.org", &[]),
        ("//", &[]),
    ] {
        let found = directory.find(reference).into_iter();
        let ids = Vec::from_iter(found.map(|node| directory.nodes[node].id.as_str()));
        assert_eq!(ids, expected, "{reference}");
    }
}

#[test]
fn a_zone_that_does_not_exist_is_named_in_the_error() {
    let focus = Focus::new(&directory(), Some("north/web"), None, None);

    assert_eq!(focus.unwrap_err(), FocusError::Zone("north".to_owned()));
}
