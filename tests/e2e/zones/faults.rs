//! What operators and monitoring see when a zone does not sync, and a line that is only slow.

use anyhow::{Context, Result};
use ikada_harness::{
    Global, Node, WAIT_LIMIT, Zone, api_url, ctl, ikadactl, program,
    resources::{dataplane, permission},
    shows, wait_until,
};
use serde_json::{Value, json};
use std::{fs, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_util::task::AbortOnDropHandle;

const ADDRESS: &str = "KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS";
const CA_FILE: &str = "KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE";
const EXEMPT: &str = "KUMA_MULTIZONE_GLOBAL_KDS_AUTH_EXEMPT_ZONES";

async fn exit_code(cp: &Node, args: &[&str]) -> Option<i32> {
    ctl(Some(cp), args).await.status.code()
}

async fn diagnostics(cp: &Node, path: &str) -> Result<String> {
    Ok(
        reqwest::get(format!("http://127.0.0.1:{}{path}", cp.ports.diagnostics))
            .await?
            .text()
            .await?,
    )
}

async fn has_metric(cp: &Node, name: &str, end: &str) -> Result<()> {
    let has = |all: String| {
        all.lines()
            .any(|line| line.starts_with(name) && line.ends_with(end))
    };
    wait_until(&format!("{name}…{end}"), WAIT_LIMIT, || async {
        diagnostics(cp, "/metrics").await.is_ok_and(has)
    })
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_zone_that_loses_its_exemption_or_signing_key_is_shown_as_down_with_a_command_that_works()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut global = Global::start(
        dir.path(),
        &[
            (EXEMPT, "west=127.0.0.0/8"),
            ("KUMA_DIAGNOSTICS_DEBUG_ENDPOINTS", "true"),
        ],
    )
    .await?;
    let address = format!("grpcs://127.0.0.1:{}", global.kds_port);
    let ca = global.ca_file().await?;
    let token = dir.path().join("token");
    fs::write(&token, "")?;
    let env = [
        (ADDRESS, address.as_str()),
        (CA_FILE, &ca),
        (
            "KUMA_MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH",
            token.to_str().unwrap(),
        ),
    ];
    let zone = Zone::start(dir.path(), "west", &env).await?;
    let checks = async |global: &Global, connected: &str| {
        for cp in [&global.cp, &zone.cp] {
            has_metric(
                cp,
                "ikada_zone_connected",
                &format!("zone_name=\"west\"}} {connected}"),
            )
            .await?;
        }
        anyhow::Ok([
            exit_code(&global.cp, &["inspect", "zones", "--check"]).await,
            exit_code(&zone.cp, &["zone", "status", "--check"]).await,
        ])
    };
    assert_eq!(checks(&global, "1").await?, [Some(0); 2]);
    let tasks = diagnostics(&global.cp, "/debug/pprof/goroutine?debug=1").await?;
    assert!(
        tasks.contains("sync of zones") && !tasks.contains("DNS names"),
        "a global resolves no names: {tasks}"
    );
    shows(&global.cp, "/zone-insights/west", |insight| {
        insight["subscriptions"][0]["config"]
            .as_str()
            .is_some_and(|c| !c.contains("postgres"))
    })
    .await?;

    global.cp.process.kill();
    global.cp.set(EXEMPT, "west=192.0.2.0/24,east=127.0.0.1");
    global.cp.restart().await?;
    let is_refused = |insight: &Value| {
        insight["sync"]["error"]
            .to_string()
            .contains("does not exempt this zone at the source address 127.0.0.1")
    };
    shows(&global.cp, "/zone-insights/west", |insight| {
        is_refused(insight) && insight["sync"]["errorSince"].is_string()
    })
    .await?;
    assert_eq!(checks(&global, "0").await?, [Some(3); 2]);

    let follow_advice = async || {
        let shown = ikadactl(&global.cp, &["inspect", "zones"]).await?;
        let command = shown
            .split('`')
            .find_map(|quoted| quoted.strip_prefix("ikadactl "))
            .context("a command")?;
        fs::write(
            &token,
            ikadactl(&global.cp, &command.split(' ').collect::<Vec<_>>()).await?,
        )?;
        checks(&global, "1").await
    };
    assert_eq!(follow_advice().await?, [Some(0); 2]);

    let key = ikadactl(&global.cp, &["generate", "signing-key"]).await?;
    global
        .cp
        .api
        .apply(&json!({
            "type": "GlobalSecret",
            "name": "zone-token-signing-key-1",
            "data": key.trim(),
        }))
        .await?;
    shows(&global.cp, "/zone-insights/west", |insight| {
        insight["sync"]["error"]
            .to_string()
            .contains("its signing key was replaced")
    })
    .await?;
    assert_eq!(checks(&global, "0").await?, [Some(3); 2]);
    assert_eq!(follow_advice().await?, [Some(0); 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_in_the_way_to_the_global_is_named() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let plain = [("KUMA_MULTIZONE_GLOBAL_KDS_TLS_ENABLED", "false")];
    let second = dir.path().join("second");
    let (global, other, zone) = tokio::try_join!(
        Global::start(dir.path(), &[]),
        Global::start(&second, &plain),
        Zone::start(dir.path(), "west", &[])
    )?;
    let closing = TcpListener::bind("127.0.0.1:0").await?;
    let closing_port = closing.local_addr()?.port();
    let _closes = AbortOnDropHandle::new(tokio::spawn(async move {
        while closing.accept().await.is_ok() {}
    }));
    // The global without TLS has no CA, so the zone's own stands for that of another global.
    let zone_ca = zone.cp.data().join("tls/kuma-cp.crt");
    wait_until("the zone has its CA", WAIT_LIMIT, || async {
        zone_ca.exists()
    })
    .await?;
    let ca = fs::read_to_string(global.ca_file().await?)?;
    let other_ca = fs::read_to_string(zone_ca)?;
    let token = global.token("west", "cp").await?;
    let other_token = other.token("west", "cp").await?;
    for (scheme, port, ca, token, wanted) in [
        (
            "grpc",
            global.kds_port,
            ca.as_str(),
            &token,
            "write grpcs://",
        ),
        ("grpcs", other.kds_port, &ca, &token, "not use TLS"),
        (
            "grpcs",
            global.kds_port,
            &other_ca,
            &token,
            "leads to another global",
        ),
        (
            "grpcs",
            global.kds_port,
            &ca,
            &other_token,
            "the token is from another global",
        ),
        ("grpcs", closing_port, &ca, &token, "load balancer"),
        ("grpc", closing_port, &ca, &token, "load balancer"),
        (
            "grpc",
            global.cp.api.port,
            &ca,
            &token,
            "does not serve gRPC",
        ),
        ("grpcs", zone.cp.ports.dp, "", &token, "does not serve KDS"),
    ] {
        let access = json!({
            "addresses": [format!("{scheme}://127.0.0.1:{port}")],
            "caPem": ca,
            "skipVerify": ca.is_empty(),
            "token": token,
        });
        let answer = zone
            .cp
            .api
            .request("POST", "/zone/probe", Some(&json!({"global": access})))
            .await?;
        assert!(
            answer.json()?["items"][0]["error"]
                .as_str()
                .is_some_and(|error| error.contains(wanted)),
            "{wanted}: {}",
            answer.text
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_is_not_sent_is_named_at_the_write_and_by_its_zone() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let zone = global.zone(dir.path(), "west", &[]).await?;
    let mut copy = permission("Deny");
    let file = dir.path().join("copy.yaml");
    copy["name"] = "copy".into();
    copy["labels"] = json!({"kuma.io/display-name": "all"});
    fs::write(&file, copy.to_string())?;
    global.cp.api.apply(&permission("Allow")).await?;
    let mut apply = tokio::process::Command::new(program("ikadactl")?);
    let printed = apply
        .args([
            "--no-config",
            "--address",
            &api_url(&global.cp),
            "apply",
            "-f",
        ])
        .arg(file)
        .output()
        .await?;
    assert!(
        String::from_utf8_lossy(&printed.stderr).contains("so copy is not synced"),
        "{printed:?}"
    );
    has_metric(
        &global.cp,
        "ikada_zone_unsynced_resources",
        "reason=\"not_sent\"} 1",
    )
    .await?;
    assert!(
        ikadactl(&global.cp, &["inspect", "zones"])
            .await?
            .contains("not sent: MeshTrafficPermission \"copy\"")
    );
    ikadactl(&global.cp, &["delete", "meshtrafficpermission", "copy"]).await?;
    has_metric(
        &global.cp,
        "ikada_zone_unsynced_resources",
        "reason=\"not_sent\"} 0",
    )
    .await?;

    zone.cp.api.apply(&dataplane("web", 80, 8080, &[])?).await?;
    shows(&global.cp, "/dataplanes", |all| all["total"] == 1).await?;
    for command in ["get", "inspect"] {
        let failed = ikadactl(&global.cp, &[command, "dataplane", "web"])
            .await
            .unwrap_err()
            .to_string();
        assert!(failed.contains("did you mean west/web?"), "{failed}");
    }
    Ok(())
}

/// Relays connections to `port`. What the client sends goes at 12 kB/s.
async fn relay_slowly(listener: TcpListener, port: u16) -> Result<()> {
    loop {
        let (mut from_zone, mut to_zone) = listener.accept().await?.0.into_split();
        let (mut from_global, mut to_global) =
            TcpStream::connect(("127.0.0.1", port)).await?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_global, &mut to_zone).await });
        tokio::spawn(async move {
            let mut chunk = [0; 1200];
            while let Ok(read @ 1..) = from_zone.read(&mut chunk).await
                && to_global.write_all(&chunk[..read]).await.is_ok()
            {
                tokio::time::sleep(Duration::from_secs_f64(read as f64 / 12_000.0)).await;
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_upload_that_takes_longer_than_every_timeout_arrives_on_one_connection() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let mut zone = global
        .zone(
            dir.path(),
            "west",
            &[("KUMA_MULTIZONE_ZONE_KDS_MSG_SEND_TIMEOUT", "5s")],
        )
        .await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    zone.cp.process.kill();
    zone.cp.set(
        ADDRESS,
        &format!("grpcs://127.0.0.1:{}", listener.local_addr()?.port()),
    );
    zone.cp.restart().await?;
    // 200 kB of hexadecimal digits are one message of more than 100 kB after gzip.
    let mut noise = std::iter::successors(Some(1_u128), |x| {
        Some(
            x.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645)
                .wrapping_add(1),
        )
    });
    let mut text = || {
        noise
            .by_ref()
            .take(3)
            .map(|x| format!("{:016x}", x >> 64))
            .collect::<String>()
    };
    for i in 0..40 {
        let mut proxy = dataplane("web", 80, 8080, &[])?;
        proxy["name"] = format!("web-{i}").into();
        proxy["labels"] = (0..50).map(|_| (text(), text())).collect();
        zone.cp.api.apply(&proxy).await?;
    }
    let _relay = AbortOnDropHandle::new(tokio::spawn(relay_slowly(listener, global.kds_port)));
    shows(&global.cp, "/dataplanes?size=1", |all| all["total"] == 40).await?;
    let log = zone.cp.process.output() + &global.cp.process.output();
    assert!(
        !log.contains("has sent nothing") && !log.contains("has stalled"),
        "{log}"
    );
    Ok(())
}
