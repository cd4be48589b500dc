//! What policies do when a service is slow, fails or has several instances. One mesh serves many of
//! them, one after another.

use crate::{
    policies::kinds::Pair,
    proxies::mesh::{LIMIT, dataplane},
};
use ikada_harness::{
    apps::{self, App},
    envoy,
    stock::{Features, StockEnvoy},
    wait_until,
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, path::Path};

fn to_all(conf: Value) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}

async fn delete(pair: &Pair, path: &str) {
    assert_eq!(
        pair.cp
            .api
            .request("DELETE", &format!("/meshes/default/{path}"), None)
            .await
            .unwrap()
            .status,
        200
    );
}

/// Waits until a dozen requests in a row are answered by just these applications, with these
/// statuses.
async fn answered(pair: &Pair, what: &str, path: &str, expected: &[(&str, u16)]) {
    let expected: BTreeSet<_> = expected
        .iter()
        .map(|(app, status)| Some(((*app).to_owned(), *status)))
        .collect();
    let as_expected = || async {
        let mut seen = BTreeSet::new();
        for _ in 0..12 {
            seen.insert(
                apps::get(pair.out, path)
                    .await
                    .ok()
                    .map(|a| (a.app, a.status)),
            );
        }
        seen == expected
    };
    wait_until(what, LIMIT, as_expected).await.unwrap();
}

/// A second instance of the service, in another rack, which is also the only one of the service
/// `canary`.
async fn second_instance(pair: &Pair, dir: &Path, envoy: &Path) -> (App, StockEnvoy) {
    let app = App::start("second").await.unwrap();
    let mut web = dataplane("web", pair.server, app.port);
    web["name"] = "web-2".into();
    web["networking"]["address"] = "127.0.0.2".into();
    web["networking"]["inbound"][0]["tags"]["rack"] = "b".into();
    let token = pair
        .cp
        .api
        .dataplane_token("default", "web-2")
        .await
        .unwrap();
    let sidecar = StockEnvoy::start(
        &pair.cp,
        envoy,
        &dir.join("web-2"),
        &web,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();
    let spec = json!({
        "selector": {"dataplaneTags": {"rack": "b"}},
        "ports": [{"port": 80, "targetPort": pair.server, "appProtocol": "http"}],
    });
    pair.cp
        .api
        .apply(&json!({"type": "MeshService", "mesh": "default", "name": "canary", "spec": spec}))
        .await
        .unwrap();
    answered(pair, "both answer", "/", &BOTH).await;
    (app, sidecar)
}

const BOTH: [(&str, u16); 2] = [("web", 200), ("second", 200)];

#[tokio::test]
async fn retries_breakers_health_checks_and_timeouts() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let (second, _sidecar) = second_instance(&pair, dir.path(), &envoy).await;
    delete(&pair, "meshretries/mesh-retry-all-default").await;
    second.answer_with(500);
    let retry =
        json!({"http": {"numRetries": 3, "retryOn": ["5xx"], "backOff": {"baseInterval": "1ms"}}});
    let breaker = json!({
        "outlierDetection": {
            "baseEjectionTime": "5m",
            "maxEjectionPercent": 50,
            "detectors": {"totalFailures": {"consecutive": 2}},
        },
    });
    let check = json!({
        "interval": "100ms",
        "timeout": "30s",
        "unhealthyThreshold": 1,
        "healthyThreshold": 1,
        "http": {"path": "/health"},
    });
    for (kind, path, conf, still_asked) in [
        ("MeshRetry", "meshretries/p", retry, true),
        (
            "MeshCircuitBreaker",
            "meshcircuitbreakers/p",
            breaker,
            false,
        ),
        ("MeshHealthCheck", "meshhealthchecks/p", check, true),
    ] {
        answered(
            &pair,
            &format!("without a {kind} the client sees failures"),
            "/",
            &[("web", 200), ("second", 500)],
        )
        .await;
        pair.apply(kind, to_all(conf)).await;
        answered(&pair, &format!("a {kind} hides them"), "/", &[("web", 200)]).await;
        let as_expected = || async {
            let before = second.requests();
            answered(&pair, kind, "/", &[("web", 200)]).await;
            (second.requests() > before) == still_asked
        };
        wait_until(
            &format!("{kind}: whether the failing instance is still asked"),
            LIMIT,
            as_expected,
        )
        .await
        .unwrap();
        delete(&pair, path).await;
    }

    second.answer_with(200);
    pair.apply(
        "MeshFaultInjection",
        json!({
            "rules": [{"default": {"http": [{"delay": {"value": "500ms", "percentage": 100}}]}}],
        }),
    )
    .await;
    let timeout = |time: &str| {
        json!({
            "to": [{
                "targetRef": {"kind": "MeshService", "name": "web"},
                "default": {"http": {"requestTimeout": time}},
            }],
        })
    };
    pair.apply("MeshTimeout", timeout("100ms")).await;
    pair.answers("a slow answer is given up", |status| status == 504)
        .await;
    pair.apply("MeshTimeout", timeout("30s")).await;
    pair.answers("a slow answer is waited for", |status| status == 200)
        .await;
}

#[tokio::test]
async fn routes_and_localities_choose_the_instance() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let _second = second_instance(&pair, dir.path(), &envoy).await;
    let canary = json!({"backendRefs": [{"kind": "MeshService", "name": "canary", "port": 80}]});
    let route = |rule: Value| {
        json!({
            "to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": [rule]}],
        })
    };
    pair.apply(
        "MeshHTTPRoute",
        route(json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/new"}}],
            "default": canary,
        })),
    )
    .await;
    answered(
        &pair,
        "one path leads to the canary",
        "/new/page",
        &[("second", 200)],
    )
    .await;
    answered(&pair, "the others lead where they led", "/news", &BOTH).await;
    delete(&pair, "meshhttproutes/p").await;

    pair.apply("MeshTCPRoute", route(json!({"default": canary})))
        .await;
    answered(
        &pair,
        "every connection leads to the canary",
        "/",
        &[("second", 200)],
    )
    .await;
    delete(&pair, "meshtcproutes/p").await;

    let mut client = pair
        .cp
        .api
        .get("/meshes/default/dataplanes/cli")
        .await
        .unwrap()
        .json()
        .unwrap();
    client["networking"]["inbound"][0]["tags"]["rack"] = "b".into();
    pair.cp.api.apply(&client).await.unwrap();
    answered(&pair, "racks do not count", "/", &BOTH).await;
    pair.apply(
        "MeshLoadBalancingStrategy",
        to_all(json!({
            "localityAwareness": {"localZone": {"affinityTags": [{"key": "rack", "weight": 9999}]}},
        })),
    )
    .await;
    answered(
        &pair,
        "the client's own rack is preferred",
        "/",
        &[("second", 200)],
    )
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn older_policies_guard_an_inbound() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(dir.path(), &envoy).await;
    let apply = async |kind: &str, source: &str, conf: Value| {
        let from = json!([{"match": {"kuma.io/service": source}}]);
        let to = json!([{"match": {"kuma.io/service": "web", "kuma.io/protocol": "http"}}]);
        pair.cp
            .api
            .apply(&json!({
                "type": kind,
                "mesh": "default",
                "name": "p",
                "sources": from,
                "destinations": to,
                "conf": conf,
            }))
            .await
            .unwrap();
    };
    apply("TrafficPermission", "other", Value::Null).await;
    delete(&pair, "meshtrafficpermissions/all").await;
    pair.answers("only another gets in", |status| status == 503)
        .await;
    apply("TrafficPermission", "cli", Value::Null).await;
    pair.answers("the client gets in", |status| status == 200)
        .await;
    for (kind, conf, refused) in [
        (
            "FaultInjection",
            json!({"abort": {"httpStatus": 418, "percentage": 99.5}}),
            418,
        ),
        (
            "RateLimit",
            json!({"http": {"requests": 1, "interval": "600s"}}),
            429,
        ),
    ] {
        apply(kind, "cli", conf.clone()).await;
        pair.answers(kind, |status| status == refused).await;
        apply(kind, "other", conf).await;
        answered(&pair, "it is for another", "/", &[("web", 200)]).await;
    }
}
