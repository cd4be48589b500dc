//! An operator picks a side after a global has lost data.

use anyhow::{Result, ensure};
use ikada_harness::{
    Global, Node, WAIT_LIMIT, Zone, api_url, ikadactl,
    resources::{dataplane, mesh, permission},
    shows, wait_until, workspace,
};
use serde_json::{Value, json};
use std::{fs, process::Command};

const OPEN: [(&str, &str); 2] = [
    ("KUMA_MULTIZONE_GLOBAL_KDS_TLS_ENABLED", "false"),
    ("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
];

async fn has_action(cp: &Node, action: &str) -> Result<()> {
    shows(cp, "/meshtrafficpermissions", |list| {
        list["items"][0]["spec"]["from"][0]["default"]["action"] == action
    })
    .await
    .map(drop)
}

async fn syncs(cp: &Node, zone: &str, wanted: impl Fn(&Value) -> bool) -> Result<()> {
    shows(cp, &format!("/zone-insights/{zone}"), |insight| {
        wanted(&insight["sync"])
    })
    .await
    .map(drop)
}

async fn has_frozen_metric(cp: &Node, value: &str) -> Result<()> {
    let shown = || async {
        let Ok(answer) =
            reqwest::get(format!("http://127.0.0.1:{}/metrics", cp.ports.diagnostics)).await
        else {
            return false;
        };
        answer.text().await.is_ok_and(|all| {
            all.lines()
                .any(|line| line.starts_with("ikada_kds_frozen{") && line.ends_with(value))
        })
    };
    wait_until("the metric of the freeze", WAIT_LIMIT, shown)
        .await
        .map(drop)
}

async fn keys(cp: &Node) -> Result<Vec<Value>> {
    let mut list = cp.api.get("/meshes/shop/secrets").await?.json()?;
    Ok(list["items"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .map(|secret| secret["data"].take())
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_global_is_restored_from_a_frozen_zone_with_its_meshes_keys_and_policies() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut global = Global::start(dir.path(), &[]).await?;
    let (east, west) = tokio::try_join!(
        global.zone(dir.path(), "east", &[]),
        global.zone(dir.path(), "west", &[])
    )?;
    global.cp.api.apply(&permission("Allow")).await?;
    global
        .cp
        .api
        .apply(&json!({"type": "Secret", "mesh": "default", "name": "retired", "data": "AAAA"}))
        .await?;
    let backup = dir.path().join("backup").display().to_string();
    let data = global.cp.data().display().to_string();
    ikadactl(&global.cp, &["cluster", "snapshot", "save", &backup]).await?;
    let mut shop = mesh();
    shop["name"] = "shop".into();
    global.cp.api.apply(&shop).await?;
    ikadactl(&global.cp, &["delete", "secret", "retired"]).await?;
    global.cp.api.apply(&permission("Deny")).await?;
    tokio::try_join!(has_action(&east.cp, "Deny"), has_action(&west.cp, "Deny"))?;
    let before = keys(&east.cp).await?;
    assert_eq!(before.len(), 3);

    global.cp.process.kill();
    fs::remove_dir_all(&data)?;
    ikadactl(
        &global.cp,
        &[
            "cluster",
            "snapshot",
            "restore",
            &backup,
            "--data-dir",
            &data,
        ],
    )
    .await?;
    global.cp.restart().await?;
    for zone in [&east, &west] {
        syncs(&zone.cp, &zone.name, |sync| {
            sync["held"]["frozen"] == true && sync["held"]["cause"] == "restored"
        })
        .await?;
        syncs(&global.cp, &zone.name, |sync| {
            sync["heldByPeer"]["frozen"] == true
        })
        .await?;
    }
    tokio::try_join!(
        has_frozen_metric(&east.cp, " 1"),
        has_frozen_metric(&global.cp, " 1")
    )?;
    assert!(
        east.cp.process.output().contains("zone is frozen")
            && ikadactl(&east.cp, &["zone", "status"])
                .await?
                .contains("FROZEN")
    );
    global.cp.process.kill();
    syncs(&east.cp, "east", |sync| sync["error"].is_string()).await?;
    has_frozen_metric(&east.cp, " 1").await?;
    global.cp.restart().await?;
    // The files of a repository are applied again, which makes new keys.
    let answer = global
        .cp
        .api
        .request("PUT", "/meshes/shop", Some(&shop))
        .await?;
    assert!(
        answer
            .text
            .contains("frozen zones will not get this change: east, west"),
        "{answer:?}"
    );
    west.cp.api.apply(&dataplane("web", 8080, 80, &[])?).await?;
    shows(&global.cp, "/dataplanes", |all| all["total"] == 1).await?;

    let url = api_url(&global.cp);
    let diff = ikadactl(&east.cp, &["zone", "diff", "--global", &url]).await?;
    let wanted = [
        "\"Deny\" in the zone, \"Allow\" on the global",
        "the secret contents differ",
        "Only on the global:\n  Secret \"retired\"",
    ];
    assert!(
        wanted.iter().all(|part| diff.contains(part))
            && !diff.contains(before[0].as_str().unwrap()),
        "{diff}"
    );
    assert!(
        ikadactl(&east.cp, &["zone", "restore-global", "--global", &url])
            .await
            .unwrap_err()
            .to_string()
            .contains("--yes")
    );
    assert!(keys(&global.cp).await? != before);
    let said = ikadactl(
        &east.cp,
        &[
            "zone",
            "restore-global",
            "--global",
            &url,
            "--yes",
            "--wait",
            "90s",
        ],
    )
    .await?;
    assert!(said.contains("follows the global again"), "{said}");
    assert!(keys(&global.cp).await? == before && keys(&east.cp).await? == before);
    assert_eq!(
        global
            .cp
            .api
            .get("/meshes/default/secrets/retired")
            .await?
            .status,
        404
    );
    has_action(&global.cp, "Deny").await?;
    syncs(&west.cp, "west", |sync| sync["held"].is_null()).await?;
    global.cp.api.apply(&permission("Allow")).await?;
    tokio::try_join!(
        has_action(&west.cp, "Allow"),
        has_frozen_metric(&east.cp, " 0")
    )
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_that_commit_26aac69_has_stored_last_until_they_are_confirmed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let fixture = workspace().join("tests/fixtures/zones-26aac69/data.tar.gz");
    ensure!(
        Command::new("tar")
            .arg("-xzf")
            .arg(fixture)
            .arg("-C")
            .arg(dir.path())
            .status()?
            .success(),
        "the fixture cannot be unpacked"
    );
    let global = Global::start(dir.path(), &OPEN).await?;
    let address = format!("grpc://127.0.0.1:{}", global.kds_port);
    let env = [("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str())];
    let (east, _west) = tokio::try_join!(
        Zone::start(dir.path(), "east", &env),
        Zone::start(dir.path(), "west", &env)
    )?;

    // The stored insights have no `cause`.
    syncs(&east.cp, "east", |sync| {
        sync["held"]["cause"] == "restored" && sync["held"]["frozen"] == true
    })
    .await?;
    syncs(&global.cp, "west", |sync| {
        sync["held"]["cause"] == "restored"
    })
    .await?;
    let preview = ikadactl(&east.cp, &["zone", "confirm", "--dry-run", "--yes"]).await?;
    assert!(preview.contains("Would confirm: the held"), "{preview}");
    assert!(
        preview.contains("Replaced here:\n  MeshTrafficPermission"),
        "{preview}"
    );
    syncs(&east.cp, "east", |sync| sync["held"]["frozen"] == true).await?;
    has_action(&east.cp, "Deny").await?;
    assert_eq!(global.cp.api.get("/dataplanes").await?.json()?["total"], 1);
    ikadactl(&east.cp, &["zone", "confirm", "--yes"]).await?;
    has_action(&east.cp, "Allow").await?;
    ikadactl(&global.cp, &["zone", "confirm", "west", "--yes"]).await?;
    shows(&global.cp, "/dataplanes", |all| all["total"] == 0).await?;
    global.cp.api.apply(&permission("Deny")).await?;
    has_action(&east.cp, "Deny").await
}
