//! The choice of Services, the rules that differ from Kuma's, and that the cache never goes stale.

mod adoption;
mod plain_text;
mod service_fields;
mod switches;
mod zone_proxies;

use super::*;
use ikada_k8s_annotations::ZONE_PROXY_TYPE;
use ikada_model::{Json, JsonExt, Key, Kind, Labels, Resource, Timestamp, labels};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use proptest::{prelude::*, test_runner::RngSeed};
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn world(meshes: &[(&str, &str)]) -> World {
    let put = |(name, mode): &(&str, &str)| {
        Op::Put(Put::new(
            Key::new(Kind::Mesh, "", name),
            Labels::new(),
            Json::from_value(&json!({"meshServices": {"mode": mode}})),
        ))
    };
    World::empty()
        .apply(
            EntryMeta {
                index: 1,
                time: Timestamp::ZERO,
            },
            &Command {
                id: [1; 16],
                ops: meshes.iter().map(put).collect(),
            },
        )
        .0
}

fn settings() -> Settings {
    let node_labels = [
        "topology.kubernetes.io/zone",
        "topology.kubernetes.io/region",
        "kubernetes.io/hostname",
    ];
    Settings {
        workload_labels: vec!["app".to_owned()],
        node_labels_to_copy: node_labels.map(str::to_owned).into(),
        ignored_service_selector_labels: vec!["hash".to_owned()],
        kumas_service: Some("former".to_owned()),
        ..Settings::default()
    }
}

fn decoded(object: &Value) -> Object {
    let kind = ObjectKind::from_name(object["kind"].text()).unwrap();
    Object::decode(kind, object).unwrap()
}

fn object(kind: &str, name: &str, mut rest: Value) -> Value {
    rest["kind"] = kind.into();
    for (field, value) in [
        ("name", name),
        ("uid", name),
        (
            "namespace",
            if ["Node", "Namespace"].contains(&kind) {
                ""
            } else {
                "kuma-system"
            },
        ),
    ] {
        rest["metadata"][field] = value.into();
    }
    rest
}

fn pod(name: &str, labels: Value) -> Value {
    let spec = json!({
        "serviceAccountName": "account",
        "containers": [{"name": "app", "ports": [{"containerPort": 8080}]}],
    });
    let metadata = json!({"labels": labels, "annotations": {"kuma.io/sidecar-injected": "true"}});
    object(
        "Pod",
        name,
        json!({"metadata": metadata, "spec": spec, "status": {"podIP": "10.1.0.1"}}),
    )
}

fn service(name: &str, selector: Value, target: u32) -> Value {
    let spec = json!({
        "clusterIP": "10.96.0.1",
        "selector": selector,
        "ports": [{"port": 80, "targetPort": target}],
    });
    object(
        "Service",
        name,
        json!({"metadata": {"labels": {labels::MESH: "default"}}, "spec": spec}),
    )
}

fn slice(name: &str, service: &str, pod: Option<&str>) -> Value {
    let target = pod.map(|pod| json!({"kind": "Pod", "name": pod, "uid": pod}));
    let endpoints =
        json!([{"addresses": ["10.1.0.1"], "targetRef": target, "conditions": {"ready": true}}]);
    object(
        "EndpointSlice",
        name,
        json!({
            "metadata": {"labels": {"kubernetes.io/service-name": service}},
            "endpoints": endpoints,
        }),
    )
}

fn loaded<'a>(objects: impl IntoIterator<Item = &'a Value>, world: &World) -> (Cache, Changes) {
    let mut cache = Cache::new(settings());
    objects
        .into_iter()
        .for_each(|object| cache.apply(&decoded(object)));
    let changes = cache.take_changes(world);
    (cache, changes)
}

fn wanted(objects: &[Value], kind: Kind, name: &str) -> Option<ikada_k8s_resources::Wanted> {
    let world = world(&[("default", "Exclusive")]);
    match loaded(objects, &world).0.get(
        &Key::new(kind, "default", &format!("{name}.kuma-system")),
        &world,
    ) {
        Target::Present(present) => Some(present.wanted.unwrap()),
        _ => None,
    }
}

/// The Service and the state of each inbound of the Pod `web`.
fn inbounds(objects: &[Value]) -> Value {
    let spec = wanted(objects, Kind::Dataplane, "web")
        .unwrap()
        .spec
        .parsed();
    spec["networking"]["inbound"]
        .as_array()
        .unwrap()
        .iter()
        .map(|i| json!([i["tags"][labels::SERVICE_NAME], i["state"]]))
        .collect()
}

#[test]
fn a_pod_has_inbounds_for_the_services_that_select_it_or_name_it() {
    let mut ignored = service("ignored", json!({"app": "web"}), 1);
    let mut alias = service("alias", json!({"app": "web"}), 2);
    ignored["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});
    alias["spec"]["type"] = "ExternalName".into();
    let all = [
        pod("web", json!({"app": "web", "hash": "new"})),
        service("preview", json!({"app": "web", "hash": "old"}), 8080),
        service("active", json!({"app": "web", "hash": "new"}), 8080),
        service("other", json!({"app": "db"}), 3),
        service("manual", json!({}), 4),
        slice("manual-1", "manual", Some("web")),
        service("outside", json!({}), 5),
        slice("outside-1", "outside", None),
        ignored,
        alias,
    ];
    assert_eq!(
        inbounds(&all),
        json!([["active", null], ["manual", null], ["preview", "Ignored"]])
    );
    assert!(
        wanted(&all, Kind::MeshService, "manual").is_some()
            && wanted(&all, Kind::MeshService, "outside").is_none()
    );
}

#[test]
fn a_pod_that_is_not_ready_serves_no_port() {
    let mut web = pod("web", json!({"app": "web"}));
    web["spec"]["containers"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "other"}));
    web["status"]["conditions"] = json!([{"type": "Ready", "status": "False"}]);
    for other_is_ready in [false, true] {
        web["status"]["containerStatuses"] =
            json!([{"name": "app", "ready": true}, {"name": "other", "ready": other_is_ready}]);
        let all = [
            web.clone(),
            service("declared", json!({"app": "web"}), 8080),
            service("undeclared", json!({"app": "web"}), 9090),
        ];
        assert_eq!(
            inbounds(&all),
            json!([["declared", "NotReady"], ["undeclared", "NotReady"]])
        );
    }
}

#[test]
fn a_pod_cannot_choose_the_labels_that_the_control_plane_believes() {
    let cluster_ip = format!("{}web", labels::CLUSTER_IP_PREFIX);
    let keys = [
        labels::SERVICE_ACCOUNT,
        labels::WORKLOAD,
        labels::NAMESPACE,
        labels::KUBERNETES_UID,
        labels::ORIGIN,
        labels::ZONE,
        &cluster_ip,
    ];
    let dataplane = wanted(
        &[pod(
            "web",
            keys.into_iter().map(|key| (key, "forged")).collect(),
        )],
        Kind::Dataplane,
        "web",
    )
    .unwrap();
    assert!(
        !dataplane.labels.values().any(|value| value == "forged"),
        "{:?}",
        dataplane.labels
    );
}

/// The labels about addresses that a dual-stack Pod gets in a mesh with this mode.
fn address_labels(mode: &str, annotations: Value, sidecar_variable: &str) -> Vec<String> {
    let mut web = pod(
        "web",
        json!({"app": "web", "address.ikada.io/10.9.9.9": "proven"}),
    );
    web["status"]["podIPs"] = json!([{"ip": "10.1.0.1"}, {"ip": "fd00::1"}]);
    let sidecar = json!({"name": "kuma-sidecar", "env": [{"name": sidecar_variable}]});
    web["spec"]["initContainers"] = json!([sidecar]);
    for (name, value) in annotations.as_object().unwrap() {
        web["metadata"]["annotations"][name] = value.clone();
    }
    let mesh = Put::new(
        Key::new(Kind::Mesh, "", "default"),
        Labels::from([(labels::DEFAULTS.to_owned(), mode.to_owned())]),
        Json::from_value(&json!({"meshServices": {"mode": "Exclusive"}})),
    );
    let entry = EntryMeta {
        index: 1,
        time: Timestamp::ZERO,
    };
    let command = Command {
        id: [1; 16],
        ops: vec![Op::Put(mesh)],
    };
    let world = World::empty().apply(entry, &command).0;

    let (cache, _) = loaded([&web, &service("web", json!({"app": "web"}), 8080)], &world);
    let key = Key::new(Kind::Dataplane, "default", "web.kuma-system");
    let Target::Present(present) = cache.get(&key, &world) else {
        panic!("the Pod has no Dataplane");
    };
    let all = present.wanted.unwrap().labels.into_iter();
    all.filter(|(name, value)| ikada_model::dataplane::addresses::is_address_label(name, value))
        .map(|(name, _)| name)
        .collect()
}

#[test]
fn the_second_address_of_a_pod_is_recorded_if_it_leads_to_ikadas_sidecar() {
    let only_ipv4 = json!({"kuma.io/transparent-proxying-ip-family-mode": "ipv4"});

    assert_eq!(
        address_labels("ikada", json!({}), "IKADA_INJECTION"),
        ["address.ikada.io/fd00--1", "ikada.io/instances"]
    );
    assert!(address_labels("ikada", only_ipv4, "IKADA_INJECTION").is_empty());
    assert!(address_labels("ikada", json!({}), "POD_NAME").is_empty());
    assert!(address_labels("kuma", json!({}), "IKADA_INJECTION").is_empty());
}

#[test]
fn a_port_that_goes_past_the_sidecar_is_marked() {
    let file = "traffic.kuma.io/transparent-proxy-config";
    for annotations in [
        json!({"traffic.kuma.io/exclude-inbound-ports": "22,8000-8999"}),
        json!({file: "redirect: {inbound: {excludePorts: [22, 8080]}}"}),
        json!({file: "redirect: {inbound: {includePorts: [80]}}"}),
        json!({file: "redirect: {inbound: {enabled: false}}"}),
    ] {
        assert_eq!(
            address_labels("ikada", annotations, "POD_NAME"),
            ["exclusion.ikada.io/port-8080"]
        );
    }
}

#[test]
fn excluded_clients_and_an_own_config_map_are_marked() {
    let file = "traffic.kuma.io/transparent-proxy-config";
    let own = "traffic.kuma.io/transparent-proxy-configmap-name";
    let clients = ["exclusion.ikada.io/from-10.0.0.0_8"];

    for (annotations, expected) in [
        (
            json!({"traffic.kuma.io/exclude-inbound-ips": "10.0.0.0/8"}),
            &clients[..],
        ),
        (
            json!({file: "redirect: {inbound: {excludePortsForIPs: [10.0.0.0/8]}}"}),
            &clients[..],
        ),
        (
            json!({file: "{}", own: "mine"}),
            &["exclusion.ikada.io/unknown"][..],
        ),
        (
            json!({file: "redirect: {inbound: {includePorts: '80,8080'}}"}),
            &[][..],
        ),
    ] {
        assert_eq!(address_labels("ikada", annotations, "POD_NAME"), expected);
    }
}

#[test]
fn a_pod_cannot_hide_from_the_global() {
    let hiding = pod("web", json!({labels::KDS_SYNC: "disabled"}));
    let dataplane = wanted(&[hiding], Kind::Dataplane, "web").unwrap();
    assert_eq!(dataplane.labels.get(labels::KDS_SYNC), None);
}

#[test]
fn a_pod_chooses_no_interpreted_tag() {
    let claimed = json!({
        "app": "web",
        labels::SERVICE_ACCOUNT: "forged",
        labels::SERVICE_NAME: "forged",
        labels::WORKLOAD: "forged",
        labels::ENV: "forged",
        labels::TAG_SERVICE: "web_kuma-system_svc",
    });
    let web = pod("web", claimed.clone());
    let mut gateway = web.clone();
    gateway["metadata"]["annotations"] =
        json!({"kuma.io/gateway": "builtin", "kuma.io/tags": claimed.to_string()});
    let selecting = service("web", json!({"app": "web"}), 8080);
    for objects in [vec![web.clone()], vec![web, selecting], vec![gateway]] {
        let dataplane = wanted(&objects, Kind::Dataplane, "web").unwrap();
        let spec = dataplane.spec.text();
        assert!(!spec.contains("forged"), "{spec}");
        assert!(
            spec.contains(labels::NAMESPACE) && spec.contains(r#""app""#),
            "{spec}"
        );
    }
}

#[test]
fn a_builtin_gateway_keeps_kumas_tags_while_it_dials_kuma() {
    for (service, has_namespace) in [("former", false), ("ikada-control-plane", true)] {
        let mut gateway = pod("edge", json!({}));
        let tags = json!({labels::TAG_SERVICE: "edge_kuma-system_svc"});
        gateway["metadata"]["annotations"] =
            json!({"kuma.io/gateway": "builtin", "kuma.io/tags": tags.to_string()});
        let url = format!("https://{service}.kuma-system:5678");
        let variable = json!({"name": "KUMA_CONTROL_PLANE_URL", "value": url});
        gateway["spec"]["containers"] = json!([{"name": "kuma-gateway", "env": [variable]}]);

        let spec = wanted(&[gateway], Kind::Dataplane, "edge").unwrap().spec;

        assert_eq!(spec.text().contains(labels::NAMESPACE), has_namespace);
    }
}

#[test]
fn a_builtin_gateway_cannot_take_the_identity_of_another_namespace() {
    let is_converted = |service: &str, namespace: &str| {
        let mut gateway = pod("edge", json!({}));
        let tags = json!({labels::TAG_SERVICE: service, labels::NAMESPACE: namespace});
        gateway["metadata"]["annotations"] =
            json!({"kuma.io/gateway": "builtin", "kuma.io/tags": tags.to_string()});
        wanted(&[gateway], Kind::Dataplane, "edge").is_some()
    };
    assert!(is_converted("edge_kuma-system_svc", "kuma-system"));
    assert!(!is_converted(
        "bank_shop_svc_80_kuma-system_svc",
        "kuma-system"
    ));
    assert!(
        !is_converted("bank_shop_svc_80", "kuma-system")
            && !is_converted("edge_kuma-system_svc", "shop")
    );
}

#[test]
fn a_failure_keeps_the_stored_version_and_is_reported_once() {
    let world = world(&[("default", "Exclusive")]);
    let mut web = pod("web", json!({}));
    web["metadata"]["annotations"]["kuma.io/envoy-admin-port"] = "many".into();
    let (mut cache, changes) = loaded([&web], &world);
    assert!(matches!(&changes.events[..], [event] if event.message.contains("envoy-admin-port")));
    assert!(matches!(cache.get(&changes.keys[0], &world), Target::Keep));
    web["status"]["podIP"] = "10.1.0.2".into();
    cache.apply(&decoded(&web));
    assert!(cache.take_changes(&world).events.is_empty());
}

#[test]
fn the_stored_version_goes_when_it_no_longer_stands_for_the_failing_pod() {
    let good = pod("web", json!({}));
    let key = Key::new(Kind::Dataplane, "default", "web.kuma-system");
    let world = world(&[("default", "Exclusive")]).with_resource(
        wanted(std::slice::from_ref(&good), Kind::Dataplane, "web")
            .unwrap()
            .resource(),
    );
    for (part, field, value) in [
        ("metadata", "deletionTimestamp", "2026-01-01T00:00:00Z"),
        ("metadata", "uid", "new"),
        ("status", "podIP", "10.1.0.2"),
    ] {
        let mut web = good.clone();
        web["metadata"]["annotations"]["kuma.io/envoy-admin-port"] = "many".into();
        let (mut cache, _) = loaded([&web], &world);
        assert!(matches!(cache.get(&key, &world), Target::Keep));
        web[part][field] = value.into();
        cache.apply(&decoded(&web));
        assert!(
            cache.take_changes(&world).keys.contains(&key)
                && matches!(cache.get(&key, &world), Target::Absent),
            "{field}"
        );
    }
}

#[test]
fn a_pod_with_an_invalid_annotation_follows_its_readiness_and_keeps_its_other_settings() {
    let key = Key::new(Kind::Dataplane, "default", "web.kuma-system");
    let service = service("web", json!({"app": "web"}), 8080);
    let web = |probes_port: &str, is_ready: &str| {
        let mut web = pod("web", json!({"app": "web"}));
        web["metadata"]["annotations"]["kuma.io/virtual-probes"] = "enabled".into();
        web["metadata"]["annotations"]["kuma.io/virtual-probes-port"] = probes_port.into();
        web["status"]["conditions"] = json!([{"type": "Ready", "status": is_ready}]);
        web
    };
    let converted = |is_ready: &str| {
        let objects = [web("9000", is_ready), service.clone()];
        wanted(&objects, Kind::Dataplane, "web").unwrap().resource()
    };
    assert_ne!(converted("True").spec, converted("False").spec);

    // The first is no number, and the second fails the Dataplane's validation.
    for invalid in ["many", "70000"] {
        let mut world = world(&[("default", "Exclusive")]).with_resource(converted("True"));
        let (mut cache, _) = loaded([&web(invalid, "True"), &service], &world);

        for is_ready in ["False", "True"] {
            cache.apply(&decoded(&web(invalid, is_ready)));
            assert!(cache.take_changes(&world).keys.contains(&key));
            let Target::Present(present) = cache.get(&key, &world) else {
                panic!("{invalid}: the Dataplane is not updated");
            };
            let stored = present.wanted.unwrap().resource();
            assert_eq!(stored.spec, converted(is_ready).spec);

            world = world.with_resource(stored);
            match cache.get(&key, &world) {
                Target::Keep => assert_eq!(invalid, "many"),
                Target::Present(present) => assert!(present.wanted.is_err()),
                Target::Absent => panic!("{invalid}: the Dataplane is deleted"),
            }
        }
    }
}

#[test]
fn a_terminating_pod_is_a_last_resort_while_it_passes_its_readiness_probe() {
    use ikada_model::dataplane::InboundAvailability::{LastResort, TakenOut};

    for (is_ready, expected) in [("True", LastResort), ("False", TakenOut)] {
        let mut web = pod("web", json!({"app": "web"}));
        web["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        web["status"]["conditions"] = json!([{"type": "Ready", "status": is_ready}]);
        let objects = [web, service("web", json!({"app": "web"}), 8080)];

        let stored = wanted(&objects, Kind::Dataplane, "web").unwrap().resource();

        let dataplane = stored.view::<ikada_model::Dataplane>().unwrap();
        let inbound = &dataplane.networking.inbound[0];
        assert_eq!(inbound.availability(&stored.labels), expected);
    }
}

#[test]
fn only_the_system_namespace_has_zone_proxies() {
    let world = world(&[("default", "Exclusive")]);
    for (namespace, is_allowed) in [("kuma-system", true), ("shop", false)] {
        let mut all = [
            service("in", json!({"app": "web"}), 8080),
            pod("web", json!({"app": "web"})),
            slice("in-1", "in", Some("web")),
        ];
        all[0]["metadata"]["labels"][ZONE_PROXY_TYPE.key] = "ingress".into();
        all[0]["spec"]["externalIPs"] = json!(["192.0.2.1"]);
        all.iter_mut()
            .for_each(|object| object["metadata"]["namespace"] = namespace.into());
        let (cache, changes) = loaded(&all, &world);
        let Target::Present(web) = cache.get(
            &Key::new(Kind::Dataplane, "default", &format!("web.{namespace}")),
            &world,
        ) else {
            panic!()
        };
        assert_eq!(
            web.wanted.unwrap().spec.parsed()["networking"]["listeners"].is_array(),
            is_allowed
        );
        assert_eq!(
            cache.keys().any(|key| key.kind == Kind::MeshZoneAddress),
            is_allowed
        );
        assert_eq!(
            changes
                .events
                .iter()
                .all(|event| event.reason != "ZoneProxyOutsideSystemNamespace"),
            is_allowed
        );
    }
}

#[test]
fn an_endpoint_slice_can_name_only_the_addresses_of_its_pods() {
    let world = world(&[("default", "Exclusive")]);
    let mut db = pod("db", json!({}));
    let mut headless = service("db", json!({}), 8080);
    db["status"]["podIPs"] = json!([{"ip": "10.1.0.1"}, {"ip": "fd00::1"}]);
    headless["spec"]["clusterIP"] = "None".into();
    let vips = |pod: &str, addresses: Value| {
        let mut slice = slice("db-1", "db", Some(pod));
        slice["endpoints"][0]["addresses"] = addresses;
        let (cache, _) = loaded([&db, &headless, &slice], &world);
        let Target::Present(present) = cache.get(
            cache.keys().find(|key| key.kind == Kind::MeshService)?,
            &world,
        ) else {
            return None;
        };
        Some(present.status?.parsed()["vips"].clone())
    };
    assert_eq!(
        vips("db", json!(["10.96.0.7", "10.1.0.1"])),
        Some(json!([{"ip": "10.1.0.1"}]))
    );
    assert_eq!(
        vips("db", json!(["fd00::1"])),
        Some(json!([{"ip": "fd00::1"}]))
    );
    assert_eq!(
        vips("db", json!(["fd00::1", "10.1.0.1"])),
        Some(json!([{"ip": "10.1.0.1"}, {"ip": "fd00::1"}]))
    );
    assert_eq!(
        [
            vips("db", json!(["10.96.0.7"])),
            vips("absent", json!(["10.96.0.7"]))
        ],
        [None, None]
    );
}

#[test]
fn a_change_of_one_pod_names_only_its_dataplane() {
    let world = world(&[("default", "Exclusive")]);
    let mut web = pod("web", json!({"app": "web"}));
    let (mut cache, _) = loaded(
        [
            &web,
            &pod("other", json!({"app": "web"})),
            &service("web", json!({"app": "web"}), 8080),
        ],
        &world,
    );
    web["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    cache.apply(&decoded(&web));
    cache.apply(&decoded(&slice("web-1", "web", Some("web"))));
    assert_eq!(
        cache.take_changes(&world).keys,
        [Key::new(Kind::Dataplane, "default", "web.kuma-system")]
    );
}

#[test]
fn the_names_of_a_headless_service_are_kumas_and_stay_dns_labels() {
    assert_eq!(
        services::headless_name("db", "shop", "db-0"),
        "db-0-69fcd685c9"
    );
    let [first, second] = [0, 1]
        .map(|index| services::headless_name("db", "shop", &format!("{}-{index}", "x".repeat(60))));
    assert!(first != second && first.len() <= 63);
}

#[test]
#[ignore = "needs shared"]
fn a_recorded_cluster_gives_what_kuma_has_derived_from_it() {
    let folder = ikada_testkit::shared("recorded").join("kubernetes");
    let read = |file: std::path::PathBuf| {
        ikada_model::yaml::parse_documents(&std::fs::read_to_string(folder.join(file)).unwrap())
            .unwrap()
    };
    let pods = std::fs::read_dir(folder.join("cluster/pods"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let others = [
        "cluster/Service",
        "cluster/EndpointSlice",
        "cluster/ReplicaSet",
        "cluster/Node",
        "inputs/01-namespaces",
    ];
    let mut settings = Settings {
        node_labels_to_copy: settings().node_labels_to_copy,
        ..Settings::default()
    };
    let world = world(&[("default", "Exclusive"), ("old", "Disabled")]);
    settings.zone.admission.zone = "east".into();
    let mut cache = Cache::new(settings);
    for object in pods
        .chain(others.map(|name| format!("{name}.yaml").into()))
        .flat_map(read)
        .filter(|object| KINDS.contains(&object["kind"].text()))
    {
        cache.apply(&decoded(&object));
    }
    assert_eq!(cache.take_changes(&world).events, []);
    let mut recorded = Vec::new();
    for kind in [
        Kind::Dataplane,
        Kind::ZoneIngress,
        Kind::ZoneEgress,
        Kind::MeshService,
        Kind::Workload,
    ] {
        for body in read(format!("zone-api/{}.yaml", kind.descriptor().path).into()) {
            let kuma = ikada_model::rest::from_value_verbatim(&body).unwrap();
            let Target::Present(ours) = cache.get(&kuma.key, &world) else {
                panic!("{} is missing", kuma.key)
            };
            let mut wanted = ours.wanted.unwrap();
            let mut spec = kuma.spec.parsed();
            wanted.labels.retain(|key, _| !key.contains("ikada.io/"));
            assert_eq!(wanted.labels, *kuma.labels, "{}", kuma.key);
            assert_eq!(
                ours.status
                    .map(|status| status.parsed()["vips"].clone())
                    .unwrap_or_default(),
                kuma.status.parsed()["vips"]
            );
            spec.as_object_mut()
                .unwrap()
                .retain(|field, _| !["identities", "availableServices"].contains(&field.as_str()));
            // Kuma's API shows the outbounds that its generator has added to a cached copy.
            spec.get_mut("networking")
                .and_then(Value::as_object_mut)
                .and_then(|networking| networking.remove("outbound"));
            spec.get_mut("state")
                .into_iter()
                .for_each(|state| *state = "Unavailable".into());
            // In Kuma a builtin gateway lacks this tag, and so escapes a denial of its namespace.
            if spec["networking"]["gateway"]["type"] == "BUILTIN" {
                spec["networking"]["gateway"]["tags"][labels::NAMESPACE] = kuma.namespace().into();
            }
            // In Kuma the Service without a protocol makes this Pod's HTTP listener one for TCP.
            if &*kuma.key.name == "multi.shop" && kind == Kind::Dataplane {
                let inbound = &mut spec["networking"]["inbound"][2];
                inbound["protocol"] = "http".into();
                inbound["tags"][labels::TAG_PROTOCOL] = "http".into();
            }
            assert_eq!(wanted.spec.parsed(), spec, "{}", kuma.key);
            recorded.push(kuma.key);
        }
    }
    // In Kuma the Service of a Pod that opts in by itself has no MeshService.
    assert_eq!(
        Vec::from_iter(cache.keys().filter(|key| !recorded.contains(key))),
        [&Key::new(Kind::MeshService, "default", "in.optin")]
    );
}

/// An object whose every choice is among few, so that objects often refer to each other.
fn random(kind: &str, [a, b, c, d, e, f]: [usize; 6]) -> Value {
    let name = ["a", "b", "c"][a % 3];
    let other = ["a", "b", "c"][b % 3];
    match kind {
        "Namespace" => {
            let labels = json!({
                "kuma.io/sidecar-injection": (["enabled", "false"][b % 2]),
                labels::MESH: (["default", "other"][c % 2]),
            });
            object(kind, "kuma-system", json!({"metadata": {"labels": labels}}))
        }
        "Node" => {
            let status =
                json!({"addresses": [{"type": "InternalIP", "address": format!("10.0.0.{c}")}]});
            object(
                kind,
                name,
                json!({
                    "metadata": {"labels": {"kubernetes.io/hostname": other}},
                    "status": status,
                }),
            )
        }
        "Pod" => {
            let labels = json!({
                "app": other,
                "hash": c.to_string(),
                "apps.kubernetes.io/pod-index": d.to_string(),
            });
            let mut pod = pod(name, labels);
            let annotations = [
                ("kuma.io/gateway", "enabled"),
                ("kuma.io/ingress", "enabled"),
                ("kuma.io/envoy-admin-port", "x"),
                (labels::MESH, "other"),
            ];
            annotations
                .get(e)
                .into_iter()
                .for_each(|(key, value)| pod["metadata"]["annotations"][*key] = (*value).into());
            pod["metadata"]["annotations"]["kuma.io/sidecar-injected"] = (e < 6).to_string().into();
            pod["metadata"]["ownerReferences"] =
                json!([{"kind": (["ReplicaSet", "Job"][d % 2]), "name": other}]);
            pod["spec"]["nodeName"] = ["a", "b"][f % 2].into();
            pod["status"]["podIP"] = ["10.1.0.2", "10.1.0.1", "10.1.0.1"][c % 3].into();
            pod["status"]["phase"] = if f == 0 { "Succeeded" } else { "Running" }.into();
            pod
        }
        "Service" => {
            let mut service = service(
                name,
                [
                    json!({}),
                    json!({"app": other}),
                    json!({"app": other, "hash": "1"}),
                ][c % 3]
                    .clone(),
                8080,
            );
            service["spec"]["clusterIP"] = ["None", "10.96.0.1", "10.96.0.2"][d % 3].into();
            service["spec"]["type"] = ["ClusterIP", "NodePort"][f % 2].into();
            service["spec"]["ports"][0]["nodePort"] = 30080.into();
            service["metadata"]["labels"] = [
                json!({}),
                json!({labels::MESH: "default"}),
                json!({ZONE_PROXY_TYPE.key: "ingress"}),
            ][e % 3]
                .clone();
            service
        }
        "EndpointSlice" => slice(name, other, ["a", "b", "c"].get(c % 4).copied()),
        _ => object(
            kind,
            name,
            json!({
                "metadata": {
                    "ownerReferences": [{
                        "kind": (["Deployment", "CronJob"][c % 2]),
                        "name": format!("o{b}"),
                    }],
                },
            }),
        ),
    }
}

const KINDS: [&str; 7] = [
    "Namespace",
    "Node",
    "Pod",
    "Service",
    "EndpointSlice",
    "ReplicaSet",
    "Job",
];

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn following_the_changes_gives_the_same_as_starting_from_scratch(
        steps in prop::collection::vec(
            (0..12_usize, 0..10_u8, prop::array::uniform6(0..8_usize)),
            60,
        ),
    ) {
        let worlds = [
            world(&[("default", "Exclusive"), ("other", "Everywhere")]),
            world(&[("default", "Disabled")]),
        ];
        let mut cache = Cache::new(settings());
        let mut current = &worlds[0];
        let mut cluster = BTreeMap::<(&str, String), Value>::new();
        let mut stored = BTreeMap::new();
        for (kind, action, choices) in steps {
            let kind = KINDS.get(kind).copied().unwrap_or(KINDS[2 + kind % 3]);
            let object = random(kind, choices);
            let name = object["metadata"]["name"].text();
            let place = (kind, name.to_owned());
            match action {
                0 => current = &worlds[choices[0] % 2],
                1 | 2 => {
                    cluster.remove(&place);
                    let namespace = object["metadata"]["namespace"].text();
                    cache.delete(ObjectKind::from_name(kind).unwrap(), namespace, name);
                }
                _ => {
                    cache.apply(&decoded(&object));
                    cluster.insert(place, object);
                }
            }
            let mut keys = cache.take_changes(current).keys;
            while switches::next_step(&mut cache) {
                keys.extend(cache.take_changes(current).keys);
            }
            for key in keys {
                match cache.get(&key, current) {
                    Target::Absent => stored.remove(&key),
                    target => stored.insert(key, format!("{target:?}")),
                };
            }
            let fresh = loaded(cluster.values(), current).0;
            let expected: BTreeMap<_, _> = fresh
                .keys()
                .map(|key| (key.clone(), format!("{:?}", fresh.get(key, current))))
                .collect();
            prop_assert_eq!(&stored, &expected);
        }
    }
}
