//! Each field of a Service is honored, or gives the Service an Event.

use super::{
    adoption::{mesh, web},
    *,
};
use k8s_openapi::api::core::v1::ServiceSpec;
use std::collections::BTreeSet;

enum Effect {
    /// The derived resources have this text, which they lack without the field.
    Honored(&'static str),
    /// An Event has this text.
    Reported(&'static str),
    /// Kubernetes acts on it where no sidecar is involved, so nothing changes.
    Elsewhere,
}

/// The text of all that follows from the Service `web` with these fields, and that of the Events.
fn derived(world: &World, fields: &Value) -> (String, String) {
    let mut service = web();
    for (field, value) in fields.as_object().unwrap() {
        service["spec"][field] = value.clone();
    }
    let mut pod = pod("web", json!({"app": "web"}));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "False"}]);
    let (cache, changes) = loaded([&service, &pod, &slice("web-1", "web", Some("web"))], world);
    let describe = |key: &Key| {
        let Target::Present(present) = cache.get(key, world) else {
            panic!("{key}")
        };
        let wanted = present.wanted.unwrap();
        let status = present.status.unwrap_or_default();
        format!(
            "{:?} {} {}",
            wanted.labels,
            wanted.spec.text(),
            status.text()
        )
    };
    let events = changes.events.into_iter().map(|event| event.message);
    (cache.keys().map(describe).collect(), events.collect())
}

fn rows() -> Vec<(Value, Effect)> {
    use Effect::{Elsewhere, Honored, Reported};
    let timeout = json!({"clientIP": {"timeoutSeconds": 60}});
    vec![
        (json!({"clusterIP": "10.96.0.9"}), Honored("10.96.0.9")),
        (json!({"clusterIP": "None"}), Honored("dataplaneRef")),
        (
            json!({"clusterIPs": ["10.96.0.1", "fd00::9"], "ipFamilies": ["IPv4", "IPv6"]}),
            Honored(r#"[{"ip":"10.96.0.1"},{"ip":"fd00::9"}]"#),
        ),
        (json!({"ipFamilyPolicy": "PreferDualStack"}), Elsewhere),
        (json!({"selector": {"app": "db"}}), Honored("49151")),
        (json!({"ports": [{"port": 81}]}), Honored(r#""port":81"#)),
        (
            json!({"ports": [{"port": 53, "protocol": "UDP"}]}),
            Reported("53/UDP"),
        ),
        (
            json!({"publishNotReadyAddresses": true}),
            Honored(r#""ready":true"#),
        ),
        (json!({"sessionAffinity": "ClientIP"}), Honored("ClientIP")),
        (
            json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": timeout}),
            Reported("sessionAffinityConfig"),
        ),
        (json!({"internalTrafficPolicy": "Local"}), Honored("Local")),
        (
            json!({"trafficDistribution": "PreferClose"}),
            Honored("PreferSameZone"),
        ),
        (
            json!({"trafficDistribution": "PreferSameNode"}),
            Honored("PreferSameNode"),
        ),
        (
            json!({"trafficDistribution": "Later"}),
            Reported("trafficDistribution"),
        ),
        (
            json!({"externalTrafficPolicy": "Local"}),
            Reported("externalTrafficPolicy"),
        ),
        (
            json!({"externalIPs": ["192.0.2.1"]}),
            Reported("externalIPs"),
        ),
        (json!({"type": "NodePort"}), Reported("type: NodePort")),
        (
            json!({"type": "LoadBalancer"}),
            Reported("type: LoadBalancer"),
        ),
        (
            json!({"type": "ExternalName", "clusterIP": null}),
            Honored("49151"),
        ),
        (json!({"externalName": "db.example.com"}), Elsewhere),
        (json!({"allocateLoadBalancerNodePorts": false}), Elsewhere),
        (json!({"healthCheckNodePort": 30001}), Elsewhere),
        (json!({"loadBalancerClass": "example.com/lb"}), Elsewhere),
        (json!({"loadBalancerIP": "192.0.2.2"}), Elsewhere),
        (
            json!({"loadBalancerSourceRanges": ["192.0.2.0/24"]}),
            Elsewhere,
        ),
    ]
}

/// Finds the fields of a struct by the list that it gives to a deserializer.
struct FieldNames<'a>(&'a mut &'static [&'static str]);

impl<'de> serde::Deserializer<'de> for FieldNames<'_> {
    type Error = serde::de::value::Error;

    fn deserialize_any<V: serde::de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom("there is no value"))
    }

    fn deserialize_struct<V: serde::de::Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[test]
fn every_field_is_honored_or_reported() {
    let world = mesh("STRICT");
    let (usual, no_events) = derived(&world, &json!({}));
    assert_eq!(no_events, "");
    let mut covered = BTreeSet::new();
    for (fields, effect) in rows() {
        let (resources, events) = derived(&world, &fields);
        let holds = match effect {
            Effect::Honored(text) => {
                resources.contains(text) && !usual.contains(text) && events.is_empty()
            }
            Effect::Reported(text) => events.contains(text),
            Effect::Elsewhere => resources == usual && events.is_empty(),
        };
        assert!(holds, "{fields}\n{resources}\n{events}");
        covered.extend(fields.as_object().unwrap().keys().cloned());
    }
    let mut all: &[&str] = &[];
    <ServiceSpec as serde::Deserialize>::deserialize(FieldNames(&mut all)).unwrap_err();
    assert_eq!(
        covered,
        all.iter().map(|field| (*field).to_owned()).collect()
    );
}

#[test]
fn a_mesh_with_legacy_services_reports_how_it_balances() {
    let world = world(&[("default", "Disabled")]);
    for (field, value) in [
        ("sessionAffinity", "ClientIP"),
        ("internalTrafficPolicy", "Local"),
        ("trafficDistribution", "PreferClose"),
    ] {
        let (_, events) = derived(&world, &json!({field: value}));
        assert!(
            events.contains(field) && events.contains("Exclusive"),
            "{events}"
        );
    }
}

#[test]
fn each_service_has_its_own_view_of_a_pod_that_is_not_ready() {
    let mut web = pod("web", json!({"app": "web"}));
    web["status"]["containerStatuses"] = json!([{"name": "app", "ready": false}]);
    let mut peers = service("peers", json!({"app": "web"}), 8080);
    peers["spec"]["publishNotReadyAddresses"] = true.into();
    let all = [web, peers, service("web", json!({"app": "web"}), 8080)];
    assert_eq!(
        inbounds(&all),
        json!([["peers", null], ["web", "NotReady"]])
    );
}

/// The name, the port and the target of each port of the MeshService for a headless Service's Pod.
fn headless_ports(ports: Value, pod: &Value) -> Value {
    let mut headless = web();
    headless["spec"]["clusterIP"] = "None".into();
    headless["spec"]["ports"] = ports;
    let all = [headless, pod.clone(), slice("web-1", "web", Some("web"))];
    let name = services::headless_name("web", "kuma-system", "web");
    let spec = wanted(&all, Kind::MeshService, &name)
        .unwrap()
        .spec
        .parsed();
    let ports = spec["ports"].items().iter();
    ports
        .map(|it| json!([it["name"], it["port"], it["targetPort"]]))
        .collect()
}

#[test]
fn a_headless_service_has_the_ports_of_its_pod() {
    let mut web = pod("web", json!({"app": "web"}));
    web["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 8080, "name": "main"}, {"containerPort": 81}]);
    let named = json!([{"name": "http", "port": 80, "targetPort": "main"}]);
    assert_eq!(
        headless_ports(named, &web),
        json!([["http", 8080, "main"], ["80", 80, "main"]])
    );
    let shadowed = json!([{"port": 81, "targetPort": 9000}]);
    assert_eq!(
        headless_ports(shadowed, &web),
        json!([["9000", 9000, 9000]])
    );
    assert_eq!(
        headless_ports(json!([]), &web),
        json!([["81", 81, 81], ["8080", 8080, 8080]])
    );
    web["metadata"]["annotations"]["traffic.kuma.io/exclude-inbound-ports"] = "22, 80-90".into();
    assert_eq!(
        headless_ports(json!([]), &web),
        json!([["8080", 8080, 8080]])
    );
}

#[test]
fn a_pod_keeps_its_identity_behind_a_headless_service_without_ports() {
    let (resources, _) = derived(&mesh("STRICT"), &json!({"clusterIP": "None", "ports": []}));
    for identity in ["\"web_kuma-system_svc\"", "\"web_kuma-system_svc_8080\""] {
        assert!(resources.contains(identity), "{resources}");
    }
}

#[test]
fn a_service_without_a_protocol_leaves_a_port_that_of_another_service() {
    let mut http = web();
    http["spec"]["ports"][0]["appProtocol"] = "http".into();
    let silent = service("web-headless", json!({"app": "web"}), 8080);
    let all = [pod("web", json!({"app": "web"})), http, silent];
    let spec = wanted(&all, Kind::Dataplane, "web").unwrap().spec.parsed();
    let inbounds = spec["networking"]["inbound"].items().iter();
    assert_eq!(
        Vec::from_iter(inbounds.map(|it| &it["protocol"])),
        ["http", "http"]
    );
}
