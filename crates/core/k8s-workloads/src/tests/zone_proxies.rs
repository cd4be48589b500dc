//! Zone proxies that start or stop beside others, as Kuma's and Ikada's do in a takeover.

use super::*;

fn zone_proxy(kind: &str, name: &str, app: &str) -> Value {
    let mut pod = pod(name, json!({"app": app}));
    pod["metadata"]["annotations"] = json!({
        format!("kuma.io/{kind}"): "enabled",
        "kuma.io/ingress-public-address": app,
        "kuma.io/ingress-public-port": "10001",
    });
    pod
}

/// What follows from the terminating Pod `leaving` of the Service `old`, once these Pods exist.
fn leaving_beside(kind: Kind, annotation: &str, apps: &[&str]) -> Option<String> {
    let world = world(&[]);
    let mut leaving = zone_proxy(annotation, "leaving", "old");
    leaving["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    let [old, new] = ["old", "new"].map(|app| service(app, json!({"app": app}), 8080));
    let (mut cache, _) = loaded([&leaving, &old, &new], &world);

    for app in apps {
        cache.apply(&decoded(&zone_proxy(annotation, app, app)));
    }
    cache.take_changes(&world);

    match cache.get(&Key::new(kind, "", "leaving.kuma-system"), &world) {
        Target::Present(present) => Some(present.wanted.unwrap().spec.text().to_owned()),
        _ => None,
    }
}

#[test]
fn an_address_without_a_ready_ingress_is_withdrawn_only_if_another_has_one() {
    let is_advertised = |apps| {
        let spec = leaving_beside(Kind::ZoneIngress, "ingress", apps).unwrap();
        spec.contains("advertisedAddress")
    };

    assert!(is_advertised(&[]));
    assert!(is_advertised(&["old", "new"]));
    assert!(!is_advertised(&["new"]));
}

#[test]
fn a_terminating_egress_stays_only_if_no_other_is_ready() {
    assert!(leaving_beside(Kind::ZoneEgress, "egress", &[]).is_some());
    assert!(leaving_beside(Kind::ZoneEgress, "egress", &["new"]).is_none());
}

/// What follows from the only ingress, if the store has this spec for it.
fn ingress_over(pod: &Value, stored: &Value) -> Target {
    let key = Key::new(Kind::ZoneIngress, "", "site.kuma-system");
    let put = Put::new(key.clone(), Labels::new(), Json::from_value(stored));
    let command = Command {
        id: [2; 16],
        ops: vec![Op::Put(put)],
    };
    let meta = EntryMeta {
        index: 2,
        time: Timestamp::ZERO,
    };
    let (world, ..) = world(&[]).apply(meta, &command);

    let mut balancer = service("site", json!({"app": "site"}), 8080);
    balancer["spec"]["type"] = json!("LoadBalancer");
    balancer["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    loaded([pod, &balancer], &world).0.get(&key, &world)
}

#[test]
fn a_closed_ingress_advertises_nothing_and_keeps_its_published_tunnel() {
    let mut pod = pod("site", json!({"app": "site"}));
    pod["metadata"]["annotations"] =
        json!({"kuma.io/ingress": "enabled", "ikada.io/ingress-closed": "true"});
    let tunnel = json!({"key": "a".repeat(64), "ports": {"other": 23000}});

    let Target::Present(present) = ingress_over(&pod, &json!({"tunnel": tunnel})) else {
        panic!("there is no ZoneIngress");
    };

    let spec = present.wanted.unwrap().spec.parsed();
    assert_eq!(spec["networking"]["closed"], true);
    assert_eq!(spec["networking"]["advertisedAddress"], Value::Null);
    assert_eq!(spec["tunnel"], tunnel);
}

#[test]
fn a_closed_ingress_cannot_have_a_public_address() {
    let mut pod = zone_proxy("ingress", "site", "site");
    pod["metadata"]["annotations"]["ikada.io/ingress-closed"] = json!("true");

    assert!(!matches!(
        ingress_over(&pod, &json!({})),
        Target::Present(_)
    ));
}
