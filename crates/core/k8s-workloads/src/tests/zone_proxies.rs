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
