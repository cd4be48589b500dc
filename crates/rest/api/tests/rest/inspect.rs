//! Which policies hold for which proxies, as clients ask for it.

use crate::common::App;
use ikada_api::ApiOptions;
use serde_json::{Value, json};

async fn mesh_with_a_proxy(mode: &str) -> App {
    let app = App::started(ApiOptions::default()).await;
    app.store(
        "/meshes/m",
        &json!({
            "type": "Mesh",
            "name": "m",
            "meshServices": {"mode": mode},
            "skipCreatingInitialPolicies": ["*"],
        }),
    )
    .await;
    let inbound = json!([{"port": 80, "tags": {"kuma.io/service": "web"}}]);
    let outbound = json!([
        {"port": 1081, "tags": {"kuma.io/service": "db"}},
        {"port": 1080, "tags": {"kuma.io/service": "db"}},
    ]);
    let networking = json!({"address": "10.0.0.1", "inbound": inbound, "outbound": outbound});
    app.store(
        "/meshes/m/dataplanes/web",
        &json!({"type": "Dataplane", "mesh": "m", "name": "web", "networking": networking}),
    )
    .await;
    let gateway = json!({"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}});
    let edge = json!({
        "type": "Dataplane",
        "mesh": "m",
        "name": "edge",
        "networking": {"address": "10.0.0.2", "gateway": gateway},
    });
    app.store("/meshes/m/dataplanes/edge", &edge).await;
    app
}

async fn store_policies(app: &App) {
    let timeout =
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}]});
    app.store(
        "/meshes/m/meshtimeouts/t",
        &json!({"type": "MeshTimeout", "mesh": "m", "name": "t", "spec": timeout}),
    )
    .await;
    let allow = json!({
        "from": [{
            "targetRef": {"kind": "MeshSubset", "tags": {"a": "b"}},
            "default": {"action": "Allow"},
        }],
    });
    app.store(
        "/meshes/m/meshtrafficpermissions/p",
        &json!({"type": "MeshTrafficPermission", "mesh": "m", "name": "p", "spec": allow}),
    )
    .await;
}

#[tokio::test]
async fn policies_of_a_proxy_and_proxies_of_a_policy() {
    let app = mesh_with_a_proxy("Disabled").await;
    let path = "/meshes/m/dataplanes/web";
    assert_eq!(
        app.get(&format!("{path}/policies")).await.json(),
        json!({"kind": "SidecarDataplane", "total": 0, "items": []})
    );
    store_policies(&app).await;
    let found = app.get(&format!("{path}/policies")).await.json();
    let item = &found["items"][0];
    let policies = &found["items"][0]["matchedPolicies"];
    assert_eq!(
        (&found["total"], &item["type"], &item["name"]),
        (&json!(1), &json!("dataplane"), &Value::Null)
    );
    assert_eq!(
        (
            &policies["MeshTimeout"][0]["name"],
            &policies["MeshTrafficPermission"][0]["name"]
        ),
        (&json!("t"), &json!("p"))
    );
    assert!(policies["MeshTimeout"][0]["creationTime"].is_string());

    let web = json!({"kind": "SidecarDataplane", "dataplane": {"mesh": "m", "name": "web"},
        "attachments": [{"type": "dataplane"}]});
    let found = app
        .get("/meshes/m/meshtrafficpermissions/p/dataplanes")
        .await
        .json();
    assert_eq!(found, json!({"total": 1, "items": [web]}));
    assert_eq!(
        app.get("/meshes/m/meshtimeouts/gone/dataplanes")
            .await
            .json(),
        json!({"total": 0, "items": []})
    );
    assert_eq!(
        app.get("/meshes/gone/meshtimeouts/t/dataplanes")
            .await
            .status,
        404
    );
}

#[tokio::test]
async fn rules_of_a_proxy_by_client_and_destination() {
    let app = mesh_with_a_proxy("Disabled").await;
    store_policies(&app).await;
    let found = app.get("/meshes/m/dataplanes/web/rules").await.json();
    let items = found["items"].as_array().unwrap();
    assert_eq!(found["total"], items.len());
    let of = |kind: &str| {
        items
            .iter()
            .filter(|i| i["policyType"] == kind)
            .collect::<Vec<_>>()
    };
    let [timeout] = of("MeshTimeout")[..] else {
        panic!("{items:#?}")
    };
    assert_eq!(
        (&timeout["type"], &timeout["name"], &timeout["service"]),
        (&json!("DestinationSubset"), &json!("db"), &json!("db"))
    );
    assert_eq!(
        (&timeout["addresses"], &timeout["conf"]["idleTimeout"]),
        (
            &json!(["127.0.0.1:1080", "127.0.0.1:1081"]),
            &json!("1h0m0s")
        )
    );
    assert_eq!(timeout["origins"], json!([{"mesh": "m", "name": "t"}]));
    let clients = of("MeshTrafficPermission");
    assert!(clients.iter().all(|c| c["type"] == "ClientSubset"
        && c["addresses"] == json!(["10.0.0.1:80"])
        && c["service"] == "web"));
    assert_eq!(
        clients.iter().map(|c| &c["subset"]).collect::<Vec<_>>(),
        [&json!({"a": "b"})]
    );
}

#[tokio::test]
async fn routes_and_policies_of_a_builtin_gateway() {
    let app = mesh_with_a_proxy("Disabled").await;
    store_policies(&app).await;
    let of = |service: &str| json!([{"match": {"kuma.io/service": service}}]);
    let conf = json!({"listeners": [{"port": 8080, "protocol": "HTTP", "hostname": "a.example"}]});
    app.store(
        "/meshes/m/meshgateways/g",
        &json!({
            "type": "MeshGateway",
            "mesh": "m",
            "name": "g",
            "selectors": of("edge"),
            "conf": conf,
        }),
    )
    .await;
    let backends =
        ["db", "web"].map(|to| json!({"weight": 1, "destination": {"kuma.io/service": to}}));
    let conf = json!({
        "http": {
            "rules": [{
                "matches": [{"path": {"match": "EXACT", "value": "/a"}}],
                "backends": backends,
            }],
        },
    });
    let route = json!({
        "type": "MeshGatewayRoute",
        "mesh": "m",
        "name": "r",
        "selectors": of("edge"),
        "conf": conf,
    });
    app.store("/meshes/m/meshgatewayroutes/r", &route).await;
    let conf = json!({"connectTimeout": "3s"});
    let timeout = json!({
        "type": "Timeout",
        "mesh": "m",
        "name": "web",
        "sources": of("edge"),
        "destinations": of("web"),
        "conf": conf,
    });
    app.store("/meshes/m/timeouts/web", &timeout).await;

    let found = app.get("/meshes/m/dataplanes/edge/policies").await.json();
    let host = &found["listeners"][0]["hosts"][0];
    assert_eq!(
        (
            &found["gateway"]["name"],
            &host["hostName"],
            &host["routes"][0]["route"]
        ),
        (&json!("g"), &json!("a.example"), &json!("r"))
    );
    let destinations = host["routes"][0]["destinations"].as_array().unwrap();
    let shown: Value = destinations
        .iter()
        .map(|to| {
            json!([
                to["tags"]["kuma.io/service"],
                to["policies"]["Timeout"]["name"]
            ])
        })
        .collect();
    assert_eq!(shown, json!([["db", null], ["web", "web"]]));

    let found = app.get("/meshes/m/timeouts/web/dataplanes").await.json();
    assert_eq!(
        found["items"][0]["listeners"][0]["hosts"][0]["routes"][0]["destinations"],
        json!([{"kuma.io/service": "web"}])
    );
    let found = app
        .get("/meshes/m/meshgatewayroutes/r/dataplanes")
        .await
        .json();
    assert_eq!(
        found,
        json!({"total": 1, "items": [{"dataplane": {"mesh": "m", "name": "edge"}}]})
    );
    let found = app.get("/meshes/m/dataplanes/edge/rules").await.json();
    let timeout = found["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|item| item["policyType"] == "MeshTimeout")
        .unwrap();
    assert_eq!(
        (&timeout["type"], &timeout["addresses"]),
        (&json!("DestinationSubset"), &json!(["10.0.0.2:8080"]))
    );
}

/// What `kumactl inspect` and `kumactl export` call.
#[tokio::test]
async fn no_path_that_kumactl_calls_is_unknown() {
    let app = mesh_with_a_proxy("Disabled").await;
    store_policies(&app).await;
    let all = app.get("/_resources").await.json()["resources"]
        .as_array()
        .unwrap()
        .clone();
    assert!(all.len() > 30);
    for r in &all {
        let path = r["path"].as_str().unwrap();
        let global = r["scope"] == "Global";
        for list in if global {
            vec![format!("/{path}")]
        } else {
            vec![format!("/{path}"), format!("/meshes/m/{path}")]
        } {
            let answer = app.get(&list).await;
            assert_eq!(
                (answer.status, answer.json()["items"].is_array()),
                (200, true),
                "{list}: {}",
                answer.text
            );
        }
    }
    for path in [
        "/meshes/m/dataplanes/_overview?gateway=true&ingress=true",
        "/zoneingresses/_overview",
        "/zoneegresses/_overview",
        "/zones/_overview",
    ] {
        assert_eq!(app.get(path).await.status, 200, "{path}");
    }
    // kumactl ends without `dataplanes`.
    for path in ["/mesh-insights", "/meshes/m/service-insights"] {
        let found = app.get(path).await.json();
        let items = found["items"].as_array().unwrap();
        assert!(
            !items.is_empty() && items.iter().all(|i| i["dataplanes"].is_object()),
            "{path}: {found:#}"
        );
    }
    for path in [
        "/meshes/m/dataplanes/web/quitquitquit",
        "/meshes/m/dataplanes/nobody/xds",
        "/zoneingresses/nobody/stats",
        "/zoneegresses/nobody/clusters",
    ] {
        let answer = app.get(path).await;
        assert!(
            answer.status == 404 && answer.text.contains("Could not execute admin operation"),
            "{path}: {} {}",
            answer.status,
            answer.text
        );
    }
    assert_eq!(
        app.get("/meshes/m/dataplanes/edge/policies").await.status,
        200
    );
    assert_eq!(
        app.get("/meshes/m/traffic-permissions/x/dataplanes")
            .await
            .json()["total"],
        0
    );
}

#[tokio::test]
async fn older_policies_are_shown_where_they_win() {
    let app = mesh_with_a_proxy("Disabled").await;
    let of = |service: &str| json!([{"match": {"kuma.io/service": service}}]);
    let split =
        ["*", "spare"].map(|to| json!({"weight": 1, "destination": {"kuma.io/service": to}}));
    let retries = json!({"tcp": {"maxConnectAttempts": 2}});
    for (kind, path, name, from, to, conf) in [
        (
            "TrafficPermission",
            "traffic-permissions",
            "close",
            "*",
            "web",
            Value::Null,
        ),
        (
            "TrafficPermission",
            "traffic-permissions",
            "wide",
            "*",
            "*",
            Value::Null,
        ),
        (
            "TrafficRoute",
            "traffic-routes",
            "split",
            "web",
            "db",
            json!({"split": split}),
        ),
        ("Retry", "retries", "db", "*", "db", retries.clone()),
        ("Retry", "retries", "any", "*", "*", retries.clone()),
        ("Retry", "retries", "of-others", "other", "db", retries),
    ] {
        let body = json!({
            "type": kind,
            "mesh": "m",
            "name": name,
            "sources": of(from),
            "destinations": of(to),
            "conf": conf,
        });
        app.store(&format!("/meshes/m/{path}/{name}"), &body).await;
    }
    app.store(
        "/meshes/m/traffic-traces/all",
        &json!({"type": "TrafficTrace", "mesh": "m", "name": "all", "selectors": of("*")}),
    )
    .await;
    let found = app.get("/meshes/m/dataplanes/web/policies").await.json();
    let winners = |item: &Value| {
        item["matchedPolicies"]
            .as_object()
            .unwrap()
            .values()
            .map(|of_kind| of_kind[0]["name"].clone())
            .collect::<Value>()
    };
    let shown: Value = found["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| json!([item["type"], item["name"], winners(item)]))
        .collect();
    let expected = json!([
        ["dataplane", null, ["all"]],
        ["inbound", "10.0.0.1:80:80", ["close"]],
        ["outbound", "127.0.0.1:1080", ["split"]],
        ["outbound", "127.0.0.1:1081", ["split"]],
        ["service", "db", ["db"]],
        ["service", "spare", ["any"]]
    ]);
    assert_eq!(shown, expected);
    assert_eq!(
        app.get("/meshes/m/traffic-permissions/wide/dataplanes")
            .await
            .json()["total"],
        0
    );
    let holders = app.get("/meshes/m/retries/any/dataplanes").await.json();
    assert_eq!(
        holders["items"][0]["attachments"],
        json!([{"type": "service", "name": "spare", "service": "spare"}])
    );
}

#[tokio::test]
async fn a_mesh_lists_its_policies_without_effect() {
    let app = mesh_with_a_proxy("Disabled").await;
    for (name, target) in [
        ("all", json!({"kind": "Mesh"})),
        (
            "nobody",
            json!({"kind": "Dataplane", "labels": {"app": "none"}}),
        ),
    ] {
        let spec = json!({
            "targetRef": target,
            "to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}],
        });
        app.store(
            &format!("/meshes/m/meshtimeouts/{name}"),
            &json!({"type": "MeshTimeout", "mesh": "m", "name": name, "spec": spec}),
        )
        .await;
    }
    let list = app.get("/meshes/m/_effects").await.json();
    assert_eq!(
        (
            &list["checked"],
            list["items"].as_array().unwrap().len(),
            &list["items"][0]["policy"]["name"]
        ),
        (&json!(2), 1, &json!("nobody"))
    );
    assert_eq!(
        list["items"][0]["effect"],
        app.get("/meshes/m/meshtimeouts/nobody/_effect")
            .await
            .json()
    );
    assert_eq!(
        app.get("/meshes/m/_effects?type=MeshRetry").await.json(),
        json!({"items": [], "checked": 0, "unchecked": 0})
    );
    assert_eq!(
        (
            app.get("/meshes/m/_effects?type=Dataplane").await.status,
            app.get("/meshes/x/_effects").await.status
        ),
        (400, 404)
    );
}

#[tokio::test]
async fn what_has_no_effect_is_said_in_the_answer() {
    let app = mesh_with_a_proxy("Disabled").await;
    let warnings = async |path: &str, body: &Value| {
        let answer = app.put(path, body).await;
        assert!(matches!(answer.status, 200 | 201), "{}", answer.text);
        serde_json::from_value::<Vec<String>>(answer.json()["warnings"].clone()).unwrap_or_default()
    };
    let metrics = json!({"enabledBackend": "p", "backends": [{"name": "p", "type": "prometheus"}]});
    let found = warnings(
        "/meshes/n",
        &json!({"type": "Mesh", "name": "n", "metrics": metrics}),
    )
    .await;
    assert!(found.is_empty(), "{found:?}");
    let inbound = json!([{"port": 80, "service-port": 8080, "tags": {"kuma.io/service": "web"}}]);
    let dataplane = json!({
        "type": "Dataplane",
        "mesh": "m",
        "name": "odd",
        "networking": {"address": "10.0.0.3", "inbound": inbound},
    });
    let found = warnings("/meshes/m/dataplanes/odd", &dataplane).await;
    assert_eq!(
        found,
        [
            "networking.inbound[0].service-port: unknown field, it has no effect; \"servicePort\" \
             is known"
        ]
    );
    let read = app.get("/meshes/m/dataplanes/odd").await.json();
    assert_eq!(
        warnings("/meshes/m/dataplanes/odd", &read).await,
        [""; 0],
        "what was read is known"
    );
}

#[tokio::test]
async fn destinations_are_narrowed_by_references_alone() {
    let app = mesh_with_a_proxy("Exclusive").await;
    let ports = json!([{"port": 80, "targetPort": 80, "appProtocol": "http"}]);
    let spec = json!({"selector": {"dataplaneTags": {"kuma.io/service": "db"}}, "ports": ports});
    app.store(
        "/meshes/m/meshservices/db",
        &json!({"type": "MeshService", "mesh": "m", "name": "db", "spec": spec}),
    )
    .await;
    let layout = app.get("/meshes/m/dataplanes/web/_layout").await.json();
    assert_eq!(
        layout["outbounds"].as_array().map(Vec::len),
        Some(1),
        "{layout:#}"
    );
}

/// A resource of mesh `m` as it is stored, with its status.
fn stored(kind: &str, name: &str, mut rest: Value) -> ikada_model::Resource {
    for (field, value) in [("type", kind), ("mesh", "m"), ("name", name)] {
        rest[field] = value.into();
    }
    ikada_model::rest::from_value_verbatim(&rest).unwrap()
}

#[tokio::test]
async fn a_layout_has_the_identity_and_the_outbounds_that_the_proxy_gets() {
    let app = mesh_with_a_proxy("Exclusive").await;
    for name in ["older", "a-younger"] {
        let spec =
            json!({"selector": {"dataplaneLabels": {"matchLabels": {}}}, "ports": [{"port": 80}]});
        app.store(
            &format!("/meshes/m/meshservices/{name}"),
            &json!({
                "type": "MeshService",
                "mesh": "m",
                "name": name,
                "labels": {"app": "s"},
                "spec": spec,
            }),
        )
        .await;
    }
    let outbound = json!([{
        "port": 1080,
        "backendRef": {"kind": "MeshService", "labels": {"app": "s"}, "port": 80},
    }]);
    let networking = json!({
        "address": "10.0.0.3",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cart"}}],
        "outbound": outbound,
    });
    app.store
        .preload(vec![stored(
            "Dataplane",
            "cart",
            json!({"networking": networking}),
        )])
        .await;
    let layout = app.get("/meshes/m/dataplanes/cart/_layout").await.json();
    let [only] = &layout["outbounds"].as_array().unwrap()[..] else {
        panic!("{layout:#}")
    };
    assert!(
        only["kri"].as_str().unwrap().ends_with("_older_80") && layout.get("spiffeId").is_none(),
        "{layout:#}"
    );
    assert_eq!(
        app.get("/meshes/m/meshservices/older/_dataplanes")
            .await
            .json()["total"],
        3,
        "no labels are in all"
    );

    let terms = json!({
        "selector": {"dataplane": {}},
        "spiffeID": {"trustDomain": "t", "path": "/all"},
        "provider": {"type": "Bundled"},
    });
    app.store
        .preload(vec![stored(
            "MeshIdentity",
            "i",
            json!({"spec": terms, "status": {"inUse": terms}}),
        )])
        .await;
    assert_eq!(
        app.get("/meshes/m/dataplanes/cart/_layout").await.json()["spiffeId"],
        "spiffe://t/all"
    );
}

#[tokio::test]
async fn a_proxy_that_never_connected_has_its_spiffe_id_and_counts_in_insights() {
    let app = mesh_with_a_proxy("Exclusive").await;
    let inbound = |port: u16| json!({"port": port, "tags": {"kuma.io/service": "cart"}});
    let cart = json!({
        "networking": {"address": "10.0.0.3", "inbound": [inbound(80), inbound(81), inbound(82)]},
    });
    let spec = json!({
        "selector": {"dataplane": {}},
        "spiffeID": {"trustDomain": "t", "path": "/all"},
        "provider": {"type": "Bundled"},
    });
    let identity = |ready: &str| {
        json!({
            "spec": spec,
            "status": {"conditions": [{"type": "Ready", "status": ready, "reason": "Ready"}]},
        })
    };
    app.store
        .preload(vec![stored("Dataplane", "cart", cart.clone())])
        .await;
    for (ready, id) in [("False", json!(null)), ("True", json!("spiffe://t/all"))] {
        app.store
            .preload(vec![stored("MeshIdentity", "i", identity(ready))])
            .await;
        assert_eq!(
            app.get("/meshes/m/dataplanes/cart/_layout").await.json()["spiffeId"],
            id
        );
    }

    let app = mesh_with_a_proxy("Disabled").await;
    app.store
        .preload(vec![stored("Dataplane", "cart", cart)])
        .await;
    assert_eq!(
        app.get("/meshes/m/service-insights/cart").await.json()["dataplanes"],
        json!({"total": 3, "offline": 3})
    );
    let insight = app.get("/mesh-insights/m").await.json();
    let counted: u64 = insight["dpVersions"]["envoy"]
        .as_object()
        .unwrap()
        .values()
        .filter_map(|n| n["total"].as_u64())
        .sum();
    assert_eq!(insight["dataplanes"]["total"], counted);
}

#[tokio::test]
async fn gateways_are_shown_as_what_they_are() {
    let app = mesh_with_a_proxy("Exclusive").await;
    store_policies(&app).await;
    assert_eq!(app.get("/meshes/m/service-insights/web").await.status, 404);
    let delegated = json!({
        "address": "10.0.0.4",
        "gateway": {"type": "DELEGATED", "tags": {"kuma.io/service": "outer"}},
    });
    let gateway = json!({
        "selectors": [{"match": {"kuma.io/service": "edge"}}],
        "conf": {"listeners": [{"port": 80, "protocol": "HTTP"}]},
    });
    app.store
        .preload(vec![
            stored("Dataplane", "outer", json!({"networking": delegated})),
            stored("MeshGateway", "g", gateway),
        ])
        .await;
    let services = app.get("/meshes/m/service-insights").await.json();
    assert_eq!(
        (&services["total"], &services["items"][0]["serviceType"]),
        (&json!(1), &json!("gateway_delegated"))
    );
    assert_eq!(
        app.get("/global-insight").await.json()["services"]["gatewayDelegated"]["total"],
        1
    );
    let edge = &app.get("/meshes/m/meshtimeouts/t/dataplanes").await.json()["items"][0];
    assert_eq!(
        (&edge["kind"], &edge["gateway"]["name"]),
        (&json!("MeshGatewayDataplane"), &json!("g")),
        "{edge:#}"
    );
}

#[tokio::test]
async fn corners_of_inspection() {
    let app = mesh_with_a_proxy("Disabled").await;
    assert_eq!(
        app.get("/meshes/m/virtual-outbounds/v/dataplanes")
            .await
            .status,
        404
    );
    assert_eq!(
        app.get("/mesh-insights?filter%5Blabels.a%5D=b")
            .await
            .json()["total"],
        0
    );
    assert_eq!(app.get("/mesh-insights?filter%5Ba%5D=b").await.status, 400);
    let generator =
        json!({"spec": {"selector": {"meshExternalService": {}}, "template": "{{ .Name }}.x"}});
    app.store
        .preload(vec![
            stored("HostnameGenerator", "g", generator),
            stored("MeshExternalService", "api.example", json!({})),
        ])
        .await;
    assert_eq!(
        app.get("/meshes/m/meshexternalservices/api.example/_hostnames")
            .await
            .json()["items"][0]["zones"],
        json!([{"name": "api"}])
    );
}

#[tokio::test]
async fn rules_of_nobody_have_their_own_title() {
    let app = mesh_with_a_proxy("Disabled").await;
    let answer = app.get("/meshes/m/dataplanes/gone/_rules").await;
    assert_eq!(
        (answer.status, &answer.json()["title"]),
        (404, &json!("Could not retrieve Dataplane"))
    );
}

#[tokio::test]
async fn a_mesh_and_its_services_are_counted_when_asked() {
    let app = mesh_with_a_proxy("Disabled").await;
    let insight = |name: &str| {
        let version = json!({"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.40.0"}});
        let stream = json!({"id": "1", "connectTime": "2026-01-01T00:00:00Z", "version": version});
        let body = json!({
            "type": "DataplaneInsight",
            "mesh": "m",
            "name": name,
            "subscriptions": [stream],
            "mTLS": {"issuedBackend": "ca"},
        });
        ikada_model::rest::from_value_verbatim(&body).unwrap()
    };
    app.store.preload(vec![insight("web")]).await;
    let found = app.get("/mesh-insights/m").await.json();
    assert_eq!(
        found["dataplanes"],
        json!({"total": 2, "online": 1, "offline": 1})
    );
    assert_eq!(
        found["dpVersions"]["kumaDp"],
        json!({"2.14.3": {"total": 1, "online": 1}, "unknown": {"total": 1, "offline": 1}})
    );
    assert_eq!(
        found["dataplanesByType"]["gatewayBuiltin"],
        json!({"total": 1, "offline": 1})
    );
    assert_eq!(
        (&found["services"], &found["resources"]["Dataplane"]),
        (&json!({"total": 2, "internal": 2}), &json!({"total": 2}))
    );
    let web = app.get("/meshes/m/service-insights/web").await.json();
    assert_eq!(
        (&web["status"], &web["addressPort"], &web["issuedBackends"]),
        (&json!("online"), &json!("web.mesh:80"), &json!({"ca": 1}))
    );
    let networking = json!({"address": "example.com:443"});
    let external = json!({
        "type": "ExternalService",
        "mesh": "m",
        "name": "e",
        "networking": networking,
        "tags": {"kuma.io/service": "search"},
    });
    app.store("/meshes/m/external-services/e", &external).await;
    let search = app.get("/meshes/m/service-insights/search").await.json();
    assert_eq!(
        (
            &search["status"],
            &search["serviceType"],
            &search["addressPort"]
        ),
        (
            &json!("not_available"),
            &json!("external"),
            &json!("example.com:443")
        )
    );
    assert_eq!(
        app.get("/mesh-insights/m").await.json()["services"],
        json!({"total": 3, "internal": 2, "external": 1})
    );
    let edge = app
        .get("/service-insights?type=gateway_builtin")
        .await
        .json();
    assert_eq!(
        (
            &edge["total"],
            &edge["items"][0]["name"],
            &edge["items"][0]["status"]
        ),
        (&json!(1), &json!("edge"), &json!("offline"))
    );
}

#[tokio::test]
async fn everything_is_counted_when_asked() {
    let app = mesh_with_a_proxy("Disabled").await;
    let stream = |more: Value| {
        let mut v = json!({"id": "1", "connectTime": "2026-01-01T00:00:00Z"});
        v.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        json!([v])
    };
    let insight = |kind: &str, name: &str, streams: Value| {
        ikada_model::rest::from_value_verbatim(
            &json!({"type": kind, "name": name, "subscriptions": streams}),
        )
        .unwrap()
    };
    let gone = json!({"disconnectTime": "2026-01-02T00:00:00Z"});
    app.store
        .preload(vec![
            insight("ZoneIngressInsight", "a", stream(json!({}))),
            insight("ZoneIngressInsight", "b", stream(gone)),
        ])
        .await;
    let unlimited = json!({
        "allowedDataplaneProxies": i32::MAX,
        "activeDataplaneProxies": 1,
        "expirationDate": "9999-12-31T00:00:00Z",
        "demo": false,
    });
    assert_eq!(
        app.get("/license").await.json(),
        unlimited,
        "the gateway is not counted"
    );
    let found = app.get("/global-insight").await.json();
    let of =
        |total: u64| json!({"total": total, "online": 0, "offline": total, "partiallyDegraded": 0});
    assert_eq!(
        found["dataplanes"],
        json!({"standard": of(1), "gatewayBuiltin": of(1), "gatewayDelegated": of(0)})
    );
    assert_eq!(
        found["services"],
        json!({
            "internal": of(1),
            "external": {"total": 0},
            "gatewayBuiltin": of(1),
            "gatewayDelegated": of(0),
        })
    );
    assert_eq!(
        found["zones"]["zoneIngresses"],
        json!({"online": 1, "total": 2})
    );
    assert_eq!(
        found["zones"]["controlPlanes"],
        json!({"online": 0, "total": 0})
    );
    assert_eq!(
        (
            &found["meshes"],
            &found["resources"]["Dataplane"],
            &found["resources"]["Mesh"]
        ),
        (&json!({"total": 2}), &json!({"total": 2}), &Value::Null)
    );
    assert!(found["createdAt"].is_string());
    let plural = app.get("/global-insights").await.json();
    assert_eq!(
        (&plural["type"], &plural["resources"]["Mesh"]),
        (&json!("GlobalInsights"), &json!({"total": 2}))
    );
    assert_eq!(
        plural["resources"]["Dataplane"],
        Value::Null,
        "only what is outside of meshes"
    );
}

#[tokio::test]
async fn a_gateway_has_rules_without_proxies() {
    let app = mesh_with_a_proxy("Disabled").await;
    let listeners = json!([
        {"port": 8080, "protocol": "HTTP", "tags": {"l": "a"}},
        {"port": 8081, "protocol": "HTTP"},
    ]);
    let selectors = json!([{"match": {"kuma.io/service": "nobody"}}]);
    let gateway = json!({
        "type": "MeshGateway",
        "mesh": "m",
        "name": "gw",
        "selectors": selectors,
        "conf": {"listeners": listeners},
    });
    app.store("/meshes/m/meshgateways/gw", &gateway).await;
    let timeout = |name: &str, target: Value| {
        let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]);
        json!({
            "type": "MeshTimeout",
            "mesh": "m",
            "name": name,
            "spec": {"targetRef": target, "to": to},
        })
    };
    app.store(
        "/meshes/m/meshtimeouts/on",
        &timeout(
            "on",
            json!({"kind": "MeshGateway", "name": "gw", "tags": {"l": "a"}}),
        ),
    )
    .await;
    app.store(
        "/meshes/m/meshtimeouts/off",
        &timeout("off", json!({"kind": "MeshGateway", "name": "other"})),
    )
    .await;
    let rules = app.get("/meshes/m/meshgateways/gw/_rules").await.json();
    assert_eq!(rules["resource"]["type"], json!("MeshGateway"));
    let of: Vec<_> = rules["rules"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|r| r["type"] == "MeshTimeout")
        .collect();
    assert_eq!(of.len(), 1, "{rules:#}");
    let origins: Vec<_> = of[0]["toRules"][0]["origin"]
        .as_array()
        .unwrap()
        .iter()
        .map(|o| o["name"].clone())
        .collect();
    assert_eq!(origins, ["on"]);
    // A younger one with the same selector would get the proxies; the rules are those of the one
    // that was asked for.
    app.store(
        "/meshes/m/meshgateways/younger",
        &json!({
            "name": "younger",
            "type": "MeshGateway",
            "mesh": "m",
            "selectors": selectors,
            "conf": {"listeners": listeners},
        }),
    )
    .await;
    assert_eq!(
        app.get("/meshes/m/meshgateways/gw/_rules").await.json()["rules"],
        rules["rules"]
    );
    assert_eq!(
        app.get("/meshes/m/meshgateways/younger/_rules")
            .await
            .json()["rules"]
            .as_array()
            .map(Vec::len),
        Some(0)
    );
    let answer = app.get("/meshes/m/meshgateways/gone/_rules").await;
    assert_eq!(
        (answer.status, &answer.json()["title"]),
        (404, &json!("Could not retrieve MeshGateway"))
    );
}

#[tokio::test]
async fn an_answer_that_repeats_a_conf_for_each_outbound_is_bounded() {
    let app = mesh_with_a_proxy("Disabled").await;
    let http = json!({
        "retriableRequestHeaders": [{"name": "a", "type": "Exact", "value": "x".repeat(500_000)}],
    });
    let retry = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": http}}]});
    app.store(
        "/meshes/m/meshretries/r",
        &json!({"type": "MeshRetry", "mesh": "m", "name": "r", "spec": retry}),
    )
    .await;
    let outbound: Vec<Value> = (0..600)
        .map(|n| json!({"port": 2000 + n, "tags": {"kuma.io/service": format!("s{n}")}}))
        .collect();
    let networking = json!({
        "address": "10.0.0.3",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
        "outbound": outbound,
    });
    app.store(
        "/meshes/m/dataplanes/wide",
        &json!({"type": "Dataplane", "mesh": "m", "name": "wide", "networking": networking}),
    )
    .await;
    let answer = app.get("/meshes/m/dataplanes/wide/rules").await;
    assert!(
        answer.status == 413 && answer.text.contains("more than 256 MiB"),
        "{} {:.200}",
        answer.status,
        answer.text
    );
    assert_eq!(
        app.get("/meshes/m/dataplanes/wide/_rules").await.status,
        200
    );
    assert_eq!(app.get("/meshes/m/dataplanes/web/rules").await.status, 200);
}

#[tokio::test]
async fn the_next_page_of_a_policys_proxies_is_a_link() {
    let app = mesh_with_a_proxy("Disabled").await;
    store_policies(&app).await;
    let networking = json!({
        "address": "10.0.0.3",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "db"}}],
    });
    let db = json!({"type": "Dataplane", "mesh": "m", "name": "db", "networking": networking});
    app.store("/meshes/m/dataplanes/db", &db).await;
    let path = "/meshes/m/meshtimeouts/t/_resources/dataplanes";

    let first = app.get(&format!("{path}?size=1")).await.json();
    let (url, query) = first["next"].as_str().unwrap().split_once('?').unwrap();
    let second = app.get(&format!("{path}?{query}")).await.json();

    assert!(url.ends_with(path), "{url}");
    assert_eq!(first["items"][0]["name"], "db");
    assert_eq!(second["items"][0]["name"], "web");
    assert_eq!(second["next"], Value::Null);
}
