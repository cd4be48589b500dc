//! What legacy policies do to traffic, and that `ikadactl convert` keeps it so. One mesh serves all
//! of them, one after another.

use crate::{
    proxies::mesh::{LIMIT, dataplane, mesh},
    zones::traffic::{behind_tls, in_mesh},
};
use ikada_harness::{
    Node,
    apps::{self, App},
    envoy, free_port, ikadactl,
    stock::{Features, StockEnvoy},
    wait_until,
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, path::Path};

const BOTH: [(&str, u16); 2] = [("v1", 200), ("v2", 200)];

/// The client `cli`, two versions of the service `web`, and the ExternalService `pay`.
struct Shop {
    cp: Node,
    v2: App,
    /// The ports of the client's outbounds.
    web: u16,
    pay: u16,
    /// The server of `pay`.
    outside: App,
    _v1: App,
    _sidecars: Vec<StockEnvoy>,
}

fn service(name: &str) -> Value {
    json!({"kuma.io/service": name})
}

fn version(version: &str) -> Value {
    json!({"kuma.io/service": "web", "version": version})
}

impl Shop {
    async fn start(dir: &Path) -> Shop {
        let cp = Node::start(dir, &[], &[]).await.unwrap();
        let mut mesh = mesh("default");
        mesh["meshServices"]["mode"] = "Disabled".into();
        mesh["logging"] = json!({
            "backends": [{
                "name": "file",
                "type": "file",
                "format": "to %KUMA_DESTINATION_SERVICE%",
                "conf": {"path": dir.join("access.log")},
            }],
        });
        cp.api.apply(&mesh).await.unwrap();
        // The default policies would override the legacy ones.
        for path in [
            "meshtimeouts/mesh-timeout-all-default",
            "meshretries/mesh-retry-all-default",
            "meshcircuitbreakers/mesh-circuit-breaker-all-default",
        ] {
            assert_eq!(
                cp.api
                    .request("DELETE", &format!("/meshes/default/{path}"), None)
                    .await
                    .unwrap()
                    .status,
                200,
                "{path}"
            );
        }
        let v1 = App::start("v1").await.unwrap();
        let v2 = App::start("v2").await.unwrap();
        let outside = App::start("pay").await.unwrap();
        let external = json!({
            "type": "ExternalService",
            "mesh": "default",
            "name": "pay",
            "tags": {"kuma.io/service": "pay", "kuma.io/protocol": "http"},
            "networking": {"address": format!("127.0.0.1:{}", outside.port)},
        });
        cp.api.apply(&external).await.unwrap();
        let web = free_port().unwrap();
        let pay = free_port().unwrap();
        let mut cli = dataplane("cli", free_port().unwrap(), v1.port);
        cli["networking"]["outbound"] =
            json!([{"port": web, "tags": service("web")}, {"port": pay, "tags": service("pay")}]);
        let instance = |name: &str, app: &App| {
            let mut web = dataplane("web", free_port().unwrap(), app.port);
            web["name"] = name.into();
            web["networking"]["inbound"][0]["tags"]["version"] = name.into();
            web
        };
        let mut sidecars = Vec::new();
        for proxy in [instance("v1", &v1), instance("v2", &v2), cli] {
            let name = proxy["name"].as_str().unwrap();
            let token = cp.api.dataplane_token("default", name).await.unwrap();
            sidecars.push(
                StockEnvoy::start(
                    &cp,
                    &envoy(),
                    &dir.join(name),
                    &proxy,
                    &token,
                    Features::Delta,
                )
                .await
                .unwrap(),
            );
        }
        Shop {
            cp,
            v2,
            web,
            pay,
            outside,
            _v1: v1,
            _sidecars: sidecars,
        }
    }

    /// Writes a policy from `cli` to a service. It is named after the service.
    async fn apply(&self, kind: &str, to: &str, conf: Value) {
        let sources = json!([{"match": service("cli")}]);
        let destinations = json!([{"match": service(to)}]);
        let name = to.replace('*', "all");
        let policy = json!({
            "type": kind,
            "mesh": "default",
            "name": name,
            "sources": sources,
            "destinations": destinations,
            "conf": conf,
        });
        self.cp.api.apply(&policy).await.unwrap();
    }

    async fn delete(&self, path: &str) {
        assert_eq!(
            self.cp
                .api
                .request("DELETE", &format!("/meshes/default/{path}"), None)
                .await
                .unwrap()
                .status,
            200,
            "{path}"
        );
    }
}

/// Waits until a dozen requests in a row are answered by just these applications, with these
/// statuses. Status 0 stands for no answer.
async fn answered(port: u16, what: &str, path: &str, expected: &[(&str, u16)]) {
    let expected: BTreeSet<_> = expected
        .iter()
        .map(|(app, status)| ((*app).to_owned(), *status))
        .collect();
    let as_expected = || async {
        let mut seen = BTreeSet::new();
        for _ in 0..12 {
            seen.insert(
                apps::get(port, path)
                    .await
                    .map(|answer| (answer.app, answer.status))
                    .unwrap_or_default(),
            );
        }
        seen == expected
    };
    wait_until(what, LIMIT, as_expected).await.unwrap();
}

async fn routes_and_external_services(shop: &Shop) {
    shop.apply("TrafficPermission", "web", Value::Null).await;
    answered(shop.web, "both versions answer", "/", &BOTH).await;
    answered(
        shop.pay,
        "without a TrafficRoute, an ExternalService needs no permission",
        "/",
        &[("pay", 200)],
    )
    .await;
    let rule = json!({"match": {"path": {"prefix": "/new"}}, "destination": version("v2")});
    shop.apply(
        "TrafficRoute",
        "web",
        json!({"http": [rule], "destination": version("v1")}),
    )
    .await;
    answered(shop.web, "a rule leads to v2", "/new", &[("v2", 200)]).await;
    answered(shop.web, "the rest goes to v1", "/", &[("v1", 200)]).await;
    answered(
        shop.pay,
        "an outbound without a TrafficRoute is closed",
        "/",
        &[("", 0)],
    )
    .await;
    shop.apply("TrafficRoute", "*", json!({"destination": service("*")}))
        .await;
    answered(
        shop.pay,
        "the ExternalService needs a permission",
        "/",
        &[("", 503)],
    )
    .await;
    no_route_lifts_a_permission(shop).await;
    shop.apply("TrafficPermission", "pay", Value::Null).await;
    answered(shop.pay, "the permission opens it", "/", &[("pay", 200)]).await;
    a_server_with_tls_is_verified(shop).await;
    shop.apply(
        "RateLimit",
        "pay",
        json!({"http": {"requests": 1, "interval": "600s"}}),
    )
    .await;
    answered(
        shop.pay,
        "the client limits its own calls",
        "/",
        &[("", 429)],
    )
    .await;
    for path in [
        "rate-limits/pay",
        "traffic-permissions/pay",
        "external-services/pay",
        "traffic-routes/web",
    ] {
        shop.delete(path).await;
    }
}

/// `cli` has no permission for `pay`.
async fn no_route_lifts_a_permission(shop: &Shop) {
    let pay = json!({"kind": "MeshService", "name": "pay", "weight": 1});
    let v2 = json!({"kind": "MeshServiceSubset", "name": "web", "tags": {"version": "v2"}});
    let mirror = json!({"type": "RequestMirror", "requestMirror": {"backendRef": pay}});
    let rule = |path: &str, default: Value| json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "default": default});
    let rules = [
        rule("/routed", json!({"backendRefs": [pay]})),
        rule(
            "/mirrored",
            json!({"backendRefs": [v2], "filters": [mirror]}),
        ),
    ];
    let to = json!({"targetRef": {"kind": "MeshService", "name": "web"}, "rules": rules});
    let route = in_mesh("MeshHTTPRoute", "to-pay", json!({"to": [to]}));
    let received = shop.outside.requests();

    shop.cp.api.apply(&route).await.unwrap();
    answered(shop.web, "the route applies", "/mirrored", &[("v2", 200)]).await;
    answered(shop.web, "its backend is closed", "/routed", &[("", 503)]).await;
    answered(shop.pay, "the outbound is closed", "/", &[("", 503)]).await;
    assert_eq!(shop.outside.requests(), received);

    shop.apply("TrafficPermission", "pay", Value::Null).await;
    answered(
        shop.web,
        "a permission opens it",
        "/routed",
        &[("pay", 200)],
    )
    .await;

    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]);
    let spec = json!({"targetRef": {"kind": "MeshService", "name": "pay"}, "from": from});
    let denial = in_mesh("MeshTrafficPermission", "pay", spec);
    shop.cp.api.apply(&denial).await.unwrap();
    answered(shop.web, "a newer denial wins", "/routed", &[("", 503)]).await;

    for path in ["meshtrafficpermissions/pay", "meshhttproutes/to-pay"] {
        shop.delete(path).await;
    }
}

/// No CA of the machine has signed the server's certificate.
async fn a_server_with_tls_is_verified(shop: &Shop) {
    let (port, ca) = behind_tls(shop.outside.port, rustls::ALL_VERSIONS).await;
    let skip = json!({"ikada.io/tls-verification": "skip"});
    let trusted = json!({"inlineString": ca});

    for (what, labels, ca, name, expected) in [
        ("it is verified", json!({}), None, "localhost", ("", 503)),
        (
            "the label skips that",
            skip.clone(),
            None,
            "other.test",
            ("pay", 200),
        ),
        (
            "caCert beats the label",
            skip,
            Some(&trusted),
            "other.test",
            ("", 503),
        ),
        (
            "its CA is named",
            json!({}),
            Some(&trusted),
            "localhost",
            ("pay", 200),
        ),
    ] {
        let tls = json!({"enabled": true, "serverName": name, "caCert": ca});
        let external = json!({
            "type": "ExternalService",
            "mesh": "default",
            "name": "pay",
            "labels": labels,
            "tags": {"kuma.io/service": "pay", "kuma.io/protocol": "http"},
            "networking": {"address": format!("127.0.0.1:{port}"), "tls": tls},
        });
        shop.cp.api.apply(&external).await.unwrap();
        answered(shop.pay, what, "/", &[expected]).await;
    }
}

async fn failures_are_hidden(shop: &Shop) {
    shop.v2.answer_with(500);
    let retry = json!({
        "http": {"numRetries": 3, "retryOn": ["all_5xx"], "backOff": {"baseInterval": "0.001s"}},
    });
    let breaker = json!({
        "baseEjectionTime": "300s",
        "maxEjectionPercent": 50,
        "detectors": {"totalErrors": {"consecutive": 2}},
    });
    let check = json!({
        "interval": "0.1s",
        "timeout": "30s",
        "unhealthyThreshold": 1,
        "healthyThreshold": 1,
        "http": {"path": "/health"},
    });
    for (kind, path, conf) in [
        ("Retry", "retries/web", retry),
        ("CircuitBreaker", "circuit-breakers/web", breaker),
        ("HealthCheck", "health-checks/web", check),
    ] {
        answered(
            shop.web,
            &format!("without a {kind} the client sees failures"),
            "/",
            &[("v1", 200), ("v2", 500)],
        )
        .await;
        shop.apply(kind, "web", conf).await;
        answered(
            shop.web,
            &format!("a {kind} hides them"),
            "/",
            &[("v1", 200)],
        )
        .await;
        shop.delete(path).await;
    }
    shop.v2.answer_with(200);
}

async fn logs_and_templates(shop: &Shop, dir: &Path) {
    shop.apply("TrafficLog", "web", json!({"backend": "file"}))
        .await;
    let value = "requestHeadersToAdd: [{header: {key: x-template, value: here}}]";
    let conf = json!({
        "imports": ["default-proxy"],
        "modifications": [{
            "virtualHost": {"operation": "patch", "match": {"name": "web"}, "value": value},
        }],
    });
    let template = json!({
        "type": "ProxyTemplate",
        "mesh": "default",
        "name": "cli",
        "selectors": [{"match": service("cli")}],
        "conf": conf,
    });
    shop.cp.api.apply(&template).await.unwrap();
    let is_patched_and_logged = || async {
        let is_patched = apps::get(shop.web, "/")
            .await
            .is_ok_and(|answer| answer.body.contains("x-template: here"));
        is_patched
            && fs::read_to_string(dir.join("access.log")).is_ok_and(|log| log.contains("to web"))
    };
    wait_until(
        "the template adds a header and the call is logged",
        LIMIT,
        is_patched_and_logged,
    )
    .await
    .unwrap();
}

async fn slow_calls_end_before_and_after_a_conversion(shop: &Shop) {
    let slow = json!({
        "type": "FaultInjection",
        "mesh": "default",
        "name": "slow",
        "sources": [{"match": service("cli")}],
        "destinations": [{
            "match": {"kuma.io/service": "web", "kuma.io/protocol": "http", "version": "v2"},
        }],
        "conf": {"delay": {"value": "30s", "percentage": 100}},
    });
    let rule = json!({"match": {"path": {"prefix": "/new"}}, "destination": version("v2")});
    shop.apply(
        "Timeout",
        "web",
        json!({"http": {"requestTimeout": "0.3s"}}),
    )
    .await;
    shop.apply(
        "TrafficRoute",
        "web",
        json!({"http": [rule], "destination": version("v1")}),
    )
    .await;
    answered(shop.web, "the route applies again", "/", &[("v1", 200)]).await;
    shop.cp.api.apply(&slow).await.unwrap();
    let times_out = || async {
        apps::get(shop.web, "/new")
            .await
            .is_ok_and(|answer| answer.status == 504)
    };
    wait_until("the call of the slow version times out", LIMIT, times_out)
        .await
        .unwrap();

    let printed = ikadactl(&shop.cp, &["convert"]).await.unwrap();
    assert!(
        printed.contains("type: MeshHTTPRoute") && printed.contains("type: MeshProxyPatch"),
        "{printed}"
    );
    assert_eq!(
        shop.cp
            .api
            .get("/meshes/default/traffic-routes/web")
            .await
            .unwrap()
            .status,
        200
    );
    ikadactl(&shop.cp, &["convert", "--apply", "--wait"])
        .await
        .unwrap();
    assert_eq!(
        shop.cp
            .api
            .get("/meshes/default/traffic-routes/web")
            .await
            .unwrap()
            .status,
        404
    );
    answered(
        shop.web,
        "the converted route leads to v1",
        "/",
        &[("v1", 200)],
    )
    .await;
    wait_until("the converted policies end the slow call", LIMIT, times_out)
        .await
        .unwrap();
}

#[tokio::test]
async fn legacy_policies_act_on_traffic_and_can_be_converted() {
    let dir = tempfile::tempdir().unwrap();
    let shop = Shop::start(dir.path()).await;
    routes_and_external_services(&shop).await;
    failures_are_hidden(&shop).await;
    logs_and_templates(&shop, dir.path()).await;
    slow_calls_end_before_and_after_a_conversion(&shop).await;
}
