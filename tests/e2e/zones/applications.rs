//! Calls between zones while an application without a probe has stopped, or fails.

use super::traffic::{in_mesh, port};
use ikada_harness::{
    Global, Sidecar, WAIT_LIMIT, answers,
    apps::{self, App},
    envoy,
    resources::{dataplane, mesh, outbound, permission},
    wait_until,
};
use serde_json::{Value, json};

const QUICK_REPORTS: [(&str, &str); 1] = [("KUMA_DP_SERVER_HDS_INTERVAL", "1s")];

fn instance(name: &str, address: &str, [web, db]: [u16; 2], app: &App) -> Value {
    let mut instance = dataplane("web", web, app.port, &[]).unwrap();
    instance["name"] = name.into();
    let networking = &mut instance["networking"];
    networking["address"] = address.into();
    let mut tcp = networking["inbound"][0].clone();
    tcp["port"] = db.into();
    tcp["tags"] = json!({"kuma.io/service": "db", "kuma.io/protocol": "tcp"});
    networking["inbound"].as_array_mut().unwrap().push(tcp);
    instance
}

async fn stop(app: App, sidecar: &Sidecar) {
    drop(app);
    let has_noticed = || async { sidecar.process.output().contains("has stopped listening") };
    wait_until("the sidecar notices", WAIT_LIMIT, has_noticed)
        .await
        .unwrap();
}

#[tokio::test]
async fn calls_avoid_an_application_that_has_stopped() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let mut mesh = mesh();
    mesh["meshServices"]["mode"] = "Everywhere".into();
    mesh["routing"] = json!({"zoneEgress": true});
    let global = Global::start(dir.path(), &[]).await.unwrap();
    global.cp.api.apply(&mesh).await.unwrap();
    global.cp.api.apply(&permission("Allow")).await.unwrap();
    let (east, west) = tokio::try_join!(
        global.zone(dir.path(), "east", &QUICK_REPORTS),
        global.zone(dir.path(), "west", &QUICK_REPORTS),
    )
    .unwrap();
    let ports @ [web, db] = [port(), port()];
    let [to_west, by_egress, to_any_web, to_any_db] = [(); 4].map(|()| port());
    let mut outbounds = vec![
        outbound(to_west, "west", "web", web),
        json!({"port": by_egress, "tags": {"kuma.io/service": "web"}}),
    ];
    for (name, local, port, protocol) in [
        ("web", to_any_web, web, "http"),
        ("db", to_any_db, db, "tcp"),
    ] {
        let named = json!({"kuma.io/display-name": name});
        let spec = json!({
            "selector": {"meshService": {"matchLabels": named}},
            "ports": [{"port": port, "appProtocol": protocol}],
        });
        let everywhere = in_mesh("MeshMultiZoneService", name, spec);
        global.cp.api.apply(&everywhere).await.unwrap();
        let backend = json!({"kind": "MeshMultiZoneService", "labels": named, "port": port});
        outbounds.push(json!({"port": local, "backendRef": backend}));
    }
    let doomed = App::start("doomed").await.unwrap();
    let steady = App::start("steady").await.unwrap();
    let near_port = port();
    let near = App::start_on("near", near_port).await.unwrap();
    let doomed_instance = instance("doomed", "127.0.0.2", ports, &doomed);
    let steady_instance = instance("steady", "127.0.0.3", ports, &steady);
    let near_instance = instance("near", "127.0.0.4", ports, &near);
    let client = dataplane("cli", port(), port(), &outbounds).unwrap();
    let (doomed_sidecar, _steady, _ingress, _egress, _client) = tokio::try_join!(
        west.sidecar(&envoy, &doomed_instance),
        west.sidecar(&envoy, &steady_instance),
        west.ingress(&global, &envoy, "in"),
        east.egress(&global, &envoy, "out"),
        east.sidecar(&envoy, &client),
    )
    .unwrap();

    // Both connections end at the instance whose application stops.
    answers(to_west, 1, |a| a.app == "steady").await.unwrap();
    for out in [to_west, by_egress] {
        answers(out, 1, |a| a.app == "doomed").await.unwrap();
    }
    stop(doomed, &doomed_sidecar).await;
    for out in [to_west, by_egress] {
        for _ in 0..120 {
            let answer = apps::get(out, "/").await.unwrap();
            assert_eq!(answer.app, "steady", "{answer:?}");
        }
    }

    let near_sidecar = east.sidecar(&envoy, &near_instance).await.unwrap();
    let both_reach = async |app: &str| {
        for out in [to_any_web, to_any_db] {
            answers(out, 10, |a| a.app == app).await.unwrap();
        }
    };
    both_reach("near").await;
    stop(near, &near_sidecar).await;
    both_reach("steady").await;
    let near = App::start_on("near", near_port).await.unwrap();
    both_reach("near").await;

    // No retry follows a 500, so only the sidecar's verdict moves the calls.
    near.answer_with(500);
    answers(to_any_web, 10, |a| a.app == "steady")
        .await
        .unwrap();
    near.answer_with(200);
    both_reach("near").await;
}
