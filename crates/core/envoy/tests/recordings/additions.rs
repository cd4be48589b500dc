//! What Ikada adds to Kuma's configuration gives way to policies, patches and templates, and Envoy
//! accepts the result.

use crate::{
    common::Filler,
    real_envoy::validate,
    zones::{EVERYWHERE, east, of},
};
use ikada_envoy::type_urls::{CLUSTER, LISTENER};
use serde_json::{Value, json};

const HTTP: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
const KEEPALIVE: &str = "explicitHttpConfig/http2ProtocolOptions/connectionKeepalive";

fn policy(w: &mut Filler, kind: &str, spec: Value) {
    w.put(&json!({"type": kind, "mesh": "default", "name": "p", "spec": spec}));
}

fn patch(w: &mut Filler, modifications: Value) {
    policy(
        w,
        "MeshProxyPatch",
        json!({"default": {"appendModifications": modifications}}),
    );
}

fn merged(what: &str, value: Value) -> Value {
    json!({
        what: {"operation": "Patch", "match": {"origin": "outbound"}, "value": value.to_string()},
    })
}

/// The configuration of a proxy, once Envoy has accepted it.
fn accepted(w: &Filler, proxy: &str) -> Value {
    let xds = of(w, proxy);
    let dir = tempfile::tempdir().unwrap();
    validate(
        &ikada_testkit::envoy(),
        &dir.path().join("envoy.json"),
        &xds,
    );
    xds
}

/// Which of the additions a cluster has: the limit of requests, ejection, the panic threshold, TCP
/// keepalive and pings.
fn additions(cluster: &Value) -> [bool; 5] {
    let http = &cluster["typedExtensionProtocolOptions"][HTTP];
    [
        http["commonHttpProtocolOptions"]["maxRequestsPerConnection"] == 50,
        cluster["outlierDetection"]["consecutiveLocalOriginFailure"] == 3,
        cluster["commonLbConfig"]["healthyPanicThreshold"]["value"].as_f64() == Some(1.0),
        cluster["upstreamConnectionOptions"]["tcpKeepalive"]["keepaliveProbes"] == 3,
        http["explicitHttpConfig"]["http2ProtocolOptions"]["connectionKeepalive"]["connectionIdleInterval"]
            == "5s",
    ]
}

#[test]
fn a_patch_displaces_only_the_additions_that_it_contests() {
    let edited = |op: &str, path: &str, value: Value| {
        json!({
            "cluster": {
                "operation": "Patch",
                "match": {"name": EVERYWHERE},
                "jsonPatches": [{"op": op, "path": path, "value": value}],
            },
        })
    };
    let http2 = json!({"http2ProtocolOptions": {"connectionKeepalive": {"timeout": "9s"}}});
    let pings =
        json!({"@type": format!("type.googleapis.com/{HTTP}"), "explicitHttpConfig": http2});
    let cases = [
        (merged("cluster", json!({"connectTimeout": "3s"})), &[][..]),
        (
            merged("cluster", json!({"max_requests_per_connection": 7})),
            &[0],
        ),
        (edited("add", "/maxRequestsPerConnection", json!(1)), &[0]),
        (
            merged(
                "cluster",
                json!({"circuitBreakers": {"thresholds": [{"maxConnections": 5}]}}),
            ),
            &[0],
        ),
        (
            merged(
                "cluster",
                json!({"circuitBreakers": {"thresholds": [{"maxConnections": 5000}]}}),
            ),
            &[],
        ),
        (
            merged(
                "cluster",
                json!({"outlierDetection": {"maxEjectionPercent": 100}}),
            ),
            &[1, 2],
        ),
        (
            edited("add", "/outlierDetection/consecutive5xx", json!(2)),
            &[1, 2],
        ),
        (
            edited(
                "replace",
                "/outlierDetection/baseEjectionTime",
                json!("20s"),
            ),
            &[],
        ),
        (
            merged(
                "cluster",
                json!({"commonLbConfig": {"zoneAwareLbConfig": {"failTrafficOnPanic": true}}}),
            ),
            &[2],
        ),
        (
            merged(
                "cluster",
                json!({"upstreamConnectionOptions": {"tcpKeepalive": {"keepaliveTime": 300}}}),
            ),
            &[3],
        ),
        (
            merged(
                "cluster",
                json!({"typedExtensionProtocolOptions": {HTTP: pings}}),
            ),
            &[0, 4],
        ),
        (
            edited(
                "add",
                &format!("/typedExtensionProtocolOptions/{HTTP}/{KEEPALIVE}/timeout"),
                json!("9s"),
            ),
            &[4],
        ),
    ];
    let mut w = east();
    for (modification, displaced) in &cases {
        patch(&mut w, json!([modification]));
        let cluster = &of(&w, "web")[CLUSTER][EVERYWHERE];
        assert_eq!(
            additions(cluster),
            std::array::from_fn(|i| !displaced.contains(&i)),
            "{modification}: {cluster:#}"
        );
    }
    patch(
        &mut w,
        cases
            .into_iter()
            .map(|(modification, _)| modification)
            .filter(|m| m["cluster"]["value"].is_string())
            .collect(),
    );
    assert_eq!(
        accepted(&w, "web")[CLUSTER][EVERYWHERE]["outlierDetection"],
        json!({"maxEjectionPercent": 100})
    );
}

#[test]
fn connections_to_the_only_ingress_are_probed_and_it_is_never_ejected() {
    let mut w = east();
    let to_north = json!({"kind": "MeshService", "labels": {"kuma.io/zone": "north"}, "port": 80});
    let networking = json!({
        "address": "10.0.0.2",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "shop"}}],
        "outbound": [{"port": 1001, "backendRef": to_north}],
    });
    w.put_in_zone(
        &json!({"type": "Dataplane", "mesh": "default", "name": "shop", "networking": networking}),
        "east",
    );
    let cluster = &accepted(&w, "shop")[CLUSTER]["default_web__north_msvc_80"];
    assert_eq!(additions(cluster), [true, false, false, true, true]);
}

#[test]
fn a_template_displaces_them_too() {
    let mut w = east();
    let modification =
        json!({"cluster": {"operation": "patch", "value": "maxRequestsPerConnection: 7"}});
    w.put(&json!({
        "type": "ProxyTemplate",
        "mesh": "default",
        "name": "t",
        "selectors": [{"match": {"kuma.io/service": "*"}}],
        "conf": {"imports": ["default-proxy"], "modifications": [modification]},
    }));
    assert_eq!(
        additions(&accepted(&w, "web")[CLUSTER][EVERYWHERE]),
        [false, true, true, true, true]
    );
}

#[test]
fn a_policy_that_decides_on_ejection_or_panic_gets_envoys_threshold() {
    for (kind, conf, has_ejection) in [
        (
            "MeshCircuitBreaker",
            json!({"outlierDetection": {"detectors": {"totalFailures": {"consecutive": 9}}}}),
            false,
        ),
        (
            "MeshCircuitBreaker",
            json!({"outlierDetection": {"disabled": true}}),
            false,
        ),
        (
            "MeshHealthCheck",
            json!({"failTrafficOnPanic": true, "http": {"path": "/"}}),
            true,
        ),
    ] {
        let mut w = east();
        policy(
            &mut w,
            kind,
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
        );
        assert_eq!(
            additions(&of(&w, "web")[CLUSTER][EVERYWHERE]),
            [true, has_ejection, false, true, true],
            "{conf}"
        );
    }
}

#[test]
fn the_additions_to_listeners_give_way() {
    let mut w = east();
    w.put(&json!({
        "type": "Mesh",
        "name": "default",
        "networking": {"webSockets": true},
        "mtls": {
            "enabledBackend": "ca",
            "backends": [{"name": "ca", "type": "builtin", "mode": "PERMISSIVE"}],
        },
    }));
    let inbound = |xds: &Value| xds[LISTENER]["inbound:10.0.0.1:80"].clone();
    assert_eq!(inbound(&of(&w, "web"))["listenerFiltersTimeout"], "1s");
    let manager = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.\
                   v3.HttpConnectionManager";
    let upgrades = json!([{"upgradeType": "WebSocket", "enabled": false}]);
    let filter = json!({
        "name": "envoy.filters.network.http_connection_manager",
        "typedConfig": {"@type": manager, "upgradeConfigs": upgrades},
    });
    let of_filter = json!({
        "operation": "Patch",
        "match": {"name": filter["name"]},
        "value": filter.to_string(),
    });
    let of_listener = json!({
        "operation": "Patch",
        "match": {"origin": "inbound"},
        "value": "continue_on_listener_filters_timeout: false",
    });
    patch(
        &mut w,
        json!([{ "networkFilter": of_filter }, { "listener": of_listener }]),
    );
    let xds = accepted(&w, "web");
    assert_eq!(
        [
            &inbound(&xds)["listenerFiltersTimeout"],
            &inbound(&xds)["continueOnListenerFiltersTimeout"]
        ],
        [&Value::Null; 2]
    );
    assert_eq!(
        xds[LISTENER]["outbound:127.0.0.1:1002"]["filterChains"][0]["filters"][0]["typedConfig"]["upgradeConfigs"],
        upgrades
    );
}

#[test]
fn the_retries_of_an_egress_give_way() {
    let mut w = east();
    let endpoints = json!([
        {"address": "192.0.2.1", "port": 80},
        {"address": "192.0.2.2", "port": 80, "priority": 1},
    ]);
    policy(
        &mut w,
        "MeshExternalService",
        json!({
            "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
            "endpoints": endpoints,
        }),
    );
    for (max_retries, has_budget) in [(3, true), (20, false)] {
        let conf = json!({"connectionLimits": {"maxRetries": max_retries}});
        policy(
            &mut w,
            "MeshCircuitBreaker",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
        );
        assert_eq!(
            of(&w, "out")[CLUSTER].to_string().contains("retryBudget"),
            has_budget,
            "{max_retries}"
        );
    }
}
