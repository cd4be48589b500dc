use ikada_model::{Json, Key, Kind, Mode, Resource, Tags};
use ikada_world::World;
use serde_json::{Value, json};

const STANDALONE: Mode = Mode::Zone { federated: false };
const FEDERATED: Mode = Mode::Zone { federated: true };

fn warnings(world: &World, mode: Mode, resource: &Resource) -> Vec<String> {
    super::warnings(world, mode, resource)
        .into_iter()
        .map(|finding| finding.text)
        .collect()
}

fn resource(kind: Kind, name: &str, labels: Value, spec: Value) -> Resource {
    let key = Key::new(kind, if kind.is_mesh_scoped() { "m" } else { "" }, name);
    Resource::new(key, Json::from_value(&spec))
        .with_labels(serde_json::from_value::<Tags>(labels).unwrap())
}

fn of_east(kind: Kind, name: &str, spec: Value) -> Resource {
    resource(
        kind,
        name,
        json!({"kuma.io/origin": "zone", "kuma.io/zone": "east", "app": name}),
        spec,
    )
}

/// Zone east has `web` (HTTP on port 80) and `db` (TCP on port 5432). The global has the external
/// service `pay`.
fn east(mesh: Value) -> World {
    let mut all = vec![
        resource(Kind::Mesh, "m", json!({}), mesh),
        resource(Kind::Zone, "east", json!({}), json!({})),
    ];
    for (name, port, protocol) in [("web", 80, "http"), ("db", 5432, "tcp")] {
        let tags = json!({"kuma.io/service": name, "kuma.io/protocol": protocol, "version": "v1"});
        all.push(of_east(
            Kind::Dataplane,
            name,
            json!({
                "networking": {"address": "10.0.0.1", "inbound": [{"port": port, "tags": tags}]},
            }),
        ));
        all.push(of_east(
            Kind::MeshService,
            name,
            json!({"ports": [{"port": port, "name": "main", "appProtocol": protocol}]}),
        ));
    }
    let synced = json!({"kuma.io/origin": "global", "kuma.io/display-name": "pay"});
    let pay = json!({
        "match": {"port": 443, "protocol": "http"},
        "endpoints": [{"address": "pay.example", "port": 443}],
    });
    all.push(resource(Kind::MeshExternalService, "pay-8c4f", synced, pay));
    all.push(of_east(
        Kind::MeshService,
        "ledger",
        json!({"ports": [{"port": 80, "appProtocol": "grpc"}]}),
    ));
    all.push(of_east(
        Kind::DataplaneInsight,
        "db",
        json!({"metadata": {"features": ["feature-embedded-dns"]}}),
    ));
    crate::testing::world(all)
}

fn secured() -> World {
    east(json!({
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    }))
}

/// Each expected text must be part of the warning at the same position, and there must be no other
/// warning.
#[track_caller]
fn assert_warns(found: &[String], expected: &[&str]) {
    assert!(
        found.len() == expected.len()
            && found
                .iter()
                .zip(expected)
                .all(|(text, part)| text.contains(part)),
        "{found:#?}"
    );
}

#[track_caller]
fn expect(kind: Kind, spec: Value, expected: &[&str]) {
    assert_warns(
        &warnings(&secured(), STANDALONE, &of_east(kind, "new", spec)),
        expected,
    );
}

fn service(name: &str) -> Value {
    json!({"kind": "MeshService", "name": name})
}

fn to(target: Value, conf: Value) -> Value {
    json!({"to": [{"targetRef": target, "default": conf}]})
}

#[test]
fn the_write_of_a_hash_is_warned_if_calls_may_pass_an_ingress() {
    let mut all: Vec<Resource> = vec![resource(Kind::Mesh, "m", json!({}), json!({}))];
    for zone in ["east", "west"] {
        let labels = json!({"kuma.io/origin": "zone", "kuma.io/zone": zone});
        let spec = json!({"ports": [{"port": 80, "appProtocol": "http"}]});
        all.push(resource(Kind::MeshService, zone, labels, spec));
    }
    let world = crate::testing::world(all);
    let of_zone = |zone: &str| json!({"kind": "MeshService", "labels": {"kuma.io/zone": zone}});

    for (mode, target, balancer, is_warned) in [
        (FEDERATED, of_zone("west"), "RingHash", true),
        (FEDERATED, json!({"kind": "Mesh"}), "Maglev", true),
        (FEDERATED, of_zone("west"), "Random", false),
        (FEDERATED, of_zone("east"), "RingHash", false),
        (STANDALONE, json!({"kind": "Mesh"}), "RingHash", false),
    ] {
        let spec = to(target, json!({"loadBalancer": {"type": balancer}}));
        let policy = of_east(Kind::MeshLoadBalancingStrategy, "new", spec);

        let found = super::conflicts(&world, &world, mode, &policy);

        let has_warning = found.iter().any(|it| it.text.contains("hash affinity"));
        assert_eq!(has_warning, is_warned, "{}", policy.spec.text());
    }
}

fn route(conf: Value) -> Value {
    json!({"to": [{"targetRef": service("web"), "rules": [{"matches": [{}], "default": conf}]}]})
}

#[test]
fn a_zones_route_to_a_subset_in_another_zone_needs_the_global() {
    let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": "http", "version": "v1"});
    let offer = json!({"mesh": "m", "instances": 1, "tags": tags});
    let spec = json!({"zone": "west", "availableServices": [offer]});
    let synced = json!({"kuma.io/origin": "global"});
    let ingress = resource(Kind::ZoneIngress, "in", synced.clone(), spec);
    let subset = json!({"kind": "MeshServiceSubset", "name": "web", "tags": {"version": "v1"}});
    let split = route(json!({"backendRefs": [subset]}));
    let of_global = resource(Kind::MeshHTTPRoute, "split-8c4f", synced, split.clone());
    let found = |others: Vec<Resource>| {
        let mesh = resource(Kind::Mesh, "m", json!({}), json!({}));
        let world = crate::testing::world(Vec::from_iter(others.into_iter().chain([mesh])));
        warnings(
            &world,
            FEDERATED,
            &of_east(Kind::MeshHTTPRoute, "split", split.clone()),
        )
    };
    assert_warns(
        &found(vec![ingress.clone()]),
        &["instances in zone \"west\" fail"],
    );
    assert_warns(&found(vec![ingress, of_global]), &[]);
}

#[test]
fn each_backend_that_leads_nowhere_is_named() {
    for (backend, expected) in [
        (
            json!({"kind": "MeshService", "name": "web", "port": 80}),
            None,
        ),
        (
            json!({"kind": "MeshService", "labels": {"app": "web"}, "sectionName": "main"}),
            None,
        ),
        (json!({"kind": "MeshExternalService", "name": "pay"}), None),
        (
            json!({"kind": "MeshServiceSubset", "name": "web", "tags": {"version": "v1"}}),
            None,
        ),
        (
            json!({"kind": "MeshService", "name": "wbe", "port": 80}),
            Some("backendRefs[0]: MeshService \"wbe\" does not exist. Its share"),
        ),
        (
            json!({"kind": "MeshService", "labels": {"app": "wbe"}, "port": 80}),
            Some("no MeshService has the labels app=wbe"),
        ),
        (
            json!({"kind": "MeshService", "name": "web", "port": 81}),
            Some("has no port 81 (it has 80 named main)"),
        ),
        (
            json!({"kind": "MeshExternalService", "name": "pay", "port": 80}),
            Some("has no port 80 (it has 443)"),
        ),
        (
            json!({"kind": "MeshService", "labels": {"app": "web"}}),
            Some("needs `port`"),
        ),
        (
            json!({"kind": "MeshService", "name": "db", "port": 5432}),
            Some("its protocol is tcp"),
        ),
        (
            json!({"kind": "MeshServiceSubset", "name": "web", "tags": {"version": "v2"}}),
            Some("version=v2"),
        ),
        (
            json!({"kind": "MeshService", "name": "web", "port": 80, "weight": 0}),
            Some("every weight is 0"),
        ),
    ] {
        expect(
            Kind::MeshHTTPRoute,
            route(json!({"backendRefs": [backend]})),
            expected.as_slice(),
        );
    }
    let backends = json!([
        {"kind": "MeshService", "name": "db", "port": 5432},
        {"kind": "MeshMultiZoneService", "name": "db", "port": 5432},
    ]);
    expect(
        Kind::MeshTCPRoute,
        route(json!({"backendRefs": backends})),
        &["backendRefs[1]: MeshMultiZoneService \"db\" does not exist"],
    );
}

/// The warnings about the one rule of a gateway's route.
fn warnings_of_gateway_rule(world: &World, conf: Value) -> Vec<String> {
    let spec = json!({
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [{"matches": [{}], "default": conf}]}],
    });
    let mut found = warnings(
        world,
        STANDALONE,
        &of_east(Kind::MeshHTTPRoute, "new", spec),
    );
    found.retain(|text| text.contains("rules[0]"));
    found
}

#[test]
fn weights_of_0_on_a_gateway_are_said_to_share_the_traffic() {
    let backend = json!({"kind": "MeshService", "name": "web", "port": 80, "weight": 0});

    let found = warnings_of_gateway_rule(&secured(), json!({"backendRefs": [backend]}));

    assert_warns(&found, &["gives each backend the same share"]);
}

#[test]
fn only_an_http_port_is_said_to_reject_web_sockets() {
    for (protocol, expected) in [
        ("http", Some("rejects WebSockets")),
        ("kubernetes.io/ws", None),
        ("tcp", None),
    ] {
        let ports = json!({"ports": [{"port": 80, "appProtocol": protocol}]});
        let world = crate::testing::world(vec![
            resource(Kind::Mesh, "m", json!({}), json!({})),
            of_east(Kind::MeshService, "chat", ports),
        ]);
        let conf = json!({
            "filters": [{"type": "WebSocket", "webSocket": {"enabled": true}}],
            "backendRefs": [{"kind": "MeshService", "name": "chat", "port": 80}],
        });

        assert_warns(&warnings_of_gateway_rule(&world, conf), expected.as_slice());
    }
}

#[test]
fn a_tcp_route_that_an_http_route_overrides_is_named() {
    let tcp = of_east(Kind::MeshTCPRoute, "new", route(json!({})));
    for (top, expected) in [
        (
            json!({"kind": "Mesh"}),
            Some("MeshHTTPRoute \"paths\" has the same"),
        ),
        (json!({"kind": "Dataplane", "name": "db"}), None),
    ] {
        let mut http = route(json!({}));
        http["targetRef"] = top;
        let web = of_east(
            Kind::MeshService,
            "web",
            json!({"ports": [{"port": 80, "appProtocol": "http"}]}),
        );
        let all = vec![
            resource(Kind::Mesh, "m", json!({}), json!({})),
            web,
            of_east(Kind::MeshHTTPRoute, "paths", http),
        ];
        assert_warns(
            &warnings(&crate::testing::world(all), STANDALONE, &tcp),
            expected.as_slice(),
        );
    }
}

#[test]
fn an_unknown_origin_of_a_patch_is_named() {
    let modifications = ["outbound", "outbond"]
        .map(|origin| json!({"cluster": {"operation": "Remove", "match": {"origin": origin}}}));
    expect(
        Kind::MeshProxyPatch,
        json!({"default": {"appendModifications": modifications}}),
        &["[1].cluster.match.origin: no resource has"],
    );
}

#[test]
fn filters_without_effect_are_named() {
    let mirror = json!({
        "type": "RequestMirror",
        "requestMirror": {"backendRef": {"kind": "MeshService", "name": "copy", "port": 80}},
    });
    expect(
        Kind::MeshHTTPRoute,
        route(json!({"filters": [mirror]})),
        &["no request is mirrored"],
    );
    let host = json!([{"type": "URLRewrite", "urlRewrite": {"hostname": "a.example"}}]);
    expect(Kind::MeshHTTPRoute, route(json!({"filters": host})), &[]);
    let external = json!([{"kind": "MeshExternalService", "name": "pay"}]);
    expect(
        Kind::MeshHTTPRoute,
        route(json!({"filters": host, "backendRefs": external})),
        &["the egress replaces the host"],
    );
    let filters = json!([
        {"type": "URLRewrite", "urlRewrite": {}},
        {"type": "RequestRedirect", "requestRedirect": {}, "urlRewrite": {}},
    ]);
    let conf = json!({"filters": filters, "backendRefs": [service("web")]});
    expect(
        Kind::MeshHTTPRoute,
        route(conf),
        &[
            "backendRefs: the rule answers",
            "filters[0]: the rule answers",
            "filters[1].urlRewrite: the type is",
        ],
    );
}

#[test]
fn one_wrong_destination_among_right_ones_is_named() {
    let targets = [
        service("web"),
        service("wbe"),
        json!({"kind": "MeshService", "name": "web", "sectionName": "admin"}),
        json!({"kind": "Mesh"}),
    ];
    let items =
        targets.map(|target| json!({"targetRef": target, "default": {"idleTimeout": "1s"}}));
    expect(
        Kind::MeshTimeout,
        json!({"to": items}),
        &[
            "to[1].targetRef: MeshService \"wbe\"",
            "to[2].targetRef: MeshService \"web\" has no port named",
        ],
    );
    expect(
        Kind::MeshTimeout,
        to(json!({"kind": "MeshHTTPRoute", "name": "gone"}), json!({})),
        &["MeshHTTPRoute \"gone\" does not exist"],
    );
}

#[test]
fn a_name_of_another_control_plane_gets_a_hint() {
    let external = json!({"kind": "MeshExternalService", "name": "pay"});
    expect(
        Kind::MeshTimeout,
        to(external, json!({})),
        &["belongs to the global: write `labels: {kuma.io/display-name: pay}`"],
    );
    let of_global = resource(
        Kind::MeshTimeout,
        "new",
        json!({}),
        to(service("web"), json!({})),
    );
    assert_warns(
        &warnings(&secured(), Mode::Global, &of_global),
        &["belongs to zone \"east\""],
    );
    // Outside of the mode Exclusive, the name also means the tag kuma.io/service.
    assert_warns(&warnings(&east(json!({})), Mode::Global, &of_global), &[]);
}

#[test]
fn settings_for_another_protocol_are_named() {
    expect(
        Kind::MeshRetry,
        to(service("web"), json!({"http": {}, "grpc": {}})),
        &["default.grpc: this applies only to the protocol grpc"],
    );
    let timeouts = json!({"http": {"requestTimeout": "1s", "maxStreamDuration": "1s"}});
    expect(
        Kind::MeshTimeout,
        to(service("db"), timeouts.clone()),
        &["the protocol of the destination is tcp"],
    );
    expect(
        Kind::MeshTimeout,
        to(service("ledger"), timeouts),
        &["default.http.maxStreamDuration"],
    );
    expect(
        Kind::MeshHealthCheck,
        to(service("web"), json!({"tcp": {}})),
        &["set http.disabled"],
    );
    expect(
        Kind::MeshHealthCheck,
        to(
            service("web"),
            json!({"tcp": {}, "http": {"disabled": true}}),
        ),
        &[],
    );
    let fault = |name: &str| {
        json!({
            "targetRef": {"kind": "Dataplane", "name": name},
            "rules": [{"default": {"http": [{}]}}],
        })
    };
    expect(Kind::MeshFaultInjection, fault("web"), &[]);
    expect(
        Kind::MeshFaultInjection,
        fault("db"),
        &["rules[0].default.http: no selected inbound"],
    );
}

#[test]
fn selectors_of_proxies_and_clients_are_checked() {
    let on = |target: Value| json!({"targetRef": target, "rules": [{"default": {}}]});
    expect(
        Kind::MeshTimeout,
        on(json!({"kind": "Dataplane", "labels": {"app": "wbe"}})),
        &["no Dataplane has the labels app=wbe"],
    );
    expect(
        Kind::MeshTimeout,
        on(json!({"kind": "Dataplane", "name": "web", "sectionName": "81"})),
        &["an inbound named \"81\""],
    );
    expect(
        Kind::MeshTimeout,
        on(json!({"kind": "MeshSubset", "tags": {"version": "v2"}})),
        &["by the tags version=v2"],
    );
    expect(
        Kind::MeshTimeout,
        on(json!({"kind": "Mesh", "proxyTypes": ["Gateway"]})),
        &["no gateway"],
    );
    expect(
        Kind::MeshPassthrough,
        json!({"targetRef": {"kind": "Dataplane", "name": "db"}, "default": {}}),
        &["only to transparent proxies"],
    );
    expect(
        Kind::MeshIdentity,
        json!({"selector": {"dataplane": {"matchLabels": {"app": "wbe"}}}}),
        &["app=wbe"],
    );
    let deny = json!({"from": [{"targetRef": service("wbe"), "default": {"action": "Deny"}}]});
    expect(
        Kind::MeshTrafficPermission,
        deny.clone(),
        &["from[0].targetRef: no proxy has the tags kuma.io/service=wbe"],
    );
    let deny = of_east(Kind::MeshTrafficPermission, "new", deny);
    assert_warns(&warnings(&secured(), FEDERATED, &deny), &[]);
    assert_warns(
        &warnings(&east(json!({})), FEDERATED, &deny),
        &["is not enforced"],
    );
    let selector = |service: &str| json!([{"match": {"kuma.io/service": service}}]);
    expect(
        Kind::TrafficPermission,
        json!({"sources": selector("*"), "destinations": selector("wbe")}),
        &["destinations[0].match"],
    );
}

#[test]
fn fields_that_another_field_turns_off_are_named() {
    let mesh = || json!({"kind": "Mesh"});
    expect(
        Kind::MeshPassthrough,
        json!({"default": {"passthroughMode": "All", "appendMatch": [{}]}}),
        &["only if it is Matched"],
    );
    expect(
        Kind::MeshRetry,
        to(
            mesh(),
            json!({"http": {"numRetries": 0, "perTryTimeout": "1s"}}),
        ),
        &["http.perTryTimeout: numRetries is 0"],
    );
    let detectors = json!({"outlierDetection": {"detectors": {"localOriginFailures": {}}}});
    expect(
        Kind::MeshCircuitBreaker,
        to(mesh(), detectors),
        &["splitExternalAndLocalErrors"],
    );
    let balance = |kind: &str| {
        to(
            mesh(),
            json!({"hashPolicies": [{}], "loadBalancer": {"type": kind, "maglev": {}}}),
        )
    };
    expect(Kind::MeshLoadBalancingStrategy, balance("Maglev"), &[]);
    expect(
        Kind::MeshLoadBalancingStrategy,
        balance("Random"),
        &[
            "hashPolicies: this has no effect",
            "maglev: the type is Random",
        ],
    );
}

#[test]
fn names_inside_confs_are_checked() {
    let collector =
        json!({"backendRef": {"kind": "MeshOpenTelemetryBackend", "labels": {"team": "a"}}});
    expect(
        Kind::MeshTrace,
        json!({"default": {"backends": [{"type": "OpenTelemetry", "openTelemetry": collector}]}}),
        &["team=a, so nothing is sent"],
    );
    let locality = json!({
        "crossZone": {"failover": [{"to": {"zones": ["east", "esat"]}}]},
        "localZone": {"affinityTags": [{"key": "version"}, {"key": "rack"}]},
    });
    let policy = resource(
        Kind::MeshLoadBalancingStrategy,
        "new",
        json!({}),
        to(
            json!({"kind": "Mesh"}),
            json!({"localityAwareness": locality}),
        ),
    );
    assert_warns(
        &warnings(&secured(), Mode::Global, &policy),
        &[
            "zones[1]: zone \"esat\"",
            "affinityTags[1].key",
            "no MeshMultiZoneService",
        ],
    );
}

#[test]
fn outbounds_and_reachable_backends_are_checked() {
    let refs = [
        ("MeshService", "web", 80),
        ("MeshExternalService", "pay", 443),
        ("MeshService", "web", 81),
        ("MeshMultiZoneService", "web", 80),
    ];
    let refs = refs.map(|(kind, name, port)| json!({"kind": kind, "name": name, "port": port}));
    let mut outbounds: Vec<Value> = refs
        .iter()
        .map(|r| json!({"port": 9000, "backendRef": r}))
        .collect();
    outbounds
        .push(json!({"port": 9001, "backendRef": {"kind": "MeshExternalService", "name": "pay"}}));
    outbounds.extend(
        ["db", "bd"].map(|service| json!({"port": 9002, "tags": {"kuma.io/service": service}})),
    );
    let expected = [
        "outbound[2].backendRef: MeshService \"web\" has no port 81",
        "does not listen on port 9000",
        "outbound[6].tags",
    ];
    expect(
        Kind::Dataplane,
        json!({"networking": {"outbound": outbounds}}),
        &expected,
    );
    let transparent = json!({
        "networking": {
            "outbound": outbounds,
            "transparentProxying": {"redirectPortOutbound": 15001},
        },
    });
    expect(Kind::Dataplane, transparent, &["this list has no effect"]);
    let lists =
        json!({"reachableBackends": {"refs": refs}, "directAccessServices": ["*", "web", "wbe"]});
    expect(
        Kind::Dataplane,
        json!({"networking": {"transparentProxying": lists}}),
        &["directAccessServices[2]", "refs[2]", "refs[3]"],
    );
}

#[test]
fn services_without_endpoints_or_an_egress_are_named() {
    let ports = json!([{"port": 80, "targetPort": 80}, {"port": 81, "targetPort": "admin"}]);
    expect(
        Kind::MeshService,
        json!({"selector": {"dataplaneRef": {"name": "web"}}, "ports": ports}),
        &["ports[1].targetPort"],
    );
    expect(
        Kind::MeshService,
        json!({"selector": {"dataplaneRef": {"name": "wbe"}}, "ports": ports}),
        &["spec.selector"],
    );
    expect(
        Kind::MeshMultiZoneService,
        json!({"selector": {"meshService": {"matchLabels": {"app": "web"}}}, "ports": ports}),
        &["the port 81"],
    );
    let external =
        json!({"match": {"port": 80}, "tls": {"verification": {"serverName": "a.example"}}});
    expect(
        Kind::MeshExternalService,
        external,
        &["this zone has none", "every call fails", "sends plain text"],
    );
}

#[test]
fn a_search_that_is_cut_short_reports_nothing() {
    let mut all = vec![resource(Kind::Mesh, "m", json!({}), json!({}))];
    all.extend((0..1000).map(|n| {
        of_east(
            Kind::MeshService,
            &format!("s{n:04}"),
            json!({"ports": [{"port": 80}]}),
        )
    }));
    let outbound = json!({
        "port": 1,
        "backendRef": {"kind": "MeshService", "labels": {"kuma.io/zone": "east"}, "port": 80},
    });
    let dataplane = of_east(
        Kind::Dataplane,
        "new",
        json!({"networking": {"outbound": vec![outbound; 2 * super::MAX_STEPS / 1000]}}),
    );
    assert_warns(
        &warnings(&crate::testing::world(all), STANDALONE, &dataplane),
        &[],
    );
}

#[test]
fn an_address_needs_the_inbound_of_a_sidecar() {
    let permission = |service_name| {
        let rules = json!([{"default": {"allow": [{"plainTextFrom": "10.0.9.1"}]}}]);
        let spec = json!({"targetRef": service(service_name), "rules": rules});
        of_east(Kind::MeshTrafficPermission, "new", spec)
    };
    let gateway = json!({"type": "DELEGATED", "tags": {"kuma.io/service": "edge"}});
    let networking = json!({"networking": {"address": "10.0.0.7", "gateway": gateway}});
    let world = secured().with_resource(of_east(Kind::Dataplane, "edge", networking));

    assert_warns(&warnings(&world, STANDALONE, &permission("db")), &[]);
    assert_warns(
        &warnings(&world, STANDALONE, &permission("edge")),
        &["allow[0].plainTextFrom: this applies only to the inbounds of sidecars"],
    );
}

#[test]
fn only_a_closed_ingress_needs_no_advertised_address() {
    let found = |is_closed: bool| {
        let networking = json!({"address": "192.0.2.1", "port": 10001, "closed": is_closed});
        let ingress = of_east(Kind::ZoneIngress, "in", json!({"networking": networking}));
        warnings(&World::empty(), FEDERATED, &ingress)
    };

    assert_eq!(found(false).len(), 1);
    assert!(found(true).is_empty());
}

/// These policies, and one timeout for each of many services.
fn many_services(others: Vec<Resource>) -> World {
    let mut world = east(json!({"meshServices": {"mode": "Exclusive"}}));
    for number in 0..100 {
        let name = format!("service-{number:03}");
        let ports = json!({"ports": [{"port": 80, "appProtocol": "http"}]});
        let idle = to(service(&name), json!({"idleTimeout": "1h"}));
        world = world
            .with_resource(of_east(Kind::MeshService, &name, ports))
            .with_resource(of_east(Kind::MeshTimeout, &name, idle));
    }
    others.into_iter().fold(world, World::with_resource)
}

/// The conflicts of a timeout for all calls of `web` among [`many_services`].
fn conflicts_of_long_timeout(others: Vec<Resource>) -> Vec<String> {
    let world = many_services(others);

    let mut spec = to(
        json!({"kind": "Mesh"}),
        json!({"http": {"requestTimeout": "60s"}}),
    );
    spec["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": "web"}});
    let long = of_east(Kind::MeshTimeout, "long", spec);
    let found = super::conflicts(&world, &world, STANDALONE, &long);
    found.into_iter().map(|finding| finding.text).collect()
}

#[test]
fn a_timeout_for_the_mesh_is_compared_with_retries_among_many_services() {
    let by_label = json!({"kind": "MeshService", "labels": {"app": "service-098"}});
    for target in [json!({"kind": "Mesh"}), service("service-099"), by_label] {
        let short = to(target, json!({"http": {"perTryTimeout": "1s"}}));

        let found = conflicts_of_long_timeout(vec![of_east(Kind::MeshRetry, "short", short)]);

        assert_warns(
            &found,
            &["MeshRetry \"short\" has http.perTryTimeout of 1s"],
        );
    }
}

#[test]
fn a_service_is_compared_with_all_of_its_policies() {
    let of_both = |first: Value, last: Value| {
        let items = [("service-000", first), ("service-099", last)]
            .map(|(name, conf)| json!({"targetRef": service(name), "default": conf}));
        json!({"to": items})
    };
    let retries = of_both(json!({}), json!({"http": {"perTryTimeout": "1s"}}));
    let timeouts = of_both(json!({"idleTimeout": "2h"}), json!({"idleTimeout": "2h"}));
    let mut shorter = to(service("service-099"), json!({"http": {"numRetries": 0}}));
    shorter["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": "web"}});

    let found = conflicts_of_long_timeout(vec![
        of_east(Kind::MeshRetry, "both", retries),
        of_east(Kind::MeshTimeout, "the-last", timeouts),
        of_east(Kind::MeshRetry, "off", shorter),
    ]);

    assert_warns(&found, &[]);
}

#[test]
fn a_timeout_for_the_mesh_is_compared_with_the_rival_of_each_service() {
    let rivals = (0..70).map(|number| {
        let name = format!("service-{number:03}");
        let conf = json!({"http": {"streamIdleTimeout": "1s"}});
        of_east(Kind::MeshTimeout, &name, to(service(&name), conf))
    });

    let found = conflicts_of_long_timeout(rivals.collect());

    assert_eq!(found.len(), 70);
}

#[test]
fn a_timeout_for_a_route_reads_only_the_policies_of_its_service() {
    let route = json!({"to": [{"targetRef": service("service-050"), "rules": []}]});
    let short = to(
        json!({"kind": "Mesh"}),
        json!({"http": {"perTryTimeout": "1s"}}),
    );
    let long = to(
        json!({"kind": "MeshHTTPRoute", "name": "slow"}),
        json!({"http": {"requestTimeout": "60s"}}),
    );
    let world = many_services(vec![
        of_east(Kind::MeshHTTPRoute, "slow", route),
        of_east(Kind::MeshRetry, "mesh-retry-all-m", short),
        of_east(Kind::MeshTimeout, "long", long),
    ]);
    let long = world.find(Kind::MeshTimeout, "m", "long").unwrap();
    let depends_on = |name: &str| {
        let conf = json!({"idleTimeout": "2h"});
        let edited = of_east(Kind::MeshTimeout, name, to(service(name), conf));
        let later = world.clone().with_resource(edited);
        later.cached::<Vec<String>>(&long.key).is_none()
    };

    let found = world.derive(&long.key, || {
        let check = super::Check::new(&world, STANDALONE, long).unwrap();
        super::undone::check(&check, long.view().unwrap(), true);
        Vec::from_iter(check.warnings.take().into_iter().map(|it| it.text))
    });

    assert_warns(&found, &["has http.perTryTimeout of 1s"]);
    assert!(depends_on("service-050"));
    assert!(!depends_on("service-051"));
}
