//! The filters of proxy lists, and the counts of a mesh.

use crate::common::{App, HOST, LOCAL};
use axum::{body::Body, extract::ConnectInfo};
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Mode, Resource};
use serde_json::{Value, json};
use std::{io::Read, net::SocketAddr};
use tower::ServiceExt;

fn resource(kind: Kind, name: &str, zone: &str, spec: Value) -> Resource {
    let labels = [("kuma.io/zone".to_owned(), zone.to_owned())];
    Resource::new(Key::new(kind, "default", name), Json::from_value(&spec))
        .with_labels(labels.into())
}

#[tokio::test]
async fn proxies_are_filtered_by_status_and_service_before_paging() {
    let app = App::started(ApiOptions::default()).await;
    let proxy = |name: &str, zone: &str, service: &str| {
        let networking = json!({
            "address": "10.0.0.1",
            "inbound": [{"port": 80, "tags": {"kuma.io/service": service}}],
        });
        resource(
            Kind::Dataplane,
            name,
            zone,
            json!({ "networking": networking }),
        )
    };
    let stream = |version: &str| {
        json!({
            "connectTime": "2026-01-01T00:00:00Z",
            "version": {"kumaDp": {"version": version}},
        })
    };
    let mut closed = stream("2.13.0");
    closed["disconnectTime"] = "2026-01-02T00:00:00Z".into();
    let insight = |name: &str, spec: Value| resource(Kind::DataplaneInsight, name, "east", spec);
    let resources = vec![
        proxy("a", "east", "web"),
        proxy("b", "east", "web-2"),
        proxy("c", "west", "web"),
        proxy("d", "east", "web"),
        insight(
            "a",
            json!({"subscriptions": [closed, stream("2.14.0")], "mTLS": {"issuedBackend": "ca"}}),
        ),
        insight(
            "b",
            json!({"subscriptions": [stream("2.14.0")], "lastError": "Envoy rejected a listener"}),
        ),
        insight(
            "c",
            json!({"subscriptions": [closed], "lastError": "an old error"}),
        ),
        resource(
            Kind::MeshService,
            "web",
            "east",
            json!({"selector": {"dataplaneTags": {"kuma.io/service": "web"}}}),
        ),
    ];
    app.store.preload(resources).await;
    for (query, total, names) in [
        ("status=online", 2, "ab"),
        ("status=offline&size=1&offset=1", 2, "d"),
        ("status=failing", 1, "b"),
        ("service=web", 3, "acd"),
        ("meshService=web", 3, "acd"),
        ("meshService=web&status=online", 1, "a"),
        ("zoneProxy=true", 0, ""),
        ("meshGateway=edge", 0, ""),
    ] {
        let page = app
            .get(&format!("/meshes/default/dataplanes/_overview?{query}"))
            .await
            .json();
        let listed: String = page["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["name"].as_str().unwrap())
            .collect();
        assert_eq!(
            (page["total"].as_u64(), listed.as_str()),
            (Some(total), names),
            "{query}"
        );
    }
    assert_eq!(
        app.get("/meshes/default/dataplanes/_overview?status=asleep")
            .await
            .status,
        400
    );
    assert_eq!(
        app.get("/meshes/default/dataplanes/_overview?meshService=gone")
            .await
            .status,
        404
    );
    assert_eq!(
        app.get("/dataplanes/_overview?meshService=web")
            .await
            .status,
        400
    );

    let counts = app.get("/mesh-insights/default").await.json();
    let [online, offline] = [
        json!({"total": 2, "online": 2}),
        json!({"total": 1, "offline": 1}),
    ];
    assert_eq!(
        counts["dpVersions"]["kumaDp"],
        json!({"2.14.0": online, "2.13.0": offline, "unknown": offline})
    );
    assert_eq!(
        counts["mTLS"]["issuedBackends"],
        json!({"ca": {"total": 1, "online": 1}})
    );
}

#[tokio::test]
async fn on_a_global_a_mesh_service_selects_only_in_its_zone() {
    let app = App::started(ApiOptions {
        mode: Mode::Global,
        ..ApiOptions::default()
    })
    .await;
    let tags = json!({"kuma.io/service": "web"});
    let inbound = json!({"port": 80, "tags": tags});
    let proxy = json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}});
    let service = json!({"selector": {"dataplaneTags": tags}});
    let resources = vec![
        resource(Kind::Dataplane, "a", "east", proxy.clone()),
        resource(Kind::Dataplane, "b", "west", proxy),
        resource(Kind::MeshService, "web", "east", service),
    ];
    app.store.preload(resources).await;

    let page = app
        .get("/meshes/default/dataplanes/_overview?meshService=web")
        .await
        .json();

    assert_eq!(page["total"], 1);
    assert_eq!(page["items"][0]["name"], "a");
}

#[tokio::test]
async fn a_search_finds_what_a_filter_finds_and_neither_looks_into_a_hash() {
    let app = App::started(ApiOptions::default()).await;
    let networking = json!({
        "address": "10.0.0.9",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "shop", "version": "v2"}}],
    });
    let stored = "web-x4cz7wv2bb9f6d8w";
    let labels = [("kuma.io/zone", "west"), ("kuma.io/display-name", "web")];
    let proxy = resource(
        Kind::Dataplane,
        stored,
        "west",
        json!({"networking": networking}),
    )
    .with_labels(
        labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
    );
    let external = json!({
        "match": {"type": "HostnameGenerator", "port": 443, "protocol": "tcp"},
        "endpoints": [{"address": "api.bank.example", "port": 443}],
    });
    let bank = resource(Kind::MeshExternalService, "bank", "east", external);
    app.store.preload(vec![proxy, bank]).await;
    let spec = json!({"template": "{{ .Name }}.out.test", "selector": {"meshExternalService": {}}});
    let generator = json!({"type": "HostnameGenerator", "name": "out", "spec": spec});
    app.store("/hostnamegenerators/out", &generator).await;
    let names = async |path: String| {
        let page = app.get(&path).await.json();
        let items = page["items"].as_array().unwrap().iter();
        Vec::from_iter(items.map(|item| item["name"].as_str().unwrap().to_owned()))
    };

    for (word, is_found) in [
        ("web", true),
        (stored, true),
        ("zone:west", true),
        ("version%3Dv2", true),
        ("10.0.0.9", true),
        ("x4cz", false),
        ("version%3Dv1", false),
    ] {
        let expected = Vec::from_iter(is_found.then_some(stored));
        let filtered = names(format!("/meshes/default/dataplanes?search={word}")).await;
        assert_eq!(filtered, expected, "{word}");
        assert_eq!(
            names(format!("/_search?q={word}")).await,
            expected,
            "{word}"
        );
    }
    for part in ["version%3Dv", "sion%3Dv2"] {
        let found = names(format!("/_search?q={part}")).await;
        assert!(found.is_empty(), "{part}: {found:?}");
    }
    for host in ["bank.out.test", "api.bank.example"] {
        assert_eq!(
            names(format!("/_search?q={host}")).await,
            ["bank"],
            "{host}"
        );
    }
}

#[tokio::test]
async fn lists_are_searched_and_sorted_before_paging() {
    let app = App::started(ApiOptions::default()).await;
    let proxy = |(name, zone, address, version): (&str, &str, &str, &str)| {
        let networking = json!({
            "address": address,
            "inbound": [{"port": 80, "tags": {"kuma.io/service": "web", "version": version}}],
        });
        resource(
            Kind::Dataplane,
            name,
            zone,
            json!({ "networking": networking }),
        )
    };
    app.store
        .preload(
            [
                ("a", "west", "10.0.0.10", "v1"),
                ("b", "east", "10.0.0.9", "V2"),
                ("c", "west", "10.1.0.1", "v2"),
            ]
            .map(proxy)
            .into(),
        )
        .await;
    for (query, total, names) in [
        ("sort=address", 3, "bac"),
        ("sort=-name&size=2&offset=1", 3, "ba"),
        ("sort=-labels.kuma.io/zone", 3, "acb"),
        ("search=10.0.0", 2, "ab"),
        ("search=Version:v2&sort=-address", 2, "cb"),
        ("search=version%3Dv2&search=zone%3Dwest", 1, "c"),
    ] {
        for path in ["dataplanes", "dataplanes/_overview"] {
            let page = app
                .get(&format!("/meshes/default/{path}?{query}"))
                .await
                .json();
            let found: String = page["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|item| item["name"].as_str().unwrap())
                .collect();
            assert_eq!(
                (page["total"].as_u64(), found.as_str()),
                (Some(total), names),
                "{path}?{query}"
            );
        }
    }
    assert_eq!(
        app.get("/meshes/default/dataplanes?sort=size").await.status,
        400
    );
}

#[tokio::test]
async fn only_complete_answers_without_secrets_are_compressed() {
    let app = App::started(ApiOptions::default()).await;
    let list = "/meshes/default/meshtimeouts";
    let get = async |path: &str, site: &str| {
        let request = http::Request::get(path)
            .header("host", HOST)
            .header("accept-encoding", "br, gzip")
            .header("sec-fetch-site", site);
        let request = request
            .extension(ConnectInfo(LOCAL.parse::<SocketAddr>().unwrap()))
            .body(Body::empty())
            .unwrap();
        app.router.clone().oneshot(request).await.unwrap()
    };
    let bytes = axum::body::to_bytes(get(list, "same-origin").await.into_body(), usize::MAX)
        .await
        .unwrap();
    let mut text = String::new();
    flate2::read::GzDecoder::new(&bytes[..])
        .read_to_string(&mut text)
        .unwrap();
    assert_eq!(text, app.get(list).await.text);
    let with_key = json!({
        "networking": {"address": "a:1", "tls": {"clientKey": {"inlineString": "k".repeat(2000)}}},
    });
    app.store
        .preload(vec![resource(Kind::ExternalService, "e", "east", with_key)])
        .await;
    for (path, site) in [
        (list, "same-site"),
        ("/global-secrets", "none"),
        ("/meshes/default/external-services", "none"),
        ("/_watch", "none"),
    ] {
        let answer = get(path, site).await;
        assert!(
            answer.status() == 200 && !answer.headers().contains_key("content-encoding"),
            "{path}: {answer:?}"
        );
    }
}
