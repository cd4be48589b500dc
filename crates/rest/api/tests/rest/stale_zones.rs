//! A global's answers about zones name the zones whose state is stale.

use crate::common::App;
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Mode, Resource};
use serde_json::{Value, json};

fn resource(kind: Kind, name: &str, spec: Value) -> Resource {
    Resource::new(Key::new(kind, "default", name), Json::from_value(&spec))
}

async fn global(stream: Value) -> App {
    let app = App::new(ApiOptions {
        mode: Mode::Global,
        ..ApiOptions::default()
    });
    let labels = [("kuma.io/origin", "zone"), ("kuma.io/zone", "east")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let inbound = json!({"port": 80, "tags": {"kuma.io/service": "web"}});
    let proxy = json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}});
    let resources = vec![
        resource(Kind::Mesh, "default", json!({})),
        resource(Kind::Zone, "east", json!({})),
        resource(
            Kind::ZoneInsight,
            "east",
            json!({"subscriptions": [stream]}),
        ),
        resource(Kind::Dataplane, "web", proxy).with_labels(labels.into()),
    ];
    app.store.preload(resources).await;
    app
}

#[tokio::test]
async fn an_offline_zone_is_in_the_header_and_in_ikadas_own_bodies() {
    let mut stream = json!({"connectTime": "2026-01-01T00:00:00Z"});
    let online = global(stream.clone()).await;
    stream["disconnectTime"] = "2026-01-02T00:00:00Z".into();
    let offline = global(stream).await;
    for (path, is_own) in [
        ("/meshes/default/_why?client=web&service=web", true),
        ("/meshes/default/_why?client=new&service=web", false),
        ("/meshes/default/_effects", true),
        ("/meshes/default/_health", true),
        ("/meshes/default/_policy-health", true),
        ("/_zone-proxy-health", true),
        ("/meshes/default/dataplanes/web/_ports", true),
        ("/meshes/default/dataplanes/web/_effective", true),
        ("/meshes/default/dataplanes/web/_rules", false),
        ("/meshes/default/dataplanes/_overview", false),
        ("/zoneingresses/_overview", false),
    ] {
        let answer = offline.get(path).await;
        let header = answer.header("ikada-stale-zones");
        assert!(
            header.starts_with("Zone east has been offline since 2026-01-02"),
            "{path}"
        );
        assert_eq!(
            answer.json()["staleZones"][0]["cause"] == "offline",
            is_own,
            "{path}"
        );
        let answer = online.get(path).await;
        assert!(!answer.headers.contains_key("ikada-stale-zones"), "{path}");
        assert!(answer.json()["staleZones"].is_null(), "{path}");
    }
}
