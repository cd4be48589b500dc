//! What legacy policies do to traffic, and that `ikadactl convert` keeps it so. One mesh serves all
//! of them, one after another.

use crate::proxies::mesh::{LIMIT, dataplane, mesh};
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
    _apps: [App; 2],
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
            _apps: [v1, outside],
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
    shop.apply("TrafficPermission", "pay", Value::Null).await;
    answered(shop.pay, "the permission opens it", "/", &[("pay", 200)]).await;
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
