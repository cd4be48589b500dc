//! Zones join a global and leave it, with `ikadactl` as an operator does it.

use anyhow::Result;
use ikada_harness::{
    Global, Node, Traffic, WAIT_LIMIT, Zone, answers, api_url,
    apps::App,
    ctl, envoy, free_port, ikadactl,
    resources::{self, dataplane, outbound, permission},
    shows, wait_until,
};
use serde_json::{Value, json};

const CA: &str = "/meshes/default/secrets/default.ca-builtin-cert-ca-1";
const SIGNING_KEY: &str = "/meshes/default/secrets/dataplane-token-signing-key-default-1";

async fn join(zone: &Zone, global: &Global, flags: &[&str]) -> Result<String> {
    let url = api_url(&global.cp);
    let ca = global.ca_file().await?;
    ikadactl(
        &zone.cp,
        &[
            &[
                "zone",
                "join",
                "--global",
                &url,
                "--global-ca-cert-file",
                &ca,
            ],
            flags,
        ]
        .concat(),
    )
    .await
}

async fn get(cp: &Node, path: &str) -> Value {
    let answer = cp.api.get(path).await.unwrap();
    assert_eq!(answer.status, 200, "{path}: {}", answer.text);
    answer.json().unwrap()
}

fn timeout() -> Value {
    json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": "slow",
        "spec": {
            "targetRef": {"kind": "Mesh"},
            "to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "9s"}}],
        },
    })
}

#[tokio::test]
async fn a_zone_joins_loses_its_global_and_seeds_another_without_a_failed_request() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let (mut global, mut zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Zone::start(dir.path(), "west", &[])
    )
    .unwrap();
    for resource in [
        resources::mesh(),
        permission("Allow"),
        json!({"type": "Mesh", "name": "other"}),
    ] {
        zone.cp.api.apply(&resource).await.unwrap();
    }
    let app = App::start("web").await.unwrap();
    let port = free_port().unwrap();
    let out = free_port().unwrap();
    let _web = zone
        .sidecar(&envoy, &dataplane("web", port, app.port, &[]).unwrap())
        .await
        .unwrap();
    let client = dataplane(
        "client",
        free_port().unwrap(),
        app.port,
        &[outbound(out, "west", "web", port)],
    )
    .unwrap();
    let _client = zone.sidecar(&envoy, &client).await.unwrap();
    answers(out, 20, |answer| answer.status == 200)
        .await
        .unwrap();
    let traffic = Traffic::to(out);
    let keys = async |cp: &Node| {
        [
            get(cp, CA).await["data"].take(),
            get(cp, SIGNING_KEY).await["data"].take(),
        ]
    };
    let before = keys(&zone.cp).await;

    assert!(
        join(&zone, &global, &["--dry-run"])
            .await
            .unwrap()
            .contains("default.ca-builtin-key-ca-1")
    );
    assert_eq!(global.cp.api.get(CA).await.unwrap().status, 404);
    join(&zone, &global, &[]).await.unwrap();
    assert!(keys(&global.cp).await == before && keys(&zone.cp).await == before);
    assert!(
        zone.cp
            .api
            .apply(&resources::mesh())
            .await
            .unwrap_err()
            .to_string()
            .contains("405")
    );
    shows(&global.cp, "/dataplanes", |all| all["total"] == 2)
        .await
        .unwrap();
    global.cp.api.apply(&timeout()).await.unwrap();
    shows(&zone.cp, "/meshtimeouts?name=slow", |all| all["total"] == 1)
        .await
        .unwrap();
    assert!(
        !join(&zone, &global, &[]).await.unwrap().contains("Moves"),
        "a second time there is nothing to do"
    );

    global.cp.process.kill();
    assert!(
        ikadactl(&zone.cp, &["zone", "leave"])
            .await
            .unwrap_err()
            .to_string()
            .contains("--yes")
    );
    ikadactl(&zone.cp, &["zone", "leave", "--yes"])
        .await
        .unwrap();
    zone.cp.api.apply(&resources::mesh()).await.unwrap();
    zone.cp.process.kill();
    zone.cp.restart().await.unwrap();
    assert!(
        ikadactl(&zone.cp, &["zone", "status"])
            .await
            .unwrap()
            .contains("has left")
    );

    let successor = Global::start(&dir.path().join("second"), &[])
        .await
        .unwrap();
    let printed = join(&zone, &successor, &[]).await.unwrap();
    assert!(keys(&successor.cp).await == before);
    get(&successor.cp, "/meshes/default/meshtimeouts/slow").await;
    assert_eq!(get(&zone.cp, "/meshes").await["total"], 2);
    let in_step = || async {
        zone.cp.propagation(1).await.is_ok_and(|r| {
            r["proxies"].as_array().is_some_and(|p| p.len() == 2) && r["synced"] == true
        })
    };
    wait_until(
        "both proxies are back with their first tokens",
        WAIT_LIMIT,
        in_step,
    )
    .await
    .unwrap();
    answers(out, 20, |answer| answer.status == 200)
        .await
        .unwrap();
    let (sent, failed) = traffic.end().await.unwrap();
    assert!(failed.is_empty(), "of {sent}: {failed:?}");

    let (_, rest) = printed.split_once("has the id ").unwrap();
    ikadactl(
        &successor.cp,
        &[
            "token",
            "revoke",
            rest.split_once('.').unwrap().0,
            "--kind",
            "zone",
        ],
    )
    .await
    .unwrap();
    let is_offline = || async {
        ikadactl(&successor.cp, &["inspect", "zones"])
            .await
            .unwrap()
            .contains("Offline")
    };
    wait_until(
        "the printed id revokes the zone's token",
        WAIT_LIMIT,
        is_offline,
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn a_zone_with_another_ca_waits_for_consent() {
    let dir = tempfile::tempdir().unwrap();
    let (global, mut zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Zone::start(dir.path(), "west", &[])
    )
    .unwrap();
    // An unedited mesh of the global would give way to that of its first zone.
    let mut edited = resources::mesh();
    edited["networking"] = json!({"webSockets": false});
    global.cp.api.apply(&edited).await.unwrap();
    zone.cp.api.apply(&edited).await.unwrap();
    let any = json!([{"match": {"kuma.io/service": "*"}}]);
    zone.cp
        .api
        .apply(&json!({
            "type": "TrafficPermission",
            "mesh": "default",
            "name": "old",
            "sources": any,
            "destinations": any,
        }))
        .await
        .unwrap();
    let own_key = get(&zone.cp, SIGNING_KEY).await;
    let their_ca = get(&global.cp, CA).await;
    zone.cp.process.kill();
    global
        .link(dir.path(), "west")
        .await
        .unwrap()
        .iter()
        .for_each(|(key, value)| zone.cp.set(key, value));
    zone.cp.restart().await.unwrap();

    let refused = join(&zone, &global, &[]).await.unwrap_err().to_string();
    assert!(
        [
            "different CA",
            "TrafficPermission \"old\" of mesh \"default\" is deleted",
            "--yes"
        ]
        .iter()
        .all(|part| refused.contains(part)),
        "{refused}"
    );
    assert_eq!(get(&zone.cp, "/zone").await["state"], "waiting");
    assert_eq!(get(&zone.cp, "/traffic-permissions").await["total"], 1);

    join(&zone, &global, &["--yes"]).await.unwrap();
    shows(&zone.cp, CA, |ca| ca["data"] == their_ca["data"])
        .await
        .unwrap();
    shows(&zone.cp, "/traffic-permissions", |all| all["total"] == 0)
        .await
        .unwrap();
    assert!(
        get(&zone.cp, SIGNING_KEY).await == own_key,
        "the tokens of its proxies stay valid"
    );
    shows(&global.cp, "/zones/west/_overview", |zone| {
        zone["zoneInsight"]["sync"]["refusedByPeer"][0].is_string()
    })
    .await
    .unwrap();
    let shown = ikadactl(&global.cp, &["inspect", "zones"]).await.unwrap();
    assert!(
        shown.contains("refused on the other side")
            && shown.contains("dataplane-token-signing-key-default-1"),
        "{shown}"
    );
}

#[tokio::test]
async fn a_join_that_does_not_reach_the_global_says_why_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let (global, zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Zone::start(dir.path(), "west", &[])
    )
    .unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, global.token("east", "cp").await.unwrap()).unwrap();
    zone.cp.api.apply(&resources::mesh()).await.unwrap();
    for last in ["--dry-run", "--yes"] {
        let failed = join(
            &zone,
            &global,
            &["--zone-token-file", file.to_str().unwrap(), last],
        )
        .await
        .unwrap_err()
        .to_string();
        assert!(
            failed.contains("nothing was changed") && failed.contains("is different than in token"),
            "{failed}"
        );
        let failed = ikadactl(
            &zone.cp,
            &["zone", "join", "--global", &api_url(&global.cp), last],
        )
        .await
        .unwrap_err()
        .to_string();
        assert!(
            failed.contains("nothing was changed") && failed.contains("--global-ca-cert-file"),
            "{failed}"
        );
    }
    join(&zone, &global, &["--dry-run"]).await.unwrap();
    assert_eq!(get(&zone.cp, "/zone").await["state"], "standalone");
    assert_eq!(
        (
            global.cp.api.get(CA).await.unwrap().status,
            &get(&global.cp, "/zones").await["total"]
        ),
        (404, &json!(0))
    );
    join(&zone, &global, &[]).await.unwrap();
}

#[tokio::test]
async fn own_policies_are_listed_and_can_be_moved_after_the_join() {
    const PERMISSIONS: &str = "/meshes/default/meshtrafficpermissions";
    let dir = tempfile::tempdir().unwrap();
    let (global, zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Zone::start(dir.path(), "west", &[])
    )
    .unwrap();
    let mut by_name = timeout();
    by_name["spec"]["to"][0]["targetRef"] = json!({"kind": "MeshService", "name": "web"});
    for resource in [resources::mesh(), permission("Allow"), by_name] {
        zone.cp.api.apply(&resource).await.unwrap();
    }
    let listed = join(&zone, &global, &[]).await.unwrap();
    assert!(
        [
            "outrank",
            "--move-policies",
            "MeshTrafficPermission \"all\"",
            "cannot move: it refers to"
        ]
        .iter()
        .all(|p| listed.contains(p)),
        "{listed}"
    );

    join(&zone, &global, &["--move-policies"]).await.unwrap();
    get(&zone.cp, "/meshes/default/meshtimeouts/slow").await;
    global.cp.api.apply(&permission("Deny")).await.unwrap();
    shows(&zone.cp, PERMISSIONS, |all| {
        all["total"] == 1 && all["items"][0]["spec"]["from"][0]["default"]["action"] == "Deny"
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_zone_takes_nothing_of_another_global_than_it_was_compared_with() {
    let dir = tempfile::tempdir().unwrap();
    let second = dir.path().join("second");
    let (global, other, mut zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Global::start(&second, &[]),
        Zone::start(dir.path(), "west", &[])
    )
    .unwrap();
    zone.cp
        .api
        .apply(&json!({"type": "Mesh", "name": "own"}))
        .await
        .unwrap();
    zone.cp.process.kill();
    other
        .link(dir.path(), "west")
        .await
        .unwrap()
        .iter()
        .for_each(|(key, value)| zone.cp.set(key, value));
    zone.cp.restart().await.unwrap();
    let failed = join(&zone, &global, &["--wait", "1s"])
        .await
        .unwrap_err()
        .to_string();
    assert!(
        failed.contains("its configuration wins") && failed.contains("leads to another global"),
        "{failed}"
    );
    assert_eq!(get(&zone.cp, "/zone").await["state"], "waiting");
    // A client that skips the test is protected by the id in its request.
    let request = json!({
        "digest": get(&zone.cp, "/zone/export").await["digest"],
        "globalClusterId": get(&global.cp, "/").await["clusterId"],
    });
    assert_eq!(
        zone.cp
            .api
            .request("POST", "/zone/join", Some(&request))
            .await
            .unwrap()
            .status,
        200
    );
    shows(&zone.cp, "/zone", |zone| {
        zone["zoneInsight"]["sync"]["error"]
            .as_str()
            .is_some_and(|why| why.contains("another global"))
    })
    .await
    .unwrap();
    get(&zone.cp, "/meshes/own").await;
}

#[tokio::test]
async fn a_join_by_the_api_and_the_deletion_of_the_zone_leave_what_is_not_theirs() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (global, mut zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Zone::start(dir.path(), "west", &[])
    )?;
    global.cp.api.apply(&resources::mesh()).await?;
    global.cp.api.apply(&timeout()).await?;
    let own = json!({"type": "Mesh", "name": "own"});
    zone.cp.api.apply(&own).await?;

    let request = json!({
        "digest": get(&zone.cp, "/zone/export").await["digest"],
        "globalClusterId": get(&global.cp, "/").await["clusterId"],
        "global": {
            "addresses": [format!("grpcs://localhost:{}", global.kds_port)],
            "caPem": std::fs::read_to_string(global.ca_file().await?)?,
            "token": global.token("west", "cp").await?.trim(),
        },
    });
    let api = &zone.cp.api;
    let joined = api.request("POST", "/zone/join", Some(&request)).await?;
    assert_eq!(joined.status, 200, "{}", joined.text);
    assert!(joined.text.contains("/zone/confirm"), "{}", joined.text);
    shows(&zone.cp, "/zone", |zone| {
        zone["zoneInsight"]["sync"]["held"]["count"] == 1
    })
    .await?;
    get(&zone.cp, "/meshes/own").await;

    ikadactl(&zone.cp, &["zone", "confirm", "--yes"]).await?;
    shows(&zone.cp, "/meshes", |all| all["total"] == 1).await?;

    zone.cp.process.kill();
    shows(&global.cp, "/zones/west/_overview", |zone| {
        zone["zoneInsight"]["subscriptions"][0]["disconnectTime"].is_string()
    })
    .await?;
    let deleted = ctl(Some(&global.cp), &["delete", "zone", "west"]).await;
    let warning = String::from_utf8(deleted.stderr)?;
    assert!(warning.contains("revokes the tokens"), "{warning}");
    get(&global.cp, "/meshes/default/meshtimeouts/slow").await;
    Ok(())
}

#[tokio::test]
async fn what_a_replaced_zone_lacks_goes_when_it_is_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &[]).await.unwrap();
    let mut zone = global.zone(dir.path(), "west", &[]).await.unwrap();
    zone.cp
        .api
        .apply(&dataplane("web", 8080, 80, &[]).unwrap())
        .await
        .unwrap();
    shows(&global.cp, "/dataplanes", |all| all["total"] == 1)
        .await
        .unwrap();
    zone.cp.process.kill();
    std::fs::remove_dir_all(zone.cp.data()).unwrap();
    zone.cp.restart().await.unwrap();
    shows(&global.cp, "/zones/west/_overview", |zone| {
        zone["zoneInsight"]["sync"]["held"].is_object()
    })
    .await
    .unwrap();
    let asked = ikadactl(&global.cp, &["zone", "confirm", "west"])
        .await
        .unwrap_err()
        .to_string();
    assert!(
        asked.contains("held back here") && asked.contains("web") && asked.contains("--yes"),
        "{asked}"
    );
    ikadactl(&global.cp, &["get", "dataplane", "west/web"])
        .await
        .unwrap();
    ikadactl(&global.cp, &["zone", "confirm", "west", "--yes"])
        .await
        .unwrap();
    shows(&global.cp, "/dataplanes", |all| all["total"] == 0)
        .await
        .unwrap();
}
