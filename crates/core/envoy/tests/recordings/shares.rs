//! A writer that exceeds its share of the budget loses its own services, and nobody else's.

use crate::common::Filler;
use ikada_envoy::{
    Budget, Generation, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view,
    generate_traced,
    type_urls::{CLUSTER, LISTENER, ROUTE},
};
use ikada_model::{Key, Kind, Resource, labels};
use ikada_policy::writer::GATEWAY_API_OWNER;
use serde_json::{Value, json};

/// It is small, so that the tests are quick.
const BUDGET: Budget = Budget {
    bytes: 4 << 20,
    steps: 1 << 19,
};
const WEB: u8 = 200;

fn object(kind: &str, name: &str, namespace: &str, mut body: Value) -> Value {
    body["type"] = kind.into();
    body["mesh"] = "default".into();
    body["name"] = format!("{name}.{namespace}").into();
    body["labels"][labels::DISPLAY_NAME] = name.into();
    body["labels"][labels::NAMESPACE] = namespace.into();
    body["labels"][labels::KUBERNETES_UID] = "1".into();
    body
}

fn pod(namespace: &str, note: &str) -> Value {
    let networking = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": namespace, "note": note}}],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    object(
        "Dataplane",
        "pod",
        namespace,
        json!({"networking": networking}),
    )
}

fn service(number: u8, namespace: &str, ports: u32) -> Value {
    let port = |port| json!({"port": port, "targetPort": 80, "appProtocol": "http"});
    let body = json!({
        "spec": {
            "selector": {"dataplaneRef": {"name": format!("pod.{namespace}")}},
            "ports": Vec::from_iter((1..=ports).map(port)),
        },
        "status": {"vips": [{"ip": format!("241.0.0.{number}")}]},
    });
    object("MeshService", &format!("s{number}"), namespace, body)
}

fn rules(count: usize, conf: &Value) -> Vec<Value> {
    let rule = |number| {
        let path = json!({"type": "PathPrefix", "value": format!("/r{number}")});
        json!({"matches": [{"path": path}], "default": conf})
    };
    (0..count).map(rule).collect()
}

fn route(number: u8, count: usize) -> Value {
    let name = format!("s{number}");
    let target = json!({"kind": "MeshService", "name": name});
    let body = json!({
        "labels": {labels::POLICY_ROLE: "producer"},
        "spec": {"to": [{"targetRef": target, "rules": rules(count, &json!({}))}]},
    });
    object("MeshHTTPRoute", &name, "team", body)
}

/// The namespaces `shop` and `team` each have a Pod and a small service.
fn zone() -> Filler {
    let mut zone = Filler::default();
    zone.put(&json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}));
    zone.put(&pod("shop", "-"));
    zone.put(&pod("team", "-"));
    zone.put(&service(WEB, "shop", 1));
    zone.put(&service(0, "team", 1));
    zone
}

fn generate(zone: &Filler, name: &str, memo: &Memo) -> Generation {
    let world = &zone.world;
    let dataplane = world.find(Kind::Dataplane, "default", name);
    let context = ProxyContext {
        world,
        dataplane: dataplane
            .or(world.find(Kind::ZoneIngress, "", name))
            .unwrap(),
        metadata: &ProxyMetadata::default(),
        settings: &Settings {
            budget: BUDGET,
            ..Settings::default()
        },
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    generate_traced(&context, memo)
}

/// Returns the configuration of a proxy that blames one resource, with cold and with warm caches.
#[track_caller]
fn blaming(zone: &Filler, name: &str, resource: &str) -> Value {
    let memo = Memo::default();
    let cold = generate(zone, name, &memo);
    let warm = generate(zone, name, &memo);
    assert!(cold.resources == warm.resources);
    assert_eq!(cold.omissions, warm.omissions);
    let resources = cold.resources.unwrap();
    assert_eq!(cold.omissions.len(), 1, "{:?}", cold.omissions);
    let blamed = &cold.omissions[0].resource;
    assert!(blamed.starts_with(resource), "{blamed}");
    config_view(&resources).unwrap()["xds"].take()
}

/// Every service must have a listener, or its calls would pass through.
#[track_caller]
fn is_open(xds: &Value, number: u8) -> bool {
    let chain = &xds[LISTENER][format!("outbound:241.0.0.{number}:1")]["filterChains"][0];
    chain.as_object().unwrap().contains_key("filters")
}

fn has_cluster(xds: &Value, number: u8) -> bool {
    let mut names = xds[CLUSTER].as_object().unwrap().keys();
    names.any(|name| name.contains(&format!("_s{number}_")))
}

#[test]
fn a_huge_service_is_closed_and_its_route_is_blamed() {
    let mut zone = zone();
    zone.put(&service(1, "team", 60));
    zone.put(&route(1, 100));
    for client in ["pod.shop", "pod.team"] {
        let xds = blaming(&zone, client, "MeshHTTPRoute \"s1.team\"");
        assert!(is_open(&xds, WEB) && is_open(&xds, 0));
        assert!(!is_open(&xds, 1) && !has_cluster(&xds, 1));
    }
}

#[test]
fn a_proxy_follows_changes_while_a_service_is_left_out_and_gets_it_back() {
    let mut zone = zone();
    let memo = Memo::default();
    zone.put(&route(1, 100));
    for (change, omissions) in [
        (service(1, "team", 60), 1),
        (service(201, "shop", 1), 1),
        (route(1, 1), 0),
    ] {
        zone.put(&change);
        let cached = generate(&zone, "pod.shop", &memo);
        let fresh = generate(&zone, "pod.shop", &Memo::default());
        assert_eq!(cached.omissions.len(), omissions);
        assert_eq!(cached.reach.unknown, omissions > 0);
        assert!(cached.resources.unwrap() == fresh.resources.unwrap());
    }
}

#[test]
fn the_services_of_a_namespace_have_one_share() {
    let mut zone = zone();
    for number in 1..=20 {
        zone.put(&service(number, "team", 15));
        zone.put(&route(number, 10));
    }
    let xds = blaming(&zone, "pod.shop", "MeshService");
    assert!(is_open(&xds, WEB) && is_open(&xds, 0));
    let open = (1..=20).filter(|number| is_open(&xds, *number)).count();
    assert!((1..=5).contains(&open), "{open}");
}

#[test]
fn policies_that_are_too_large_to_merge_are_left_out_with_their_services() {
    let mut zone = zone();
    zone.put(&route(0, 2500));
    let xds = blaming(&zone, "pod.shop", "MeshHTTPRoute \"s0.team\"");
    assert!(is_open(&xds, WEB) && !is_open(&xds, 0));
}

#[test]
fn no_service_is_closed_for_a_policy_of_the_whole_mesh() {
    let mut zone = zone();
    zone.put(&service(1, "team", 60));
    let to = json!([{"targetRef": {"kind": "Mesh"}, "rules": rules(100, &json!({}))}]);
    zone.put(&object(
        "MeshHTTPRoute",
        "all",
        "system",
        json!({"spec": {"to": to}}),
    ));
    let failed = generate(&zone, "pod.shop", &Memo::default()).resources;
    let why = failed.map(drop).unwrap_err().to_string();
    assert!(why.contains("MeshHTTPRoute \"all.system\""), "{why}");
}

#[test]
fn an_unreadable_policy_of_a_tenant_stops_only_its_namespace() {
    let mut zone = zone();
    let stored = zone.world.find(Kind::Dataplane, "default", "pod.team");
    let mut all = stored.unwrap().labels.clone();
    all.insert(labels::POLICY_ROLE.into(), "workload-owner".into());
    let key = Key::new(Kind::MeshPassthrough, "default", "odd.team");
    let policy = Resource::new(key, json!({"rules": 7}).into()).with_labels(all);
    zone.world = zone.world.with_resource(policy);
    let memo = Memo::default();
    assert!(generate(&zone, "pod.shop", &memo).resources.is_ok());
    assert!(generate(&zone, "pod.team", &memo).resources.is_err());
}

/// Adds a gateway, with a route of Gateway API for each namespace.
fn add_gateway(zone: &mut Filler, hosts_of_team: usize) {
    let tags = json!({"kuma.io/service": "edge"});
    let networking = json!({"address": "10.0.1.1", "gateway": {"type": "BUILTIN", "tags": tags}});
    zone.put(&object(
        "Dataplane",
        "edge",
        "system",
        json!({"networking": networking}),
    ));
    let listeners = json!([{"port": 80, "protocol": "HTTP"}]);
    let gateway = json!({"selectors": [{"match": tags}], "conf": {"listeners": listeners}});
    zone.put(&object("MeshGateway", "edge", "system", gateway));
    for (namespace, number, hosts) in [("shop", WEB, 1), ("team", 0, hosts_of_team)] {
        let name = format!("s{number}");
        let to = json!({"kind": "MeshService", "name": name, "namespace": namespace, "port": 1});
        let item = json!({
            "targetRef": {"kind": "Mesh"},
            "hostnames": Vec::from_iter((0..hosts).map(|host| format!("h{host}.{namespace}"))),
            "rules": rules(5, &json!({"backendRefs": [to]})),
        });
        let body = json!({
            "labels": {GATEWAY_API_OWNER: format!("{namespace}_route-0123")},
            "spec": {"targetRef": {"kind": "MeshGateway", "name": "edge"}, "to": [item]},
        });
        zone.put(&object("MeshHTTPRoute", namespace, "system", body));
    }
}

#[test]
fn a_gateway_leaves_out_the_routes_of_one_namespace() {
    let mut zone = zone();
    add_gateway(&mut zone, 200);
    let xds = blaming(&zone, "edge.system", "MeshHTTPRoute \"team.system\"");
    let routes = xds[ROUTE].to_string();
    assert!(routes.contains("h0.shop") && routes.contains("_s200_"));
    // The host stays without its backend, so no wildcard gets its requests.
    assert!(routes.contains("h0.team") && !routes.contains("_s0_"));
}

#[test]
fn every_type_of_proxy_leaves_out_a_service_with_huge_endpoints() {
    let mut zone = zone();
    zone.put(&pod("team", &"n".repeat(600_000)));
    add_gateway(&mut zone, 1);
    let networking = json!({"address": "10.0.2.1", "port": 10001});
    zone.put(&json!({"type": "ZoneIngress", "name": "in", "networking": networking}));
    let listeners = json!([{"type": "ZoneIngress", "address": "10.0.2.2", "port": 10001}]);
    let networking = json!({"address": "10.0.2.2", "listeners": listeners});
    zone.put(&object(
        "Dataplane",
        "in",
        "system",
        json!({"networking": networking}),
    ));
    for proxy in ["pod.shop", "edge.system", "in", "in.system"] {
        let xds = blaming(&zone, proxy, "MeshService \"s0.team\"");
        assert!(has_cluster(&xds, WEB) && !has_cluster(&xds, 0), "{proxy}");
    }
}

#[test]
fn the_identities_of_an_instance_count_once_however_many_inbounds_it_has() {
    let mut zone = zone();
    zone.put(&json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    }));
    let with_names_of = |length: usize| {
        let inbound = |port| {
            let name = format!("s{port}-{}", "n".repeat(length));
            json!({"port": port, "tags": {"kuma.io/service": name}})
        };
        let mut wide = pod("team", "-");
        wide["networking"]["inbound"] = (1..=100).map(inbound).collect();
        wide
    };

    zone.put(&with_names_of(1000));
    let generation = generate(&zone, "pod.shop", &Memo::default());
    assert_eq!(generation.omissions, []);
    let xds = config_view(&generation.resources.unwrap()).unwrap()["xds"].take();
    assert!(xds[CLUSTER].to_string().contains("spiffe://default/s100-n"));

    zone.put(&with_names_of(50_000));
    let xds = blaming(&zone, "pod.shop", "MeshService \"s0.team\"");
    assert!(has_cluster(&xds, WEB) && !has_cluster(&xds, 0));
}

#[test]
fn the_route_of_a_namespace_leaves_other_services_to_their_traffic_routes() {
    const SERVICES: [&str; 2] = ["api_team_svc_80", "db_shop_svc_80"];
    let mut zone = Filler::default();
    zone.put(&json!({"type": "Mesh", "name": "default"}));
    let ports = |first: u32| {
        Vec::from_iter((first..).zip(SERVICES).map(|(port, service)| {
            json!({"port": port, "tags": {"kuma.io/service": service, "kuma.io/protocol": "http"}})
        }))
    };
    let networking = json!({"address": "10.0.0.1", "inbound": ports(80), "outbound": ports(1)});
    zone.put(&object(
        "Dataplane",
        "pod",
        "shop",
        json!({"networking": networking}),
    ));
    let any = json!({"kuma.io/service": "*"});
    let rule = json!({"match": {"path": {"prefix": "/legacy"}}, "destination": any});
    zone.put(&json!({
        "type": "TrafficRoute",
        "mesh": "default",
        "name": "all",
        "sources": [{"match": any}],
        "destinations": [{"match": any}],
        "conf": {"destination": any, "http": [rule]},
    }));
    let mut route = route(0, 1);
    route["spec"]["to"][0]["targetRef"]["name"] = SERVICES[0].into();
    for (role, expected) in [("producer", [false, true]), ("system", [false, false])] {
        route["labels"][labels::POLICY_ROLE] = role.into();
        zone.put(&route);
        let resources = generate(&zone, "pod.shop", &Memo::default()).resources;
        let view = config_view(&resources.unwrap()).unwrap();
        let follows_traffic_route = [1, 2].map(|port| {
            let listener = &view["xds"][LISTENER][format!("outbound:127.0.0.1:{port}")];
            listener.to_string().contains("/legacy")
        });
        assert_eq!(follows_traffic_route, expected, "{role}");
    }
}
