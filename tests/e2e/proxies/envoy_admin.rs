//! Envoy's admin interface, in its zone and through the global.

use ikada_harness::{
    Global, Node, Sidecar, Zone,
    apps::App,
    envoy, free_port, ikadactl,
    resources::{self, dataplane},
    shows,
};
use serde_json::json;

async fn stored_path(cp: &Node, list: &str) -> String {
    shows(cp, list, |all| all["total"] == 1).await.unwrap();
    format!(
        "{list}/{}",
        cp.api.get(list).await.unwrap().json().unwrap()["items"][0]["name"]
            .as_str()
            .unwrap()
    )
}

#[tokio::test]
async fn every_node_shows_the_envoys_of_a_zone() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &[]).await.unwrap();
    global.cp.api.apply(&resources::mesh()).await.unwrap();
    let token = ikadactl(&global.cp, &["cluster", "join-token", "create"])
        .await
        .unwrap();
    let peer = format!("127.0.0.1:{}", global.cp.ports.peer);
    let joining = [
        ("IKADA_RAFT_JOIN_ADDRESSES", &*peer),
        ("IKADA_RAFT_JOIN_TOKEN", token.trim()),
    ];
    let without_link = Global::start(&dir.path().join("second"), &joining)
        .await
        .unwrap();
    let mut west = global.zone(dir.path(), "west", &[]).await.unwrap();
    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let _web = west
        .sidecar(&envoy, &dataplane("web", port, app.port, &[]).unwrap())
        .await
        .unwrap();
    let _ingress = west.ingress(&global, &envoy, "in").await.unwrap();
    // Only an Envoy without delta xDS has the token, which its dump must not show.
    let mut command = Sidecar::command(&[&west.cp], &envoy).unwrap();
    command.args(["--proxy-type=egress", "--xds-variant=GRPC"]);
    let networking = json!({
        "address": resources::ADDRESS,
        "port": free_port().unwrap(),
        "admin": {"port": free_port().unwrap()},
    });
    let egress = json!({"type": "ZoneEgress", "name": "out", "networking": networking}).to_string();
    let token = global.token("west", "egress").await.unwrap();
    let _egress = Sidecar::spawn_with_files(command, &west.dir, "out", &egress, &token).unwrap();

    for cp in [&west.cp, &global.cp, &without_link.cp] {
        for (kind, list, name) in [
            ("dataplane", "/meshes/default/dataplanes", "web"),
            ("zoneingress", "/zoneingresses", "in"),
            ("zoneegress", "/zoneegresses", "out"),
        ] {
            let path = stored_path(cp, list).await;
            shows(cp, &format!("{path}/stats?format=json"), |page| {
                page["stats"].is_array()
            })
            .await
            .unwrap();
            shows(cp, &format!("{path}/clusters?format=json"), |page| {
                page["cluster_statuses"].is_array()
            })
            .await
            .unwrap();
            let dump = ikadactl(
                cp,
                &[
                    "inspect",
                    kind,
                    &format!("west/{name}"),
                    "--type",
                    "config-dump",
                    "--include-eds",
                ],
            )
            .await
            .unwrap();
            let token = std::fs::read_to_string(west.dir.join(format!("{name}.token"))).unwrap();
            assert_eq!(dump.contains("\"authorization\""), name == "out", "{path}");
            assert!(
                !dump.contains(token.trim()) && !dump.contains("PRIVATE KEY"),
                "{path}"
            );
            assert!(dump.contains("EndpointsConfigDump"));
            let page = async |page: &str| cp.api.get(&format!("{path}/{page}")).await.unwrap().text;
            assert!(
                page("stats").await.lines().count()
                    < page("stats?usedonly=false").await.lines().count()
            );
            assert!(page("clusters").await.contains("ads_cluster::"));
        }
    }
    let mut other = dataplane("other", 8080, 80, &[]).unwrap();
    let networking = west
        .cp
        .api
        .get("/meshes/default/dataplanes/web")
        .await
        .unwrap();
    let networking =
        serde_json::from_str::<serde_json::Value>(&networking.text).unwrap()["networking"].take();
    other["networking"]["address"] = networking["address"].clone();
    other["networking"]["admin"] = networking["admin"].clone();
    west.cp.api.apply(&other).await.unwrap();
    let refused = west
        .cp
        .api
        .get("/meshes/default/dataplanes/other/clusters")
        .await
        .unwrap();
    assert!(refused.text.contains("is another proxy"), "{refused:?}");
    assert!(
        ikadactl(&global.cp, &["get", "dataplane", "west/we"])
            .await
            .unwrap_err()
            .to_string()
            .contains("no Dataplane \"we\" of zone \"west\"")
    );

    west.cp.process.kill();
    for cp in [&global.cp, &without_link.cp] {
        let closed =
            |all: &Vec<serde_json::Value>| all.iter().all(|s| s["disconnectTime"].is_string());
        shows(cp, "/zones/west/_overview", |zone| {
            zone["zoneInsight"]["subscriptions"]
                .as_array()
                .is_some_and(closed)
        })
        .await
        .unwrap();
        let refused = ikadactl(cp, &["inspect", "dataplane", "west/web", "--type", "stats"])
            .await
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("couldn't execute Stats operation, zone is offline"),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn what_cannot_be_shown_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let zone = Zone::start(
        dir.path(),
        "east",
        &[
            ("KUMA_ACCESS_TYPE", "static"),
            ("KUMA_ACCESS_STATIC_VIEW_CLUSTERS_GROUPS", "operators"),
        ],
    )
    .await
    .unwrap();
    let api = &zone.cp.api;
    let app = App::start("confidential").await.unwrap();
    let mut web = dataplane("web", 8080, 80, &[]).unwrap();
    web["networking"]["address"] = json!("127.0.0.1");
    web["networking"]["admin"]["port"] = json!(app.port);
    api.apply(&web).await.unwrap();
    let networking = json!({"address": "127.0.0.1", "port": 10001, "admin": {"port": app.port}});
    api.apply(
        &json!({"type": "ZoneIngress", "name": "in", "zone": "west", "networking": networking}),
    )
    .await
    .unwrap();
    for (path, status, why) in [
        ("/meshes/default/dataplanes/web/stats", 500, "is not Envoy"),
        (
            "/meshes/default/dataplanes/web/clusters",
            403,
            "cannot access envoy proxy info",
        ),
        (
            "/meshes/default/dataplanes/web/xds?include_eds=perhaps",
            400,
            "include_eds",
        ),
        ("/zoneingresses/in/xds", 400, "resides in another zone"),
    ] {
        let answer = api.get(path).await.unwrap();
        assert!(
            answer.status == status
                && answer.text.contains(why)
                && !answer.text.contains("confidential"),
            "{path}: {answer:?}"
        );
    }
}
