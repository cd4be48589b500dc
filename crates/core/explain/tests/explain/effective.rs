use crate::{mesh, permission, policy, shop, sidecar, synced, two_zones, with};
use ikada_api_types::effective::{EffectiveConfig, EffectiveSection, PortRole, ProxyPort};
use ikada_controllers::{ServiceOptions, settle};
use ikada_envoy::ports::{PortDirection, PortQuery};
use ikada_explain::{EffectiveError, Explainer, Question, Request, gateway_routes};
use ikada_model::Kind;
use ikada_world::World;
use serde_json::{Value, json};

fn ports(explainer: &Explainer, world: &World, proxy: &str) -> Vec<ProxyPort> {
    let found = explainer
        .port_page(
            world,
            world.find(Kind::Dataplane, "default", proxy).unwrap(),
            &PortQuery::default(),
        )
        .unwrap();
    assert_eq!(found.error, None);
    found.ports
}

/// The configuration of the first port with this role.
fn effective(explainer: &Explainer, world: &World, proxy: &str, role: PortRole) -> EffectiveConfig {
    let port = ports(explainer, world, proxy)
        .into_iter()
        .find(|port| port.role == role)
        .unwrap();
    explainer
        .effective(
            world,
            world.find(Kind::Dataplane, "default", proxy).unwrap(),
            Some(&port.name),
        )
        .unwrap()
}

fn sections<'c>(config: &'c EffectiveConfig, kind: &str) -> Vec<&'c EffectiveSection> {
    config
        .sections
        .iter()
        .filter(|section| section.kind == kind)
        .collect()
}

/// A value and its source, followed by the sources that it overrides.
fn setting(section: &EffectiveSection, path: &str) -> String {
    let found = section
        .settings
        .iter()
        .find(|setting| setting.path == path)
        .unwrap_or_else(|| panic!("{path} is not in {section:#?}"));
    let sources = [&found.source]
        .into_iter()
        .chain(found.overrides.iter().map(|weaker| &weaker.source));
    let names: Vec<String> = sources
        .map(|source| {
            source
                .as_ref()
                .map_or("-".to_owned(), |source| source.name.clone())
        })
        .collect();
    format!("{} {}", found.value, names.join(" > "))
}

fn to(target: Value, conf: Value) -> Value {
    json!({"to": [{"targetRef": target, "default": conf}]})
}

#[test]
fn each_value_of_an_outbound_names_its_policy_or_default() {
    let mut of_web = to(
        json!({"kind": "MeshService", "name": "backend"}),
        json!({"http": {"requestTimeout": "2s"}}),
    );
    of_web["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": "web"}});
    let policies = [
        policy(
            "MeshTimeout",
            "all",
            to(
                json!({"kind": "Mesh"}),
                json!({"idleTimeout": "1m", "http": {"requestTimeout": "9s"}}),
            ),
        ),
        policy("MeshTimeout", "of-web", of_web),
        policy(
            "MeshTimeout",
            "elsewhere",
            to(
                json!({"kind": "MeshService", "name": "cron"}),
                json!({"connectionTimeout": "1s"}),
            ),
        ),
        policy(
            "MeshRetry",
            "retry",
            to(
                json!({"kind": "Mesh"}),
                json!({"http": {"numRetries": 3}, "tcp": {"maxConnectAttempt": 2}}),
            ),
        ),
    ];
    let explainer = Explainer::default();
    let world = with(&shop(true), policies);
    let config = effective(&explainer, &world, "web-1", PortRole::Outbound);
    let timeout = sections(&config, "MeshTimeout")[0];
    assert_eq!(
        setting(timeout, "/http/requestTimeout"),
        r#""2s" of-web > all > -"#
    );
    assert_eq!(setting(timeout, "/idleTimeout"), r#""1m0s" all > -"#);
    assert_eq!(setting(timeout, "/connectionTimeout"), r#""5s" -"#);
    let retry = sections(&config, "MeshRetry")[0];
    assert_eq!(setting(retry, "/http/numRetries"), "3 retry > -");
    assert!(
        retry
            .settings
            .iter()
            .all(|setting| setting.path.starts_with("/http/")),
        "TCP retries do not apply to an HTTP service"
    );
    let of_cron = effective(&explainer, &world, "cron-1", PortRole::Outbound);
    assert_eq!(
        setting(sections(&of_cron, "MeshTimeout")[0], "/http/requestTimeout"),
        r#""9s" all > -"#
    );

    // `why` reads the generated configuration, so the two must agree.
    let question = Question {
        mesh: "default".into(),
        client: "web-1".into(),
        service: "backend".into(),
        ..Question::default()
    };
    let call = json!(explainer.why(&world, &question).unwrap().calls[0]).to_string();
    assert!(
        call.contains(r#""2s""#) && call.contains(r#""5s""#),
        "{call}"
    );
}

#[test]
fn the_retry_conditions_are_those_that_envoy_has() {
    let safe = r#"["ConnectFailure","RefusedStream"] -"#;
    let kuma = r#"["GatewayError","ConnectFailure","RefusedStream"] -"#;
    let initial = "mesh-retry-all-default";
    let five = json!({"numRetries": 5});
    let by_status = json!({"retryOn": ["409"]});

    for (mode, name, http, shown, note, repeats_post) in [
        ("ikada", initial, &five, safe, "to its first attempt", false),
        ("ikada", "own", &five, safe, "a 503 or a 504", false),
        (
            "ikada",
            "own",
            &by_status,
            r#"["409"] own > -"#,
            "GatewayError",
            true,
        ),
        ("kuma", "own", &five, kuma, "", true),
    ] {
        let mut labelled = mesh(true);
        labelled["labels"] = json!({"ikada.io/defaults": mode});
        let retry = policy(
            "MeshRetry",
            name,
            to(json!({"kind": "Mesh"}), json!({"http": http})),
        );
        let world = with(&shop(true), [labelled, retry]);
        let explainer = Explainer::default();
        let question = Question {
            mesh: "default".into(),
            client: "web-1".into(),
            service: "backend".into(),
            request: Request {
                method: "POST".into(),
                ..Request::default()
            },
            ..Question::default()
        };

        let config = effective(&explainer, &world, "web-1", PortRole::Outbound);
        let post = json!(explainer.why(&world, &question).unwrap().calls[0]).to_string();

        let section = sections(&config, "MeshRetry")[0];
        assert_eq!(setting(section, "/http/retryOn"), shown, "{mode} {name}");
        assert!(
            section.note.as_deref().unwrap_or("").contains(note),
            "{section:?}"
        );
        assert_eq!(post.contains("gateway-error"), repeats_post, "{post}");
    }
}

#[test]
fn an_inbound_shows_the_mesh_and_its_clients() {
    let policies = [
        permission("z-all", &[("", "Allow")]),
        permission("a-cron", &[("cron", "Deny")]),
    ];
    let explainer = Explainer::default();
    let inbound = |world: &World| effective(&explainer, world, "backend-1", PortRole::Inbound);
    assert_eq!(
        setting(
            sections(&inbound(&shop(true)), "MeshTrafficPermission")[0],
            "/action"
        ),
        r#""Deny" -"#
    );
    let config = inbound(&with(&shop(true), policies.clone()));
    assert_eq!(
        setting(sections(&config, "MeshTLS")[0], "/mode"),
        r#""Strict" default"#,
        "the Mesh sets it"
    );
    let clients = sections(&config, "MeshTrafficPermission");
    assert_eq!(
        json!(clients[0].when),
        json!({"clientTags": {"kuma.io/service": "cron"}})
    );
    assert_eq!(
        [0, 1].map(|at| setting(clients[at], "/action")),
        [r#""Deny" a-cron > z-all"#, r#""Allow" z-all > -"#]
    );
    let without_mtls = inbound(&with(&shop(false), policies));
    assert!(
        sections(&without_mtls, "MeshTrafficPermission")[0]
            .note
            .as_ref()
            .unwrap()
            .contains("does not use mTLS")
    );
}

#[test]
fn ports_name_their_clusters_and_statistics() {
    let explainer = Explainer::default();
    let world = shop(true);
    let [inbound, outbound]: [ProxyPort; 2] =
        ports(&explainer, &world, "web-1").try_into().unwrap();
    assert_eq!(
        (&*inbound.name, inbound.tls, &*inbound.protocol),
        ("inbound:10.0.0.1:8080", true, "http")
    );
    assert_eq!(
        inbound.stat_prefixes,
        [
            "cluster.localhost_8080.",
            "http.localhost_8080.",
            "listener.10.0.0.1_8080."
        ]
    );
    assert_eq!(
        (&*outbound.service, outbound.tls, outbound.clusters),
        ("backend", true, vec!["backend".to_owned()])
    );
    let missing = explainer.effective(
        &world,
        world.find(Kind::Dataplane, "default", "web-1").unwrap(),
        Some("nothing"),
    );
    assert!(matches!(missing, Err(EffectiveError::NoPort(_))));
}

#[test]
fn a_route_has_a_section_for_each_rule_and_for_the_policies_that_target_it() {
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/slow"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "backend"}]},
    });
    let route = policy(
        "MeshHTTPRoute",
        "slow",
        json!({
            "to": [{
                "targetRef": {"kind": "MeshService", "name": "backend"},
                "rules": [rule.clone()],
            }],
        }),
    );
    let mut timeout = to(
        json!({"kind": "Mesh"}),
        json!({"http": {"requestTimeout": "50s"}}),
    );
    timeout["targetRef"] = json!({"kind": "MeshHTTPRoute", "name": "slow"});
    let world = with(
        &shop(true),
        [route, policy("MeshTimeout", "of-route", timeout)],
    );
    let config = effective(&Explainer::default(), &world, "web-1", PortRole::Outbound);
    let route = sections(&config, "MeshHTTPRoute")[0];
    assert_eq!(
        (route.when.requests.as_ref(), &*route.sources[0].name),
        (Some(&rule["matches"]), "slow")
    );
    let of_route = sections(&config, "MeshTimeout")
        .into_iter()
        .find(|section| section.when == route.when)
        .unwrap();
    assert_eq!(
        setting(of_route, "/http/requestTimeout"),
        r#""50s" of-route"#
    );
}

#[test]
fn a_global_names_a_zones_policy_as_it_stores_it() {
    let timeout = |name, seconds| {
        policy(
            "MeshTimeout",
            name,
            to(
                json!({"kind": "Mesh"}),
                json!({"connectionTimeout": seconds}),
            ),
        )
    };
    let world = with(
        &two_zones(),
        [
            timeout("all", "9s"),
            synced(timeout("local", "2s"), "east"),
            synced(timeout("other", "1s"), "west"),
        ],
    );
    let settle =
        std::sync::Arc::new(|world: World, _: &str| settle(world, &ServiceOptions::default()));
    let global = Explainer {
        is_global: true,
        settle,
        ..Explainer::default()
    };
    let config = effective(&global, &world, "web-1-of-east", PortRole::Outbound);
    assert_eq!(
        setting(sections(&config, "MeshTimeout")[0], "/connectionTimeout"),
        r#""2s" local-of-east > all > -"#
    );
}

/// The gateway `edge` with an HTTP and a TCP listener, and its proxy.
fn edge() -> [Value; 2] {
    let tags = json!({"kuma.io/service": "edge"});
    let gateway = json!({
        "type": "MeshGateway",
        "name": "edge",
        "selectors": [{"match": tags}],
        "conf": {"listeners": [{"port": 80, "protocol": "HTTP"}, {"port": 81, "protocol": "TCP"}]},
    });
    let proxy = json!({
        "type": "Dataplane",
        "name": "edge-1",
        "networking": {"address": "10.0.0.9", "gateway": {"type": "BUILTIN", "tags": tags}},
    });
    [gateway, proxy]
}

#[test]
fn a_gateway_shows_its_routes_beside_many_routes_for_services() {
    const TEAMS: usize = 150;
    let rules = |path: &str| {
        let backends = json!({"backendRefs": [{"kind": "MeshService", "name": "backend"}]});
        json!([{"matches": [{"path": {"type": "Exact", "value": path}}], "default": backends}])
    };
    let of_team = |number: usize| {
        let name = format!("team-{number}");
        let spec = json!({"selector": {}, "ports": [{"port": 80, "appProtocol": "http"}]});
        let service = json!({"kind": "MeshService", "name": name});
        let inside = json!({"to": [{"targetRef": service, "rules": rules("/inside")}]});
        let published = json!({
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": rules(&format!("/{name}"))}],
        });
        [
            policy("MeshService", &name, spec),
            policy("MeshHTTPRoute", &name, inside),
            policy("MeshHTTPRoute", &format!("edge-{name}"), published),
        ]
    };
    let teams = (0..TEAMS).flat_map(of_team);
    let world = with(&shop(true), edge().into_iter().chain(teams));
    let gateway = world.find(Kind::MeshGateway, "default", "edge").unwrap();
    let proxy = world.find(Kind::Dataplane, "default", "edge-1").unwrap();
    let question = Question {
        mesh: "default".into(),
        client: "edge".into(),
        service: "backend".into(),
        request: Request {
            path: "/team-7".into(),
            ..Request::default()
        },
        ..Question::default()
    };

    let table = gateway_routes(&world, gateway, proxy).unwrap();
    let calls = Explainer::default().why(&world, &question).unwrap().calls;

    assert_eq!(table.warnings, Vec::<String>::new());
    assert_eq!(table.listeners[0].routes.len(), TEAMS);
    let route = calls[0].route.clone().unwrap();
    assert_eq!(route.policy.unwrap().name, "edge-team-7");
}

#[test]
fn a_gateway_lists_its_routes_in_the_order_in_which_they_match() {
    let tags = json!({"kuma.io/service": "edge"});
    let [gateway, proxy] = edge();
    let rule = |path, service| {
        json!({
            "matches": [{"path": {"match": "PREFIX", "value": path}}],
            "backends": [{"destination": {"kuma.io/service": service}}],
        })
    };
    let route = json!({"type": "MeshGatewayRoute", "name": "shop", "selectors": [{"match": tags}],
        "conf": {"http": {"rules": [rule("/", "web"), rule("/api", "backend")]}}});
    let world = with(&shop(true), [gateway, proxy, route]);
    let gateway = world.find(Kind::MeshGateway, "default", "edge").unwrap();
    let proxy = world.find(Kind::Dataplane, "default", "edge-1").unwrap();
    let listeners = gateway_routes(&world, gateway, proxy).unwrap().listeners;
    let routes: Vec<Value> = listeners[0]
        .routes
        .iter()
        .map(|route| json!([route.r#match["path"]["value"], route.backends[0]["name"]]))
        .collect();
    assert_eq!(
        (json!(routes), listeners[1].routes.len()),
        (json!([["/api", "backend"], ["/", "web"]]), 0)
    );
    let ports = ports(&Explainer::default(), &world, "edge-1");
    let backends: Vec<&str> = ports
        .iter()
        .filter(|port| port.role == PortRole::GatewayBackend)
        .map(|port| port.service.as_str())
        .collect();
    assert_eq!(
        (backends, ports[0].clusters.len()),
        (vec!["backend", "web"], 2)
    );
}

/// Five transparent services, each with a legacy address and a MeshService.
fn transparent_mesh() -> World {
    let mut mesh = mesh(true);
    mesh["meshServices"] = json!({"mode": "Everywhere"});
    let proxies = (1..=5).map(|n| {
        let mut proxy = sidecar(&format!("app-{n}"), &format!("app-{n}"), n);
        proxy["networking"]["outbound"] = json!([]);
        proxy["networking"]["transparentProxying"] =
            json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
        proxy
    });
    settle(
        with(&World::empty(), proxies.chain([mesh])),
        &ServiceOptions::default(),
    )
}

fn page(world: &World, query: PortQuery) -> (Vec<ProxyPort>, usize) {
    let proxy = world.find(Kind::Dataplane, "default", "app-1").unwrap();
    let page = Explainer::default()
        .port_page(world, proxy, &query)
        .unwrap();
    (page.ports, page.total.unwrap())
}

#[test]
fn the_pages_of_ports_add_up_to_the_whole_list() {
    let world = transparent_mesh();
    let all = ports(&Explainer::default(), &world, "app-1");

    let mut paged = Vec::new();
    for offset in [0, 4, 8, usize::MAX] {
        let query = PortQuery {
            offset,
            size: Some(4),
            ..PortQuery::default()
        };
        let (ports, total) = page(&world, query);
        assert_eq!(total, 11);
        paged.extend(ports);
    }

    assert_eq!(paged, all);
    assert!(all.iter().all(|port| !port.clusters.is_empty()));
}

#[test]
fn ports_are_selected_by_direction_name_and_words() {
    let world = transparent_mesh();
    let all = ports(&Explainer::default(), &world, "app-1");
    let last = all.last().unwrap().clone();

    let inbounds = PortQuery {
        direction: Some(PortDirection::Inbound),
        ..PortQuery::default()
    };
    assert_eq!(page(&world, inbounds), (vec![all[0].clone()], 1));

    let named = PortQuery {
        name: Some(last.name.clone()),
        ..PortQuery::default()
    };
    assert_eq!(page(&world, named), (vec![last.clone()], 1));

    let searched = PortQuery {
        search: ":8080 APP-3".to_owned(),
        ..PortQuery::default()
    };
    assert_eq!(page(&world, searched), (vec![all[3].clone()], 1));

    let reordered = PortQuery {
        direction: Some(PortDirection::Outbound),
        first: [last.name.clone()].into(),
        size: Some(2),
        ..PortQuery::default()
    };
    assert_eq!(page(&world, reordered), (vec![last, all[1].clone()], 10));
}
