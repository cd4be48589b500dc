//! Warnings that depend on other resources, in a mesh that has its default policies.

use ikada_admission::{Context, Origin, Warning, WriteRequest, default_policies, warnings};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

const SERVICE: &str = "kuma.io/service";

struct Shop(World);

fn key(kind: Kind, mesh: &str, name: &str) -> Key {
    Key::new(kind, if kind.is_mesh_scoped() { mesh } else { "" }, name)
}

fn mtls() -> Value {
    json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}})
}

fn selecting(service: &str) -> Value {
    json!([{"match": {SERVICE: service}}])
}

fn to_mesh(target: &Value, conf: Value) -> Value {
    json!({"targetRef": target, "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}

fn edge() -> Value {
    json!({"kind": "MeshGateway", "name": "edge"})
}

fn http_route(target: Value, destination: Value) -> Value {
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "web"}]},
    });
    json!({"targetRef": target, "to": [{"targetRef": destination, "rules": [rule]}]})
}

impl Shop {
    /// Mesh `m` has the sidecar `web`, and the gateway `edge` with a plain and a cross-mesh
    /// listener. Mesh `other` is empty.
    fn new() -> Shop {
        let mut shop = Shop(World::empty());
        ["m", "other"]
            .into_iter()
            .for_each(|mesh| shop.put(Kind::Mesh, mesh, mtls()));
        default_policies("m", &Labels::new(), false)
            .into_iter()
            .for_each(|(kind, name, spec)| shop.put(kind, &name, spec));
        let inbound = json!([{"port": 80, "tags": {SERVICE: "web", "kuma.io/protocol": "http"}}]);
        shop.put(
            Kind::Dataplane,
            "web",
            json!({"networking": {"address": "192.0.2.1", "inbound": inbound}}),
        );
        shop.put(
            Kind::Dataplane,
            "edge",
            json!({
                "networking": {
                    "address": "192.0.2.2",
                    "gateway": {"type": "BUILTIN", "tags": {SERVICE: "edge"}},
                },
            }),
        );
        let listeners = json!([
            {"port": 80, "protocol": "HTTP", "tags": {"side": "out"}},
            {"port": 81, "protocol": "HTTP", "crossMesh": true},
        ]);
        shop.put(
            Kind::MeshGateway,
            "edge",
            json!({"selectors": selecting("edge"), "conf": {"listeners": listeners}}),
        );
        shop
    }

    fn put(&mut self, kind: Kind, name: &str, spec: Value) {
        let key = key(kind, "m", name);
        let spec = Json::from(spec);
        // The labels that a write computes decide which policy wins.
        let labels = Labels::clone(
            &WriteRequest::new(Origin::Rest, &key, &Labels::new(), &spec)
                .resource(&Default::default(), &Default::default())
                .labels,
        );
        let index = self.0.index() + 1;
        let put = Put::new(key, labels, spec);
        let command = Command {
            id: u128::from(index).to_be_bytes(),
            ops: vec![Op::Put(put)],
        };
        let (world, _, outcome) = self.0.apply(
            EntryMeta {
                index,
                time: ikada_model::Timestamp::from_millis(index),
            },
            &command,
        );
        outcome.unwrap();
        self.0 = world;
    }

    /// The warnings of a write that go into the header.
    fn write(&self, key: &Key, spec: &Value) -> Vec<Warning> {
        let cx = Context {
            world: &self.0,
            now: ikada_model::now(),
            ..Context::offline()
        };
        let all = warnings(
            cx,
            WriteRequest::new(Origin::Rest, key, &Labels::new(), &Json::from_value(spec)),
            None,
        );
        all.into_iter()
            .filter(|warning| !warning.kind.is_in_body())
            .collect()
    }

    /// Each expected text is part of the warning at the same position, and there is no other
    /// warning.
    #[track_caller]
    fn expect(&self, key: &Key, spec: Value, expected: &[&str]) {
        let found = self.write(key, &spec);
        assert!(
            found.len() == expected.len()
                && found
                    .iter()
                    .zip(expected)
                    .all(|(w, part)| w.message.contains(part)),
            "{spec}: {found:#?}"
        );
    }

    #[track_caller]
    fn new_one(&self, kind: Kind, spec: Value, expected: &[&str]) {
        self.expect(&key(kind, "m", "new"), spec, expected);
    }
}

#[test]
fn the_first_route_of_a_gateway_names_the_routes_that_it_switches_off() {
    let mut shop = Shop::new();
    let route = http_route(edge(), json!({"kind": "Mesh"}));
    let old = json!({"selectors": selecting("edge"), "conf": {"http": {"rules": []}}});
    shop.new_one(Kind::MeshHTTPRoute, route.clone(), &[]);
    shop.new_one(Kind::MeshGatewayRoute, old.clone(), &[]);
    shop.put(Kind::MeshGatewayRoute, "private", old.clone());
    shop.new_one(
        Kind::MeshHTTPRoute,
        route.clone(),
        &["switches off MeshGatewayRoute \"private\""],
    );
    shop.new_one(
        Kind::MeshHTTPRoute,
        http_route(
            json!({"kind": "Mesh"}),
            json!({"kind": "MeshService", "name": "web"}),
        ),
        &[],
    );

    let warning = shop
        .write(&key(Kind::MeshHTTPRoute, "m", "new"), &route)
        .remove(0);
    let limited = warning
        .shown_to(|kind, _| kind != Kind::MeshGatewayRoute)
        .unwrap();
    assert!(
        !limited.message.contains("private") && limited.message.contains("may not read"),
        "{limited:?}"
    );

    shop.put(Kind::MeshHTTPRoute, "first", route.clone());
    shop.new_one(Kind::MeshHTTPRoute, route, &[]);
    shop.new_one(
        Kind::MeshGatewayRoute,
        old,
        &["MeshHTTPRoute \"first\" overrides it on a gateway"],
    );
}

#[test]
fn other_writes_name_what_they_switch_off() {
    let mut shop = Shop::new();
    let between = |conf: Value| {
        json!({
            "sources": selecting("*"),
            "destinations": selecting("web"),
            "conf": conf,
        })
    };
    shop.put(
        Kind::TrafficRoute,
        "canary",
        between(json!({"destination": {SERVICE: "web", "version": "2"}})),
    );
    let route = http_route(
        json!({"kind": "Mesh"}),
        json!({"kind": "MeshService", "name": "web"}),
    );
    shop.new_one(
        Kind::MeshHTTPRoute,
        route,
        &["switches off TrafficRoute \"canary\""],
    );

    shop.put(Kind::TrafficPermission, "all", between(Value::Null));
    let permission =
        json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]});
    shop.new_one(
        Kind::MeshTrafficPermission,
        permission,
        &["switches off TrafficPermission \"all\""],
    );
    shop.expect(
        &key(Kind::Mesh, "", "m"),
        json!({}),
        &["switches off TrafficPermission \"all\""],
    );
    shop.expect(&key(Kind::Mesh, "", "m"), mtls(), &[]);

    let gateway = |service| {
        json!({
            "selectors": selecting(service),
            "conf": {"listeners": [{"port": 90, "protocol": "TCP"}]},
        })
    };
    shop.new_one(
        Kind::MeshGateway,
        gateway("edge"),
        &["switches off MeshGateway \"edge\""],
    );
    shop.new_one(
        Kind::MeshGateway,
        gateway("*"),
        &["newest MeshGateway, which is \"edge\""],
    );
    shop.expect(&key(Kind::MeshGateway, "m", "edge"), gateway("edge"), &[]);
}

#[test]
fn a_switch_to_newer_forms_names_the_older_ones_that_stop_working() {
    let mut shop = Shop::new();
    let with = |field: &str, value: Value| json!({"mtls": mtls()["mtls"], field: value});
    let mesh = key(Kind::Mesh, "", "m");
    let exclusive = with("meshServices", json!({"mode": "Exclusive"}));
    shop.expect(
        &mesh,
        with("routing", json!({"zoneEgress": true})),
        &["no ZoneEgress exists"],
    );
    shop.expect(&mesh, exclusive.clone(), &[]);
    shop.put(
        Kind::ExternalService,
        "pay",
        json!({"networking": {"address": "192.0.2.9:80"}, "tags": {SERVICE: "pay"}}),
    );
    shop.expect(
        &mesh,
        exclusive.clone(),
        &["switches off ExternalService \"pay\""],
    );
    shop.put(Kind::Mesh, "m", exclusive);

    let from = |conf: Value| {
        json!({
            "targetRef": {"kind": "Dataplane", "name": "web"},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": conf}],
        })
    };
    let identity = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {}},
    });
    shop.new_one(Kind::MeshIdentity, identity.clone(), &[]);
    shop.put(
        Kind::MeshTrafficPermission,
        "by-tags",
        from(json!({"action": "Allow"})),
    );
    shop.new_one(
        Kind::MeshIdentity,
        identity.clone(),
        &["switches off MeshTrafficPermission \"by-tags\""],
    );
    shop.put(Kind::MeshIdentity, "apps", identity.clone());
    shop.new_one(Kind::MeshIdentity, identity, &[]);
    shop.new_one(
        Kind::MeshTrafficPermission,
        from(json!({"action": "Allow"})),
        &["MeshIdentity \"apps\" selects its proxies"],
    );
    shop.new_one(
        Kind::MeshTrafficPermission,
        from(json!({"action": "Deny"})),
        &[],
    );

    let fault = json!({"http": [{"abort": {"httpStatus": 500, "percentage": 1}}]});
    let rules = json!({"rules": [{"default": fault}]});
    shop.put(Kind::MeshFaultInjection, "by-tags", from(fault.clone()));
    shop.new_one(
        Kind::MeshFaultInjection,
        rules.clone(),
        &["switches off MeshFaultInjection \"by-tags\""],
    );
    shop.put(Kind::MeshFaultInjection, "by-rules", rules);
    shop.new_one(
        Kind::MeshFaultInjection,
        from(fault),
        &["\"by-rules\" overrides it"],
    );
}

#[test]
fn faults_on_different_inbounds_do_not_override_each_other() {
    let mut shop = Shop::new();
    let inbound = |name: &str, port: u16| {
        json!({
            "name": name,
            "port": port,
            "tags": {SERVICE: name, "kuma.io/protocol": "http"},
        })
    };
    shop.put(
        Kind::Dataplane,
        "web",
        json!({
            "networking": {
                "address": "192.0.2.1",
                "inbound": [inbound("api", 80), inbound("admin", 81)],
            },
        }),
    );
    let on = |section: &str| json!({"kind": "Dataplane", "name": "web", "sectionName": section});
    let fault = json!({"http": [{"abort": {"httpStatus": 500, "percentage": 1}}]});
    shop.put(
        Kind::MeshFaultInjection,
        "by-tags",
        json!({
            "targetRef": on("api"),
            "from": [{"targetRef": {"kind": "Mesh"}, "default": fault}],
        }),
    );
    let rules = |section: &str| json!({"targetRef": on(section), "rules": [{"default": fault}]});
    shop.new_one(Kind::MeshFaultInjection, rules("admin"), &[]);
    shop.new_one(
        Kind::MeshFaultInjection,
        rules("api"),
        &["switches off MeshFaultInjection \"by-tags\""],
    );
}

#[test]
fn a_timeout_names_the_policy_that_ends_a_request_sooner() {
    let mut shop = Shop::new();
    let web = json!({"kind": "Dataplane", "labels": {}});
    let timeout = |target: &Value, http: Value| to_mesh(target, json!({ "http": http }));
    let long = json!({"requestTimeout": "1m", "streamIdleTimeout": "1m"});
    let cut = "MeshRetry \"mesh-retry-all-m\" has http.perTryTimeout of 16s";
    shop.new_one(Kind::MeshTimeout, timeout(&edge(), long.clone()), &[cut]);
    shop.new_one(
        Kind::MeshTimeout,
        timeout(&web, json!({"requestTimeout": "0s"})),
        &[cut, "has http.streamIdleTimeout of 30m0s"],
    );
    shop.new_one(
        Kind::MeshTimeout,
        timeout(&web, json!({"requestTimeout": "10s"})),
        &[],
    );
    shop.new_one(
        Kind::MeshTimeout,
        timeout(&edge(), json!({"requestTimeout": "10s"})),
        &["has http.streamIdleTimeout of 5s"],
    );
    shop.new_one(
        Kind::MeshRetry,
        timeout(&web, json!({"perTryTimeout": "40s"})),
        &["\"mesh-timeout-all-m\" has http.requestTimeout of 15s"],
    );

    for (retry, expected) in [
        (json!({"numRetries": 0}), None),
        (json!({"perTryTimeout": "1m"}), None),
        (json!({"perTryTimeout": "9s"}), Some("of 9s")),
    ] {
        shop.put(Kind::MeshRetry, "own", timeout(&edge(), retry));
        shop.new_one(
            Kind::MeshTimeout,
            timeout(&edge(), long.clone()),
            expected.as_slice(),
        );
    }
}

#[test]
fn a_default_policy_that_wins_is_named() {
    let shop = Shop::new();
    let limits = to_mesh(
        &json!({"kind": "Mesh"}),
        json!({"connectionLimits": {"maxConnections": 7, "maxConnectionPools": 7}}),
    );
    let lost = "spec.to[0].default.connectionLimits.maxConnections: the default policy \
                \"mesh-circuit-breaker-all-m\" overrides it with 1024";
    shop.expect(
        &key(Kind::MeshCircuitBreaker, "m", "z"),
        limits.clone(),
        &[lost],
    );
    shop.expect(&key(Kind::MeshCircuitBreaker, "m", "a"), limits, &[]);

    let legacy = |conf: Value| {
        json!({
            "sources": [{"match": {SERVICE: "edge", "side": "out"}}],
            "destinations": selecting("*"),
            "conf": conf,
        })
    };
    shop.new_one(
        Kind::Timeout,
        legacy(json!({"http": {"requestTimeout": "1m"}})),
        &["\"mesh-gateways-timeout-all-m\" overrides it on a gateway"],
    );
    shop.new_one(
        Kind::Retry,
        legacy(json!({"http": {"numRetries": 1}})),
        &["\"mesh-retry-all-m\" overrides it on a gateway"],
    );
    shop.new_one(
        Kind::CircuitBreaker,
        legacy(json!({"detectors": {"totalErrors": {}}})),
        &[],
    );
}

#[test]
fn what_cannot_act_where_it_stands_is_named() {
    let mut shop = Shop::new();
    let conf = json!({"localityAwareness": {"crossZone": {"failover": [{"to": {"type": "Any"}}]}}});
    let failover =
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "default": conf}]});
    shop.new_one(
        Kind::MeshLoadBalancingStrategy,
        failover.clone(),
        &["crossZone: the service is in only one zone"],
    );
    shop.put(
        Kind::ZoneIngress,
        "west",
        json!({"zone": "west", "availableServices": [{"mesh": "m", "tags": {SERVICE: "web"}}]}),
    );
    shop.new_one(Kind::MeshLoadBalancingStrategy, failover, &[]);

    shop.new_one(
        Kind::ZoneIngress,
        json!({"networking": {"address": "192.0.2.3", "port": 1}}),
        &["other zones ignore this ingress"],
    );
    shop.new_one(
        Kind::ZoneIngress,
        json!({"networking": {"advertisedAddress": "in.example", "advertisedPort": 1}}),
        &[],
    );
    shop.new_one(
        Kind::MeshTrust,
        json!({"trustDomain": "t"}),
        &["only if meshServices.mode is Exclusive"],
    );
    let tcp = json!({
        "targetRef": edge(),
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [{"default": {}}]}],
    });
    shop.new_one(
        Kind::MeshTCPRoute,
        tcp,
        &["only to listeners with the protocol TCP or TLS"],
    );
}

#[test]
fn only_a_wrong_cross_mesh_outbound_is_named_and_only_to_a_reader_of_that_mesh() {
    let shop = Shop::new();
    let client = key(Kind::Dataplane, "other", "client");
    let calling = |service: &str, mesh: &str| {
        json!({
            "networking": {"outbound": [{"port": 1, "tags": {SERVICE: service, "kuma.io/mesh": mesh}}]},
        })
    };
    shop.expect(&client, calling("edge", "m"), &[]);
    shop.expect(
        &client,
        calling("edge", "typo"),
        &["mesh \"typo\" does not exist"],
    );
    shop.expect(
        &client,
        calling("web", "m"),
        &["no crossMesh listener of mesh \"m\""],
    );
    assert_eq!(
        shop.write(&client, &calling("web", "m"))
            .remove(0)
            .shown_to(|_, mesh| mesh == "other"),
        None
    );
}
