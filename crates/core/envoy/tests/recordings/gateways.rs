//! Builtin gateways: what Kuma's recordings do not show, and what a change costs.

use crate::{common::Filler, golden::as_installed};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_envoy::{
    GenerateError, Generation, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    config_view, generate_traced, type_urls,
};
use ikada_model::{JsonExt, Kind};
use ikada_pki::PemPair;
use serde_json::{Value, json};
use std::time::SystemTime;

pub fn certificate() -> PemPair {
    ikada_pki::self_signed_server(&["shop.example.com".to_owned()], &[], SystemTime::now()).unwrap()
}

pub fn secret(name: &str, pem: &str) -> Value {
    json!({"type": "Secret", "mesh": "default", "name": name, "data": STANDARD.encode(pem)})
}

fn instance(n: usize) -> Value {
    let inbound =
        json!([{"port": 80, "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"}}]);
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": format!("web-{n}"),
        "networking": {"address": format!("10.0.0.{n}"), "inbound": inbound},
    })
}

/// A mesh with the HTTP service `web`, and the gateway `edge` with these listeners.
fn mesh(listeners: Value) -> Filler {
    let mut w = Filler::default();
    let tags = json!({"kuma.io/service": "edge"});
    w.put(&json!({"type": "Mesh", "name": "default"}));
    w.put(&instance(1));
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "edge",
        "networking": {"address": "10.0.1.1", "gateway": {"type": "BUILTIN", "tags": tags}},
    }));
    w.put(&json!({
        "type": "MeshGateway",
        "mesh": "default",
        "name": "edge",
        "selectors": [{"match": tags}],
        "conf": {"listeners": listeners},
    }));
    w
}

fn policy(kind: &str, name: &str, tags: Value, mut item: Value) -> Value {
    item["targetRef"] = json!({"kind": "Mesh"});
    json!({
        "type": kind,
        "mesh": "default",
        "name": name,
        "spec": {"targetRef": {"kind": "MeshGateway", "name": "edge", "tags": tags}, "to": [item]},
    })
}

fn rules(prefix: &str, service: &str) -> Value {
    let backends = json!([{"kind": "MeshService", "name": service}]);
    json!({
        "rules": [{
            "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
            "default": {"backendRefs": backends},
        }],
    })
}

fn generation(w: &Filler, memo: &Memo, settings: &Settings, redacted: bool) -> Generation {
    let world = &w.world;
    let metadata = &ProxyMetadata::default();
    let secrets = &ProxySecrets {
        redacted,
        ..ProxySecrets::dummy()
    };
    let dataplane = world.find(Kind::Dataplane, "default", "edge").unwrap();
    generate_traced(
        &ProxyContext {
            world,
            dataplane,
            metadata,
            settings,
            secrets,
            include_shadow: false,
        },
        memo,
    )
}

fn configured(w: &Filler) -> Result<Value, GenerateError> {
    Ok(
        config_view(&generation(w, &Memo::default(), &Settings::default(), false).resources?)
            .unwrap()["xds"]
            .take(),
    )
}

#[test]
fn a_listener_without_routes_answers_404_beside_one_with_routes() {
    let mut w = mesh(json!([
        {"port": 80, "protocol": "HTTP", "tags": {"l": "a"}},
        {"port": 81, "protocol": "HTTP"},
    ]));
    w.put(&policy(
        "MeshHTTPRoute",
        "a",
        json!({"l": "a"}),
        rules("/", "web"),
    ));
    let xds = configured(&w).unwrap();
    let first_route = |port: u32| {
        &xds[type_urls::ROUTE][format!("edge:HTTP:{port}:*")]["virtualHosts"][0]["routes"][0]
    };
    assert!(first_route(80)["route"].is_object());
    assert_eq!(first_route(81)["directResponse"]["status"], 404);
}

/// The conditions of the routes on port 80.
fn route_matches(w: &Filler) -> Value {
    let xds = configured(w).unwrap();
    let routes = &xds[type_urls::ROUTE]["edge:HTTP:80:*"]["virtualHosts"][0]["routes"];
    Value::from_iter(routes.items().iter().map(|route| route["match"].clone()))
}

#[test]
fn a_prefix_has_one_route_in_ikadas_mode_and_so_one_rate_limit() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    w.put(&policy("MeshHTTPRoute", "a", json!({}), rules("/a", "web")));
    let rate = json!({"requestRate": {"num": 5, "interval": "1s"}});
    let limit = json!({"default": {"local": {"http": rate}}});
    w.put(&policy("MeshRateLimit", "limit", json!({}), limit));
    assert_eq!(
        route_matches(&w),
        json!([{"path": "/a"}, {"prefix": "/a/"}])
    );

    let w = as_installed(w);
    assert_eq!(route_matches(&w), json!([{"pathSeparatedPrefix": "/a"}]));
}

#[test]
fn the_chains_of_many_listeners_do_not_name_each_other() {
    let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "tls"}]});
    let names = (0..200)
        .map(|n| format!("h{n}.test"))
        .chain(["*.h1.test".to_owned(), "a.h1.test".to_owned()]);
    let mut w = mesh(
        names
            .map(|name| json!({"port": 443, "protocol": "HTTPS", "hostname": name, "tls": tls}))
            .collect(),
    );
    w.put(&secret("tls", &certificate().bundle()));
    let xds = configured(&w).unwrap();
    let misdirected = |name: &str| {
        &xds[type_urls::ROUTE][format!("edge:HTTPS:443:{name}")]["virtualHosts"][1]["domains"]
    };
    assert_eq!(
        (misdirected("h0.test"), misdirected("*.h1.test")),
        (&json!(["*"]), &json!(["a.h1.test", "*"]))
    );
}

#[test]
fn the_rule_of_one_among_many_host_names_has_only_its_own_origin() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    for n in 0..40 {
        let mut item = rules("/", "web");
        item["hostnames"] = json!([format!("r{n}")]);
        w.put(&policy("MeshHTTPRoute", &format!("r{n}"), json!({}), item));
    }
    let matched = ikada_policy::match_policies(
        &w.world,
        w.world.find(Kind::Dataplane, "default", "edge").unwrap(),
        &Default::default(),
    );
    let all = &matched.of(Kind::MeshHTTPRoute).to.subset;
    assert_eq!(all.len(), 40);
    for rule in all.iter() {
        let origins: Vec<&str> = rule
            .origins
            .iter()
            .chain(rule.origin_by_matches.values())
            .map(|route| route.name())
            .collect();
        assert_eq!(origins, [rule.conf["hostnames"][0].as_str().unwrap(); 2]);
    }
}

#[test]
fn a_tcp_route_to_an_http_service_gets_no_http_options() {
    let mut w = mesh(json!([{"port": 80, "protocol": "TCP"}]));
    w.put(&policy("MeshTCPRoute", "a", json!({}), rules("/", "web")));
    w.put(&policy(
        "MeshTimeout",
        "a",
        json!({}),
        json!({"default": {"connectionTimeout": "2s", "idleTimeout": "1h"}}),
    ));
    let xds = configured(&w).unwrap();
    let (_, cluster) = xds[type_urls::CLUSTER]
        .as_object()
        .unwrap()
        .iter()
        .find(|(name, _)| name.starts_with("web-"))
        .unwrap();
    assert_eq!(
        (
            &cluster["connectTimeout"],
            &cluster["typedExtensionProtocolOptions"]
        ),
        (&json!("2s"), &Value::Null)
    );
}

#[test]
fn hash_policies_need_a_load_balancer() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    w.put(&policy("MeshHTTPRoute", "a", json!({}), rules("/", "web")));
    let mut conf = json!({"hashPolicies": [{"type": "Header", "header": {"name": "x-user"}}]});
    for is_hashed in [false, true] {
        w.put(&policy(
            "MeshLoadBalancingStrategy",
            "a",
            json!({}),
            json!({"default": conf}),
        ));
        assert_eq!(
            configured(&w).unwrap()[type_urls::ROUTE]
                .to_string()
                .contains("x-user"),
            is_hashed
        );
        conf["loadBalancer"] = json!({"type": "RingHash"});
    }
}

#[test]
fn web_sockets_reach_a_direct_external_service() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    w.put(&json!({"type": "Mesh", "name": "default", "networking": {"webSockets": true}}));
    let spec = json!({
        "direct": true,
        "match": {"port": 80, "protocol": "http"},
        "endpoints": [{"address": "192.0.2.7", "port": 8080}],
    });
    w.put(&json!({"type": "MeshExternalService", "mesh": "default", "name": "pay", "spec": spec}));
    let mut item = rules("/", "pay");
    item["rules"][0]["default"]["backendRefs"] =
        json!([{"kind": "MeshExternalService", "name": "pay", "port": 80}]);
    w.put(&policy("MeshHTTPRoute", "a", json!({}), item));
    let xds = configured(&w).unwrap();
    let manager =
        &xds[type_urls::LISTENER]["edge:HTTP:80"]["filterChains"][0]["filters"][0]["typedConfig"];
    assert_eq!(
        manager["upgradeConfigs"],
        json!([{"upgradeType": "websocket"}])
    );
    let share = &xds[type_urls::ROUTE]["edge:HTTP:80:*"]["virtualHosts"][0]["routes"][0]["route"]["weightedClusters"]
        ["clusters"][0];
    assert!(
        share["requestHeadersToAdd"].is_null(),
        "the gateway's tags leave the mesh: {share}"
    );
    let cluster = &xds[type_urls::CLUSTER][share["name"].as_str().unwrap()];
    assert!(
        cluster["loadAssignment"].to_string().contains("192.0.2.7")
            && cluster["transportSocket"].is_null(),
        "{cluster}"
    );
}

#[test]
fn a_route_for_the_clients_of_a_service_is_not_published() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    let before = configured(&w);
    let mut item = rules("/internal", "web");
    item["targetRef"] = json!({"kind": "MeshService", "name": "web"});
    w.put(&json!({
        "type": "MeshHTTPRoute",
        "mesh": "default",
        "name": "inside",
        "spec": {"targetRef": {"kind": "Mesh"}, "to": [item]},
    }));
    assert_eq!(configured(&w), before);
}

#[test]
fn a_certificate_is_checked_and_its_key_is_never_shown() {
    let mut w = mesh(json!([{
        "port": 443,
        "protocol": "HTTPS",
        "tls": {"mode": "TERMINATE", "certificates": [{"secret": "tls"}]},
    }]));
    assert!(
        configured(&w)
            .unwrap_err()
            .to_string()
            .ends_with("tls.certificates[0]: there is no Secret \"tls\"")
    );
    let own = certificate();
    let other = certificate();
    for (pem, flaw) in [
        (own.key_pem.clone(), "no server certificate"),
        (own.cert_pem.clone(), "exactly one unencrypted private key"),
        (
            own.bundle() + &other.key_pem,
            "exactly one unencrypted private key",
        ),
        (
            own.cert_pem.clone() + &other.key_pem,
            "not that of its first certificate",
        ),
    ] {
        w.put(&secret("tls", &pem));
        let error = configured(&w).unwrap_err().to_string();
        assert!(error.contains(flaw) && !error.contains("BEGIN"), "{error}");
        let at_write = ikada_envoy::listener_flaw(
            &w.world,
            w.world.find(Kind::MeshGateway, "default", "edge").unwrap(),
        );
        assert!(at_write.is_some_and(|found| found.why.contains(flaw)));
    }
    w.put(&secret("tls", &(own.key_pem.clone() + &own.cert_pem)));
    // What Envoy gets and what people see share one memo.
    let memo = Memo::default();
    let key = own.key_pem.lines().nth(1).unwrap();
    for redacted in [false, true, false] {
        let shown = config_view(
            &generation(&w, &memo, &Settings::default(), redacted)
                .resources
                .unwrap(),
        )
        .unwrap()
        .to_string();
        assert_eq!(shown.contains(key), !redacted);
    }
}

/// A key and a certificate whose extension "TLS Feature" has `status_request`.
fn must_staple_bundle() -> String {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
    params.custom_extensions = vec![rcgen::CustomExtension::from_oid_content(
        &[1, 3, 6, 1, 5, 5, 7, 1, 24],
        vec![0x30, 3, 2, 1, 5],
    )];
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
}

#[test]
fn a_stored_certificate_with_must_staple_closes_only_its_host() {
    let listener = |hostname: &str, secret: &str| {
        let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": secret}]});
        json!({"port": 443, "protocol": "HTTPS", "hostname": hostname, "tls": tls})
    };
    let mut w = mesh(json!([
        listener("a.test", "stapled"),
        listener("*.test", "plain")
    ]));
    w.put(&policy(
        "MeshHTTPRoute",
        "all",
        json!({}),
        rules("/", "web"),
    ));
    w.put(&secret("stapled", &must_staple_bundle()));
    w.put(&secret("plain", &certificate().bundle()));

    let xds = configured(&w).unwrap();

    let chains = xds[type_urls::LISTENER]["edge:HTTPS:443"]["filterChains"].items();
    let has_filters = |host: &str| {
        let mut all = chains.iter();
        let chain = all.find(|it| it["filterChainMatch"]["serverNames"][0] == host);
        !chain.unwrap()["filters"].items().is_empty()
    };
    assert!(!has_filters("a.test"));
    assert!(has_filters("*.test"));
    let secrets = xds[type_urls::SECRET].as_object().unwrap();
    assert!(secrets.contains_key("cert.ecdsa:secret:plain"));
    assert!(!secrets.contains_key("cert.ecdsa:secret:stapled"));
}

#[test]
fn two_ports_keep_their_own_certificates_for_one_host() {
    let listener = |port: u32| {
        json!({
            "port": port,
            "protocol": "HTTPS",
            "hostname": "a.test",
            "tls": {"mode": "TERMINATE", "certificates": [{"inlineString": certificate().bundle()}]},
        })
    };
    let xds = configured(&mesh(json!([listener(443), listener(444)]))).unwrap();
    let names: Vec<&String> = xds[type_urls::SECRET].as_object().unwrap().keys().collect();
    assert_eq!(
        names,
        [
            "cert.ecdsa:inlineString:a.test",
            "cert.ecdsa:inlineString:a.test:444"
        ]
    );
}

#[test]
fn a_changed_instance_regenerates_only_its_endpoints() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    let memo = Memo::default();
    let settings = Settings::default();
    for n in 0..50 {
        w.put(&policy(
            "MeshHTTPRoute",
            &format!("r{n}"),
            json!({}),
            rules(
                &format!("/{n}"),
                &if n == 0 {
                    "web".to_owned()
                } else {
                    format!("s{n}")
                },
            ),
        ));
    }
    let Generation {
        resources,
        assignments,
        ..
    } = generation(&w, &memo, &settings, false);
    w.put(&instance(2));
    let renewed = assignments
        .unwrap()
        .renew(&w.world, &settings, "default", &memo)
        .unwrap();
    assert_eq!(
        renewed.iter().map(|r| r.type_url).collect::<Vec<_>>(),
        [type_urls::ENDPOINT]
    );
    // A whole generation takes everything else from the memo, too.
    let before = resources.unwrap();
    let after = generation(&w, &memo, &settings, false).resources.unwrap();
    assert!(after.len() > 100);
    assert_eq!(
        after
            .into_iter()
            .filter(|r| before
                .iter()
                .all(|old| old.bytes.as_ptr() != r.bytes.as_ptr()))
            .collect::<Vec<_>>(),
        renewed
    );
}

#[test]
#[ignore = "long"]
fn hosts_times_rules_are_within_the_budget() {
    let mut w = mesh(json!([{"port": 80, "protocol": "HTTP"}]));
    let rule = json!({
        "matches": [{"path": {"match": "PREFIX", "value": "/a"}}],
        "backends": [{"destination": {"kuma.io/service": "web"}}],
    });
    let http = json!({
        "hostnames": (0..2000).map(|n| format!("h{n}.test")).collect::<Vec<_>>(),
        "rules": vec![rule; 2000],
    });
    w.put(&json!({
        "type": "MeshGatewayRoute",
        "mesh": "default",
        "name": "wide",
        "selectors": [{"match": {"kuma.io/service": "edge"}}],
        "conf": {"http": http},
    }));
    // Spending the default budget takes half a minute in a debug build.
    let mut settings = Settings::default();
    settings.budget.steps /= 8;
    let Err(error) = generation(&w, &Memo::default(), &settings, false).resources else {
        panic!("the gateway fits its budget");
    };
    assert!(
        matches!(
            &error,
            GenerateError::OverBudget { policies, .. } if policies.iter().any(
                |p| p.contains("wide")
            )
        ),
        "{error}"
    );
}

#[test]
fn an_ingress_leads_to_a_cross_mesh_listener() {
    let mut w = mesh(json!([
        {"port": 80, "protocol": "HTTP", "crossMesh": true, "tags": {"l": "a"}},
        {"port": 81, "protocol": "HTTP"},
    ]));
    assert!(
        configured(&w)
            .unwrap_err()
            .to_string()
            .contains("mTLS must be enabled")
    );
    w.put(&json!({
        "type": "Mesh",
        "name": "default",
        "mtls": {"enabledBackend": "b", "backends": [{"name": "b", "type": "builtin"}]},
    }));
    let offer = json!({
        "mesh": "default",
        "instances": 1,
        "tags": {"kuma.io/service": "edge", "kuma.io/mesh": "default", "l": "a"},
    });
    w.put(&json!({
        "type": "ZoneIngress",
        "name": "in",
        "networking": {"address": "10.0.2.1", "port": 1},
        "availableServices": [offer],
    }));
    let xds =
        crate::live_zones::configuration(&w.world, "default", "in", &ProxyMetadata::default());
    assert!(
        xds[type_urls::LISTENER]
            .to_string()
            .contains("edge{l=a,mesh=default}")
    );
    let endpoints = xds[type_urls::ENDPOINT]["default:edge"]["endpoints"][0]["lbEndpoints"]
        .as_array()
        .unwrap();
    assert_eq!(
        endpoints
            .iter()
            .map(|e| &e["endpoint"]["address"]["socketAddress"]["portValue"])
            .collect::<Vec<_>>(),
        [80]
    );
}

fn sites(count: usize) -> Filler {
    let listener = |number: usize| {
        let hostname = format!("h{number}.test");
        json!({"port": 80, "protocol": "HTTP", "hostname": hostname, "tags": {"site": hostname}})
    };
    let mut w = mesh((0..count).map(listener).collect());
    w.put(&policy(
        "MeshHTTPRoute",
        "all",
        json!({}),
        rules("/", "web"),
    ));
    w
}

/// The rate is also the timeout, so that each limit needs a filter of its own.
fn global_limit(name: &str, tags: Value, rate: usize) -> Value {
    let conf = json!({
        "http": {"requestRate": {"num": rate, "interval": "1s"}},
        "backend": {"rateLimitService": {"timeout": format!("{rate}s")}},
    });
    policy("MeshGlobalRateLimit", name, tags, json!({"default": conf}))
}

/// Returns the values in the descriptor of a site's limit, and the timeout of its filter.
fn limit_of(xds: &Value, site: usize) -> Option<(String, &str)> {
    let hosts = xds[type_urls::ROUTE]["edge:HTTP:80:*"]["virtualHosts"].items();
    let name = format!("h{site}.test");
    let host = hosts.iter().find(|host| host["name"] == name).unwrap();
    let limit = host["rateLimits"].get(0)?;
    let actions = limit["actions"].items().iter();
    let values = Vec::from_iter(actions.map(|one| one["genericKey"]["descriptorValue"].text()));
    let manager = &xds[type_urls::LISTENER]["edge:HTTP:80"]["filterChains"][0]["filters"][0];
    let filters = manager["typedConfig"]["httpFilters"].items().iter();
    let filter = filters
        .map(|filter| &filter["typedConfig"])
        .find(|config| config["domain"] == "default" && config["stage"] == limit["stage"]);
    Some((values.join(" "), filter.unwrap()["timeout"].text()))
}

#[test]
fn each_host_of_a_port_keeps_its_global_limit() {
    let mut w = sites(3);
    w.put(&global_limit("login", json!({"site": "h0.test"}), 2));
    w.put(&global_limit("api", json!({"site": "h1.test"}), 50));
    assert_eq!(limit_of(&configured(&w).unwrap(), 2), None);
    w.put(&global_limit("whole", json!({}), 9));
    let xds = configured(&w).unwrap();
    for (site, values, timeout) in [
        (0, "edge 80 login 2/1000/fixed", "2s"),
        (1, "edge 80 api 50/1000/fixed", "50s"),
        (2, "edge 80 9/1000/fixed", "9s"),
    ] {
        assert_eq!(limit_of(&xds, site), Some((values.to_owned(), timeout)));
    }
}

#[test]
fn hosts_keep_their_rates_when_envoys_stages_run_out() {
    let mut w = sites(13);
    for site in 0..13 {
        let name = format!("h{site}.test");
        w.put(&global_limit(&name, json!({"site": name}), 1 + site));
    }
    let xds = configured(&w).unwrap();
    let mut timeouts = std::collections::BTreeSet::new();
    for site in 0..13 {
        let (values, timeout) = limit_of(&xds, site).unwrap();
        assert!(values.ends_with(&format!(" {}/1000/fixed", 1 + site)));
        timeouts.insert(timeout);
    }
    assert_eq!(timeouts.len(), 10);
}

#[test]
fn a_kind_with_one_conf_for_a_port_warns_of_tags_that_select_some_hosts() {
    for (kind, hosts, is_warned) in [
        (Kind::MeshRateLimit, 2, true),
        (Kind::MeshTimeout, 2, true),
        (Kind::MeshRateLimit, 1, false),
        (Kind::MeshGlobalRateLimit, 2, false),
    ] {
        let mut w = sites(hosts);
        let tags = json!({"site": "h0.test"});
        w.put(&policy(kind.name(), "one", tags, json!({"default": {}})));
        let stored = w.world.find(kind, "default", "one").unwrap();
        let mode = ikada_model::Mode::Zone { federated: false };
        let found = ikada_policy::no_effect::warnings(&w.world, mode, stored);
        let names_host = found.iter().any(|one| one.text.contains("\"h1.test\""));
        assert_eq!(names_host, is_warned, "{kind}: {found:?}");
    }
}
