//! The default retries: which requests are repeated, where, and how many at once.

use crate::{
    common::{Filler, yaml},
    gateways,
    golden::{ZONE, input, zone},
    live_zones::configuration,
    real_envoy::validate,
    zones::{EVERYWHERE, east},
};
use ikada_envoy::{
    ProxyMetadata, RESILIENCE_FEATURE, is_copy_for_methods,
    type_urls::{CLUSTER, LISTENER, ROUTE},
};
use ikada_model::{JsonExt, labels};
use serde_json::{Value, json};

const MARK: &str = "x-ikada-undelivered";
const ATTEMPT: &str = "x-ikada-attempt";
const DEFAULT_BREAKER: &str = "mesh-circuit-breaker-all-default";

fn put(zone: &mut Filler, kind: &str, name: &str, spec: Value) {
    let policy = json!({"type": kind, "mesh": "default", "name": name, "spec": spec});
    zone.put_in_zone(&policy, ZONE);
}

fn to_all(conf: Value) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}

fn limit_retries(zone: &mut Filler, policy: &str, limit: u32) {
    let conf = json!({"connectionLimits": {"maxRetries": limit}});
    put(zone, "MeshCircuitBreaker", policy, to_all(conf));
}

fn with_retries(http: Value) -> Filler {
    let mut zone = zone();
    let mut mesh = yaml(&input("mesh.yaml")).remove(0);
    mesh["labels"][labels::DEFAULTS] = "0.5.0".into();
    zone.put_in_zone(&mesh, ZONE);
    put(&mut zone, "MeshRetry", "all", to_all(json!({"http": http})));
    zone
}

fn with_defaults() -> Filler {
    with_retries(json!({"numRetries": 5}))
}

fn of(zone: &Filler, proxy: &str) -> Value {
    let metadata = json!({"features": [RESILIENCE_FEATURE], "workdir": "/tmp"});
    let metadata = ProxyMetadata::from_json(&metadata);
    configuration(&zone.world, ZONE, proxy, &metadata)
}

fn manager<'x>(xds: &'x Value, listener: &str) -> &'x Value {
    let filters = xds[LISTENER][listener]["filterChains"][0]["filters"].items();
    &filters.last().unwrap()["typedConfig"]
}

fn outbound_routes(xds: &Value) -> &[Value] {
    manager(xds, "outbound:127.0.0.1:7001")["routeConfig"]["virtualHosts"][0]["routes"].items()
}

fn repeats_errors(route: &Value) -> bool {
    let conditions = route["route"]["retryPolicy"]["retryOn"].text();
    conditions.contains("gateway-error")
}

fn has_budget(cluster: &Value) -> bool {
    cluster["circuitBreakers"]["thresholds"][0]["retryBudget"].is_object()
}

#[test]
fn a_post_is_retried_only_on_a_mark_that_the_application_cannot_set() {
    let xds = of(&with_defaults(), "shop");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("envoy.json");
    validate(&ikada_testkit::envoy(), &file, &xds);

    let [post, other] = outbound_routes(&xds) else {
        panic!("{xds:#}");
    };
    assert!(is_copy_for_methods(post));
    assert!(!repeats_errors(post));
    assert!(repeats_errors(other));
    let retries = &post["route"]["retryPolicy"];
    assert_eq!(retries["retriableHeaders"], json!([{"name": MARK}]));
    assert!(retries["retryPriority"].is_object());

    let inbound = manager(&xds, "inbound:192.0.2.1:8000");
    assert!(inbound["localReplyConfig"].to_string().contains(MARK));
    for side in [inbound, manager(&xds, "outbound:127.0.0.1:7001")] {
        assert_eq!(side["routeConfig"]["responseHeadersToRemove"][0], MARK);
    }
}

#[test]
fn only_the_initial_number_of_retries_repeats_an_error_of_the_application_just_once() {
    const INITIAL: &str = "mesh-retry-all-default";
    let conf = |number: u32| to_all(json!({"http": {"numRetries": number}}));
    let mut zone = with_retries(json!({"perTryTimeout": "9s"}));
    put(&mut zone, "MeshRetry", INITIAL, conf(5));

    let xds = of(&zone, "shop");
    let dir = tempfile::tempdir().unwrap();
    validate(
        &ikada_testkit::envoy(),
        &dir.path().join("envoy.json"),
        &xds,
    );
    let [post, other] = outbound_routes(&xds) else {
        panic!("{xds:#}");
    };
    assert!(is_copy_for_methods(post));
    assert!(!post.to_string().contains(ATTEMPT));
    assert!(!repeats_errors(other));
    assert_eq!(other["route"]["retryPolicy"]["numRetries"], 5);
    assert_eq!(
        other["route"]["retryPolicy"]["retriableHeaders"][1]["name"],
        ATTEMPT
    );
    let cluster = &xds[CLUSTER][other["route"]["cluster"].text()];
    assert!(cluster.to_string().contains(ATTEMPT));

    for (policy, number) in [(INITIAL, 4), ("all", 5)] {
        put(&mut zone, "MeshRetry", INITIAL, conf(5));
        put(&mut zone, "MeshRetry", policy, conf(number));

        assert!(
            repeats_errors(&outbound_routes(&of(&zone, "shop"))[1]),
            "{policy}"
        );
    }
}

#[test]
fn the_conditions_of_a_user_apply_to_every_method() {
    let conditions = ["GatewayError", "ConnectFailure", "RefusedStream"];
    let xds = of(&with_retries(json!({"retryOn": conditions})), "shop");

    assert_eq!(outbound_routes(&xds).len(), 1);
    assert!(repeats_errors(&outbound_routes(&xds)[0]));
}

#[test]
fn a_patch_of_the_first_route_applies_to_every_method() {
    let mut zone = with_defaults();
    let edit = json!({"op": "add", "path": "/routes/0/route/timeout", "value": "77s"});
    let patch = json!({
        "operation": "Patch",
        "match": {"origin": "outbound"},
        "jsonPatches": [edit],
    });
    let spec = json!({"default": {"appendModifications": [{"virtualHost": patch}]}});
    let mut expected = outbound_routes(&of(&zone, "shop")).to_vec();

    put(&mut zone, "MeshProxyPatch", "timeout", spec);

    for route in &mut expected {
        route["route"]["timeout"] = "77s".into();
    }
    assert_eq!(outbound_routes(&of(&zone, "shop")), expected);
}

#[test]
fn a_gateway_copies_no_route_that_has_its_own_rate_limit() {
    let mut zone = with_defaults();
    let certificate = gateways::certificate().bundle();
    zone.put(&gateways::secret("shop-example", &certificate));
    let mut routes_with = |file: &str| -> Vec<Value> {
        for resource in yaml(&input(file)) {
            zone.put_in_zone(&resource, ZONE);
        }
        of(&zone, "edge")[ROUTE]
            .entries()
            .flat_map(|(_, table)| table["virtualHosts"].items())
            .flat_map(|host| host["routes"].items().to_vec())
            .collect()
    };

    assert!(routes_with("gateway.yaml").iter().any(is_copy_for_methods));

    let limited = routes_with("gateway-policies.yaml");
    assert!(!limited.iter().any(is_copy_for_methods));
    assert!(!limited.iter().any(repeats_errors));
}

#[test]
fn a_failover_has_a_budget_unless_a_user_limits_retries() {
    for (policy, limit, is_expected) in [
        (DEFAULT_BREAKER, 3, true),
        (DEFAULT_BREAKER, 4, false),
        ("by-user", 3, false),
    ] {
        let mut older = east();
        let mut newer = with_defaults();
        for zone in [&mut older, &mut newer] {
            limit_retries(zone, DEFAULT_BREAKER, 3);
            limit_retries(zone, policy, limit);
        }

        let to_zones = &of(&older, "web")[CLUSTER][EVERYWHERE];
        assert_eq!(has_budget(to_zones), is_expected, "{policy}: {limit}");

        let xds = of(&newer, "shop");
        let local = &xds[CLUSTER][outbound_routes(&xds)[0]["route"]["cluster"].text()];
        assert_eq!(has_budget(local), is_expected, "{policy}: {limit}");
    }
}
