use crate::{mesh_service, world};
use ikada_model::{Json, Key, Kind, Resource};
use ikada_traffic::{
    Directory,
    permissions::{Remainder, Selectors, names, without_allow_all},
};
use serde_json::{Value, json};

#[test]
fn only_what_allows_a_whole_trust_domain_of_the_mesh_is_removed() {
    let remainder = |kind: Kind, spec: &Value| {
        without_allow_all(
            &Resource::new(Key::new(kind, "m", "p"), Json::from_value(spec)),
            &["spiffe://m/".to_owned()].into(),
        )
    };
    let prefix = |value: &str| json!({"spiffeID": {"type": "Prefix", "value": value}});
    let rules = |conf: Value| json!({"rules": [{"default": conf}]});
    let from =
        |target: Value, action: &str| json!({"targetRef": target, "default": {"action": action}});
    let all = json!({"kind": "Mesh"});
    let some = json!({"kind": "MeshSubset", "tags": {"team": "a"}});
    let mut health = prefix("spiffe://m");
    health["method"] = "GET".into();
    for (spec, wanted) in [
        (
            rules(json!({"allow": [prefix("spiffe://m")]})),
            Remainder::Nothing,
        ),
        (
            rules(json!({"allowWithShadowDeny": [prefix("spiffe://")]})),
            Remainder::Nothing,
        ),
        (
            rules(json!({
                "allow": [prefix("spiffe://m/ns/shop"), prefix("spiffe://partner"), health],
            })),
            Remainder::Unchanged,
        ),
        (
            rules(json!({"allow": [prefix("spiffe://m"), {"plainTextFrom": "10.0.0.0/8"}]})),
            Remainder::Spec(rules(json!({"allow": [{"plainTextFrom": "10.0.0.0/8"}]}))),
        ),
        (
            rules(json!({"deny": [prefix("spiffe://m")]})),
            Remainder::Unchanged,
        ),
        (
            rules(json!({"allow": [prefix("spiffe://m/")], "deny": [prefix("spiffe://m/bad")]})),
            Remainder::Spec(rules(json!({"deny": [prefix("spiffe://m/bad")]}))),
        ),
        (
            json!({"from": [from(all.clone(), "Deny"), from(some.clone(), "Allow")]}),
            Remainder::Unchanged,
        ),
        (
            json!({"from": [from(all, "Allow"), from(some.clone(), "Deny")]}),
            Remainder::Spec(json!({"from": [from(some, "Deny")]})),
        ),
    ] {
        assert_eq!(
            remainder(Kind::MeshTrafficPermission, &spec),
            wanted,
            "{spec}"
        );
    }
    let legacy = |service: &str| {
        json!({
            "sources": [{"match": {"kuma.io/service": service}}],
            "destinations": [{"match": {"kuma.io/service": "*"}}],
        })
    };
    assert_eq!(
        remainder(Kind::TrafficPermission, &legacy("*")),
        Remainder::Nothing
    );
    assert_eq!(
        remainder(Kind::TrafficPermission, &legacy("web")),
        Remainder::Unchanged
    );
}

fn proxy(name: &str, labels: Value, inbound: Value) -> Value {
    let networking = json!({"address": "10.0.0.1", "inbound": inbound});
    json!({"type": "Dataplane", "name": name, "labels": labels, "networking": networking})
}

fn tagged(ports: &[(&str, u32)]) -> Value {
    let inbound =
        |(service, port): &(&str, u32)| json!({"port": port, "tags": {"kuma.io/service": service}});
    ports.iter().map(inbound).collect()
}

fn selectors(resources: impl IntoIterator<Item = Value>) -> Selectors {
    Selectors::new(&Directory::of(&world(resources), "default", Some("east")))
}

#[test]
fn a_selector_uses_a_label_only_if_exactly_the_proxies_of_the_service_have_it() {
    let ports = json!([{"port": 80, "name": "http"}, {"port": 81}]);
    let selectors = selectors([
        proxy("a", json!({"app": "api"}), tagged(&[("api", 80)])),
        proxy("b", json!({"app": "db"}), tagged(&[("db", 80)])),
        proxy("c", json!({"app": "db"}), tagged(&[("backup", 80)])),
        proxy("d", json!({"kuma.io/workload": "shop"}), ports),
        proxy("e", json!({"app": "api"}), tagged(&[("job", 49151)])),
    ]);

    let target = |proxy: usize| &selectors.of((proxy, 0)).target;
    assert_eq!(
        *target(0),
        json!({"kind": "Dataplane", "labels": {"app": "api"}})
    );
    assert_eq!(
        *target(1),
        json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "db"}})
    );
    assert_eq!(
        *target(3),
        json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "shop"}, "sectionName": "http"})
    );
}

#[test]
fn a_selector_names_the_port_if_any_instance_has_several() {
    let labels = json!({"app": "cache"});
    let both = tagged(&[("cache", 6379), ("cache", 11211)]);
    let selectors = selectors([
        proxy("a", labels.clone(), both),
        proxy("b", labels.clone(), tagged(&[("cache", 11211)])),
    ]);

    let wanted = json!({"kind": "Dataplane", "labels": labels, "sectionName": "11211"});
    assert_eq!(selectors.of((0, 1)).target, wanted);
    assert_eq!(selectors.of((0, 1)).name, "cache-11211");
    assert_eq!(selectors.of((1, 0)), selectors.of((0, 1)));
    assert_eq!(selectors.of((0, 0)).section(), Some("6379"));
}

#[test]
fn a_port_that_is_another_service_at_some_instance_is_not_selected_by_its_number() {
    let labels = json!({"app": "shop"});
    let selectors = selectors([
        proxy("a", labels.clone(), tagged(&[("web", 80), ("admin", 81)])),
        proxy("b", labels, tagged(&[("web", 81), ("admin", 80)])),
    ]);

    assert!(selectors.of((0, 0)).is_by_tag());
}

#[test]
fn a_selector_takes_the_labels_of_the_mesh_service() {
    let labels = json!({"component": "api", "pod-template-hash": "5d"});
    let selector = json!({"dataplaneLabels": {"matchLabels": {"component": "api"}}});
    let selectors = selectors([
        proxy("a", labels, tagged(&[("api", 8080)])),
        mesh_service("api", selector),
    ]);

    assert_eq!(
        selectors.of((0, 0)).target,
        json!({"kind": "Dataplane", "labels": {"component": "api"}})
    );
}

#[test]
fn a_selector_also_selects_the_next_version_of_a_service() {
    let blue = |service: &str, label: &str, value: &str| {
        let labels = json!({"kuma.io/workload": format!("{service}-blue"), label: value});
        proxy(service, labels, tagged(&[(service, 8080)]))
    };
    let selector = json!({"dataplaneLabels": {"matchLabels": {"component": "backend"}}});
    let selectors = selectors([
        blue("api", "component", "backend"),
        blue("db", "app", "db"),
        blue("queue", "team", "shop"),
        mesh_service("api", selector),
    ]);

    let labels = |proxy: usize| &selectors.of((proxy, 0)).target["labels"];
    assert_eq!(*labels(0), json!({"component": "backend"}));
    assert_eq!(*labels(1), json!({"app": "db"}));
    assert!(selectors.of((2, 0)).is_by_tag());
}

#[test]
fn any_service_gets_valid_and_distinct_names() {
    for service in ["web", "web_shop_svc_80", "Wéb.", &"x".repeat(300)] {
        let all: std::collections::BTreeSet<String> =
            names(&format!("observed-{service}"), &json!({}))
                .take(3)
                .collect();
        let is_valid = |name: &String| {
            name.len() <= 63
                && !name.ends_with('-')
                && name
                    .bytes()
                    .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        assert!(all.len() == 3 && all.iter().all(is_valid), "{all:?}");
    }
}
