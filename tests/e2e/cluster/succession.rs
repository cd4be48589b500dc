//! Sidecars, zones and globals stay away from a replaced cluster, also where its nodes never meet
//! their successor. Sidecars also stay away from an empty one.

use anyhow::Result;
use ikada_harness::{
    Global, Node, Sidecar, WAIT_LIMIT, Zone, ctl_ok, envoy, free_port, ikadactl, program,
    resources::{dataplane, mesh, permission},
    shows, wait_until,
};
use std::{fs, path::Path, time::SystemTime};

const OPEN: [(&str, &str); 2] = [
    ("KUMA_MULTIZONE_GLOBAL_KDS_TLS_ENABLED", "false"),
    ("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
];

/// Restores a backup of `cp` for the node whose files are in `home`.
async fn restore(cp: &Node, home: &Path, flags: &[&str]) -> Result<()> {
    fs::create_dir_all(home)?;
    let [backup, data] = ["backup", "data"].map(|name| home.join(name).display().to_string());
    ikadactl(cp, &["cluster", "snapshot", "save", &backup]).await?;
    ctl_ok(
        None,
        &[
            &[
                "cluster",
                "snapshot",
                "restore",
                &backup,
                "--data-dir",
                &data,
            ],
            flags,
        ]
        .concat(),
    )
    .await;
    Ok(())
}

async fn recover(cp: &mut Node) -> Result<()> {
    cp.process.kill();
    ctl_ok(
        None,
        &[
            "cluster",
            "recover",
            "--data-dir",
            &cp.data().display().to_string(),
            "--yes",
        ],
    )
    .await;
    cp.restart().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_goes_back_to_old_data_only_after_a_recovery_of_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let envoy = envoy();
    let mut old = Zone::start(dir.path(), "default", &[]).await?.cp;
    let token = old.api.dataplane_token("default", "web").await?;
    let web = dataplane("web", free_port()?, 80, &[])?.to_string();
    restore(&old, &dir.path().join("new"), &[]).await?;
    old.process.kill();
    let mut new = Node::start(&dir.path().join("new"), &[], &[]).await?;
    let sidecar =
        Sidecar::start_with_token(&[&old, &new], &envoy, dir.path(), "web", &web, &token)?;
    shows(&new, "/meshes/default/dataplanes/web", |_| true).await?;
    drop(sidecar);
    new.process.kill();

    old.restart().await?;
    let sidecar =
        Sidecar::start_with_token(&[&old, &new], &envoy, dir.path(), "web", &web, &token)?;
    wait_until("the sidecar refuses", WAIT_LIMIT, || async {
        sidecar
            .process
            .output()
            .contains("was replaced by the cluster")
    })
    .await?;
    assert_eq!(
        old.api.get("/meshes/default/dataplanes/web").await?.status,
        404
    );
    recover(&mut old).await?;
    shows(&old, "/meshes/default/dataplanes/web", |_| true)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_is_an_outage_but_a_copy_serves_and_its_restore_rejects() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let envoy = envoy();
    let home = |name: &str| dir.path().join(name);
    let pair = ikada_pki::self_signed_server(&["localhost".to_owned()], &[], SystemTime::now())?;
    let [certificate, key] = ["cp.crt", "cp.key"].map(|name| home(name).display().to_string());
    fs::write(&certificate, pair.cert_pem)?;
    fs::write(&key, pair.key_pem)?;
    let tls = [
        ("KUMA_GENERAL_TLS_CERT_FILE", &*certificate),
        ("KUMA_GENERAL_TLS_KEY_FILE", &*key),
    ];

    let mut own = Zone::start(dir.path(), "default", &tls).await?.cp;
    let token = own.api.dataplane_token("default", "web").await?;
    let web = dataplane("web", free_port()?, 80, &[])?.to_string();
    restore(&own, &home("copy"), &["--copy"]).await?;

    let no_tokens = [
        tls[0],
        tls[1],
        ("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none"),
    ];
    let mut accepting =
        Node::start(&home("accepting"), &no_tokens, &["--log-level", "debug"]).await?;
    let mut rejecting = Node::start(&home("rejecting"), &tls, &[]).await?;
    let mut copy = Node::start(&home("copy"), &tls, &[]).await?;
    restore(&copy, &home("restored"), &[]).await?;
    let mut restored = Node::start(&home("restored"), &tls, &[]).await?;
    for node in [&mut accepting, &mut rejecting, &mut copy, &mut restored] {
        node.process.kill();
    }

    let nodes = [&own, &accepting, &rejecting, &copy, &restored];
    let addresses = nodes.map(|node| format!("https://localhost:{}", node.ports.dp));
    let saved = home("state").join("configuration");
    let start_sidecar = || {
        let mut command = std::process::Command::new(program("ikada-dp")?);
        command
            .args(["run", "--cp-address", &addresses.join(","), "--skip-verify"])
            .args([
                "--concurrency",
                "1",
                "--follow-nodes=false",
                "--binary-path",
            ])
            .arg(&envoy)
            .arg("--state-dir")
            .arg(home("state"))
            .env("KUMA_READINESS_PORT", free_port()?.to_string());
        Sidecar::spawn_with_files(command, dir.path(), "web", &web, &token)
    };
    let logs = async |sidecar: &Sidecar, text: &str| {
        let has_text = || async { sidecar.process.output().contains(text) };
        wait_until(text, WAIT_LIMIT, has_text).await
    };
    let mut sidecar = start_sidecar()?;
    wait_until("it has saved", WAIT_LIMIT, || async { saved.exists() }).await?;

    accepting.restart().await?;
    rejecting.restart().await?;
    own.process.kill();
    wait_until("the running sidecar is turned away", WAIT_LIMIT, || async {
        accepting.process.output().contains("turned away a proxy")
    })
    .await?;
    sidecar.process.kill();
    let mut sidecar = start_sidecar()?;
    logs(&sidecar, "starts from its saved configuration").await?;
    logs(&sidecar, "does not have the data of the proxy's cluster").await?;
    assert!(saved.exists());
    assert_eq!(accepting.api.get("/dataplanes").await?.json()?["total"], 0);

    copy.restart().await?;
    shows(&copy, "/meshes/default/dataplanes/web", |_| true).await?;
    sidecar.process.kill();
    copy.process.kill();

    restored.restart().await?;
    let token_file = home("web.token").display().to_string();
    ikadactl(&restored, &["token", "revoke", "--file", &token_file]).await?;
    let sidecar = start_sidecar()?;
    logs(&sidecar, "token is revoked").await?;
    assert!(!saved.exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_side_of_a_sync_takes_a_replaced_cluster_or_a_copy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let is_refused = async |zone: &Zone, why: &str| {
        shows(&zone.cp, "/zone", |status| {
            status["zoneInsight"]["sync"]["error"]
                .to_string()
                .contains(why)
        })
        .await
    };
    let mut old = Global::start(dir.path(), &OPEN).await?;
    old.cp.api.apply(&mesh()).await?;
    let new_port = free_port()?.to_string();
    let addresses = format!(
        "grpc://127.0.0.1:{},grpc://127.0.0.1:{new_port}",
        old.kds_port
    );
    let link = [("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", addresses.as_str())];
    let mut west = Zone::start(dir.path(), "west", &link).await?;
    shows(&west.cp, "/meshes/default", |_| true).await?;

    restore(&old.cp, &dir.path().join("new/global"), &[]).await?;
    old.cp.process.kill();
    let mut new = Global::start(
        &dir.path().join("new"),
        &[
            OPEN[0],
            OPEN[1],
            ("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", &new_port),
        ],
    )
    .await?;
    new.cp.api.apply(&permission("Deny")).await?;
    shows(&west.cp, "/meshtrafficpermissions", |list| {
        list["total"] == 1
    })
    .await?;
    new.cp.process.kill();
    old.cp.restart().await?;
    is_refused(&west, "was replaced by the cluster").await?;
    old.cp.process.kill();
    new.cp.restart().await?;

    // Neither a copy of the zone nor its predecessor gets the name while the zone is away.
    restore(&west.cp, &dir.path().join("copy/west"), &["--copy"]).await?;
    west.cp.process.kill();
    fs::create_dir(dir.path().join("before"))?;
    assert!(
        std::process::Command::new("cp")
            .arg("-a")
            .arg(&west.dir)
            .arg(dir.path().join("before"))
            .status()?
            .success()
    );
    recover(&mut west.cp).await?;
    west.cp.api.apply(&dataplane("web", 80, 8080, &[])?).await?;
    shows(&new.cp, "/dataplanes", |list| list["total"] == 1).await?;
    west.cp.process.kill();
    for (home, why) in [
        ("copy", "this zone is a copy"),
        ("before", "was replaced by the cluster"),
    ] {
        is_refused(
            &Zone::start(&dir.path().join(home), "west", &link).await?,
            why,
        )
        .await?;
    }
    assert_eq!(new.cp.api.get("/dataplanes").await?.json()?["total"], 1);
    Ok(())
}
