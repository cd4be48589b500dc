//! Links between real control planes.

use anyhow::Result;
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use hyper::{Request, body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_enroll::Invitation;
use ikada_harness::{
    Global, Node, Traffic, WAIT_LIMIT, Wait, Zone, answers, api_url,
    apps::App,
    cluster, envoy, free_port, ikadactl,
    resources::{dataplane, mesh, outbound, permission},
    shows, wait_until,
};
use ikada_pki::token::unverified_claims;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use tonic::{body::Body, transport::Endpoint};
use tower::ServiceExt;

const ADDRESS: &str = "KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS";
const OPEN: [(&str, &str); 2] = [
    ("KUMA_MULTIZONE_GLOBAL_KDS_TLS_ENABLED", "false"),
    ("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
];
const SERVICES: &str = "/meshes/default/meshservices";

fn plain(port: u16) -> String {
    format!("grpc://127.0.0.1:{port}")
}

/// Waits until a field of `sync` in a ZoneInsight has this in it.
async fn tells(cp: &Node, zone: &str, field: &str, text: &str) -> Result<Duration> {
    shows(cp, &format!("/zone-insights/{zone}"), |insight| {
        insight["sync"][field].to_string().contains(text)
    })
    .await
}

async fn has(cp: &Node, path: &str, total: u64) -> Result<Duration> {
    shows(cp, path, |list| list["total"] == total).await
}

/// A permission that is written on the global arrives.
async fn follows(global: &Node, zone: &Node, action: &str) -> Result<Duration> {
    wait_until("the global writes", WAIT_LIMIT, || async {
        global.api.apply(&permission(action)).await.is_ok()
    })
    .await?;
    shows(zone, "/meshes/default/meshtrafficpermissions", |list| {
        list["items"][0]["spec"]["from"][0]["default"]["action"] == action
    })
    .await
}

async fn metrics(cp: &Node) -> Result<String> {
    Ok(
        reqwest::get(format!("http://127.0.0.1:{}/metrics", cp.ports.diagnostics))
            .await?
            .text()
            .await?,
    )
}

/// Passes calls on without the headers by which Ikadas know each other: each takes the other for
/// Kuma.
async fn as_kuma(global: &Global) -> Result<(String, AbortOnDropHandle<()>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = plain(listener.local_addr()?.port());
    let channel = Endpoint::new(format!("http://127.0.0.1:{}", global.kds_port))?.connect_lazy();
    let pass = move |mut request: Request<Incoming>| {
        assert_eq!(request.headers()["grpc-encoding"], "gzip");
        request.headers_mut().remove("ikada-cluster");
        let answered = channel.clone().oneshot(request.map(Body::new));
        async {
            let mut response = answered.await?;
            response.headers_mut().remove("features");
            Ok::<_, tonic::transport::Error>(response)
        }
    };
    let relay = tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(tcp), service_fn(pass.clone())),
            );
        }
    });
    Ok((address, AbortOnDropHandle::new(relay)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_appears_is_disabled_replaced_renamed_and_deleted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let second = dir.path().join("second");
    let dir = dir.path();
    let global = Global::start(dir, &[]).await?;
    global.cp.api.apply(&mesh()).await?;
    let (east, mut west) =
        tokio::try_join!(global.zone(dir, "east", &[]), global.zone(dir, "west", &[]))?;
    west.cp.api.apply(&dataplane("web", 80, 8080, &[])?).await?;
    has(&east.cp, SERVICES, 1).await?;
    for enabled in [false, true] {
        global
            .cp
            .api
            .apply(&json!({"type": "Zone", "name": "west", "enabled": enabled}))
            .await?;
        has(&east.cp, SERVICES, enabled.into()).await?;
    }
    assert!(
        global
            .cp
            .api
            .request("DELETE", "/zones/west", None)
            .await?
            .text
            .contains("still connected")
    );

    let link = global.link(dir, "west").await?;
    let namesake = Zone::start(
        &second,
        "west",
        &link
            .iter()
            .map(|(key, value)| (*key, value.as_str()))
            .collect::<Vec<_>>(),
    )
    .await?;
    tells(&global.cp, "west", "namesake", "two clusters have the name").await?;
    tells(&namesake.cp, "west", "error", "two clusters have the name").await?;
    west.cp.process.kill();
    tells(&global.cp, "west", "held", "replaced or restored").await?;
    tells(&namesake.cp, "west", "error", "ikadactl zone confirm west").await?;
    assert_eq!(east.cp.api.get(SERVICES).await?.json()?["total"], 1);
    ikadactl(&global.cp, &["zone", "confirm", "west", "--yes"]).await?;
    has(&east.cp, SERVICES, 0).await?;
    has(&namesake.cp, "/meshes", 1).await?;
    namesake
        .cp
        .api
        .apply(&dataplane("other", 80, 8080, &[])?)
        .await?;
    has(&east.cp, SERVICES, 1).await?;

    drop(namesake);
    fs::rename(second.join("west"), second.join("north"))?;
    let _north = global.zone(&second, "north", &[]).await?;
    tells(&global.cp, "north", "formerName", "west").await?;
    shows(&global.cp, "/zone-insights/west", |insight| {
        insight["sync"]["error"].is_string()
    })
    .await?;
    ikadactl(&global.cp, &["delete", "zone", "west"]).await?;
    for (cp, path) in [(&east.cp, SERVICES), (&global.cp, "/dataplanes")] {
        shows(cp, path, |list| {
            list["total"] == 1 && list["items"][0]["labels"]["kuma.io/zone"] == "north"
        })
        .await?;
    }
    tells(&global.cp, "north", "formerName", "null")
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_the_link_and_the_next_token_is_read_without_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let file = dir.path().join("east.token");
    let east = global.zone(dir.path(), "east", &[]).await?;
    let claims: Value = serde_json::from_slice(
        &URL_SAFE_NO_PAD.decode(fs::read_to_string(&file)?.split('.').nth(1).unwrap())?,
    )?;
    let data = STANDARD.encode(claims["jti"].as_str().unwrap());
    global
        .cp
        .api
        .apply(&json!({"type": "GlobalSecret", "name": "zone-token-revocations", "data": data}))
        .await?;
    tells(&east.cp, "east", "error", "token is revoked").await?;
    for (token, error) in [
        (String::new(), "a token is required"),
        (
            global.token("west", "cp").await?,
            "is different than in token",
        ),
        (
            global.token("east", "ingress").await?,
            "out of token's scope",
        ),
    ] {
        fs::write(&file, token)?;
        tells(&east.cp, "east", "error", error).await?;
    }
    fs::write(&file, global.token("east", "cp").await?)?;
    follows(&global.cp, &east.cp, "Allow").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_zone_stays_away_until_it_has_a_new_token() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // Only this setting allows the deletion of a zone that is connected.
    let global = Global::start(dir.path(), &[("KUMA_STORE_UNSAFE_DELETE", "true")]).await?;
    let file = dir.path().join("east.token");
    let mut east = global.zone(dir.path(), "east", &[]).await?;
    let first_token = fs::read_to_string(&file)?;
    fs::write(&file, global.token("east", "cp").await?)?;
    east.cp.process.kill();
    east.cp.restart().await?;
    follows(&global.cp, &east.cp, "Deny").await?;

    ikadactl(&global.cp, &["delete", "zone", "east"]).await?;

    tells(&east.cp, "east", "error", "token is revoked").await?;
    let revoked = ikadactl(&global.cp, &["token", "list"]).await?;
    let first_id = &unverified_claims(&first_token).unwrap()["jti"];
    assert!(revoked.contains(first_id.as_str().unwrap()), "{revoked}");
    assert_eq!(global.cp.api.get("/zones").await?.json()?["total"], 0);

    fs::write(&file, global.token("east", "cp").await?)?;
    follows(&global.cp, &east.cp, "Allow").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_outlives_its_first_token_and_a_restart_until_the_id_is_revoked() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let file = dir.path().join("east.token");
    let mut east = global.zone(dir.path(), "east", &[]).await?;
    let request = json!({"type": "zone", "name": "east", "validFor": "4s", "renewFor": "1h"});
    let mut claims = Value::Null;
    let wait = Wait::new("the zone renews its token", WAIT_LIMIT).every(Duration::from_secs(5));
    // On a slow machine a token can expire before the zone has used it.
    while !east
        .cp
        .process
        .output()
        .contains("renewed the zone's token")
    {
        let made = global
            .cp
            .api
            .request("POST", "/enrollments", Some(&request))
            .await?
            .json()?;
        let Invitation::Zone(invitation) = Invitation::decode(made["token"].as_str().unwrap())?
        else {
            panic!("{made}")
        };
        claims = unverified_claims(&invitation.token).unwrap();
        fs::write(&file, invitation.token)?;
        wait.retry(&east.cp.process.output()).await?;
    }
    east.cp.process.kill();
    east.cp.restart().await?;
    follows(&global.cp, &east.cp, "Deny").await?;
    let data = STANDARD.encode(claims["jti"].as_str().unwrap());
    global
        .cp
        .api
        .apply(&json!({"type": "GlobalSecret", "name": "zone-token-revocations", "data": data}))
        .await?;
    tells(&east.cp, "east", "error", "token is revoked")
        .await
        .map(drop)
}

/// The steps of "Move from Kuma" for a zone that goes back.
#[tokio::test(flavor = "multi_thread")]
async fn a_kuma_gets_its_zone_back_with_an_exemption_and_a_confirmation() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(
        dir.path(),
        &[
            OPEN[0],
            (
                "KUMA_MULTIZONE_GLOBAL_KDS_AUTH_EXEMPT_ZONES",
                "west=127.0.0.0/8",
            ),
        ],
    )
    .await?;
    global.cp.api.apply(&mesh()).await?;
    let (address, _relay) = as_kuma(&global).await?;
    let mut kuma = Zone::start(&dir.path().join("kuma"), "west", &[(ADDRESS, &address)]).await?;
    follows(&global.cp, &kuma.cp, "Allow").await?;
    let ca_key = "/meshes/default/secrets/default.ca-builtin-key-ca-1";
    shows(&kuma.cp, ca_key, |secret| secret["data"].is_string()).await?;

    let mut ikada = Zone::start(dir.path(), "west", &[]).await?;
    let kuma_api = api_url(&kuma.cp);
    let global_api = api_url(&global.cp);
    ikadactl(&ikada.cp, &["migrate", "--from", &kuma_api, "--prune"]).await?;
    kuma.cp.process.kill();
    let is_offline = |insight: &Value| {
        insight["subscriptions"]
            .as_array()
            .is_some_and(|all| all.iter().all(|s| s["disconnectTime"].is_string()))
    };
    shows(&global.cp, "/zone-insights/west", is_offline).await?;
    ikadactl(
        &ikada.cp,
        &[
            "zone",
            "join",
            "--global",
            &global_api,
            "--sync-address",
            &plain(global.kds_port),
            "--yes",
        ],
    )
    .await?;
    follows(&global.cp, &ikada.cp, "Deny").await?;
    // The name belongs to the cluster only once the stream towards the global has stored something.
    let web = dataplane("web", 80, 8080, &[])?;
    ikada.cp.api.apply(&web).await?;
    has(&global.cp, "/dataplanes", 1).await?;

    ikada.cp.process.kill();
    kuma.cp.restart().await?;
    tells(&global.cp, "west", "held", "a Kuma").await?;
    ikadactl(&global.cp, &["zone", "confirm", "west", "--yes"]).await?;
    follows(&global.cp, &kuma.cp, "Deny").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_with_a_mesh_does_not_sync_for_an_address_alone() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (global, alone) = tokio::try_join!(
        Global::start(dir.path(), &OPEN),
        Zone::start(dir.path(), "east", &[])
    )?;
    alone
        .cp
        .api
        .apply(&json!({"type": "Mesh", "name": "own"}))
        .await?;
    drop(alone);
    let east = Zone::start(dir.path(), "east", &[(ADDRESS, &plain(global.kds_port))]).await?;
    tells(&east.cp, "east", "error", "ikadactl zone join").await?;
    has(&east.cp, "/meshes", 2).await?;
    has(&global.cp, "/zones", 0).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn over_the_protocol_of_kuma_a_stall_is_named_and_mends_itself() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(
        dir.path(),
        &[
            OPEN[0],
            OPEN[1],
            ("KUMA_MULTIZONE_GLOBAL_KDS_MSG_SEND_TIMEOUT", "3s"),
        ],
    )
    .await?;
    let (address, _relay) = as_kuma(&global).await?;
    let east = Zone::start(dir.path(), "east", &[(ADDRESS, &address)]).await?;
    tells(&global.cp, "east", "protocol", "kuma").await?;
    has(&east.cp, "/meshes", 1).await?;
    east.cp.api.apply(&dataplane("web", 80, 8080, &[])?).await?;
    has(&global.cp, "/dataplanes", 1).await?;
    // A zone of Kuma counts no services itself: after the first, empty response it gets what the
    // global has counted.
    let is_counted = |all: String| {
        all.lines()
            .any(|l| l.contains("\"ServiceInsight\",confirmation=\"ACK\"") && !l.ends_with(" 1"))
    };
    wait_until("a ServiceInsight", WAIT_LIMIT, || async {
        metrics(&global.cp).await.is_ok_and(is_counted)
    })
    .await?;

    east.cp.process.signal(Signal::SIGSTOP)?;
    global.cp.api.apply(&permission("Deny")).await?;
    tells(
        &global.cp,
        "east",
        "error",
        "no answer to MeshTrafficPermission \\\"all-",
    )
    .await?;
    assert!(
        metrics(&global.cp)
            .await?
            .contains("ikada_kds_stalls_total{")
    );
    east.cp.process.signal(Signal::SIGCONT)?;
    follows(&global.cp, &east.cp, "Deny").await?;

    let _namesake = Zone::start(&dir.path().join("second"), "east", &[(ADDRESS, &address)]).await?;
    tells(&global.cp, "east", "namesake", "alternate")
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_global_sends_kuma_nothing_until_it_is_confirmed() -> Result<()> {
    const PERMISSIONS: &str = "/meshes/default/meshtrafficpermissions";
    let dir = tempfile::tempdir()?;
    let mut global = Global::start(dir.path(), &OPEN).await?;
    let (address, _relay) = as_kuma(&global).await?;
    let east = Zone::start(dir.path(), "east", &[(ADDRESS, &address)]).await?;
    has(&east.cp, "/meshes", 1).await?;
    east.cp.api.apply(&dataplane("web", 80, 8080, &[])?).await?;
    has(&global.cp, "/dataplanes", 1).await?;
    let backup = dir.path().join("backup").display().to_string();
    let data = global.cp.data().display().to_string();
    ikadactl(&global.cp, &["cluster", "snapshot", "save", &backup]).await?;
    follows(&global.cp, &east.cp, "Allow").await?;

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
    tells(&global.cp, "east", "withheld", "was restored").await?;
    shows(&global.cp, "/zone-insights/east", |insight| {
        insight["sync"]["behind"].as_u64() > Some(0)
    })
    .await?;
    assert!(
        ikadactl(&global.cp, &["inspect", "zones"])
            .await?
            .contains("sends nothing to Kuma")
    );
    assert_eq!(east.cp.api.get(PERMISSIONS).await?.json()?["total"], 1);
    ikadactl(&global.cp, &["zone", "confirm", "east", "--yes"]).await?;
    has(&east.cp, PERMISSIONS, 0).await?;
    tells(&global.cp, "east", "withheld", "null")
        .await
        .map(drop)
}

/// A cluster of three, each node with these settings and its own port for zones.
pub async fn three(dir: &Path, env: &[(&str, &str)], ports: [u16; 3]) -> Result<Vec<Node>> {
    let mut configs = Vec::new();
    for (n, port) in ports.iter().enumerate() {
        let member = cluster::member(dir, &format!("cp-{n}"))?.envs(env);
        configs.push(member.env("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", port.to_string()));
    }
    cluster::form(configs, 3).await
}

/// Takes out the node that holds the link.
async fn holder(nodes: &mut Vec<Node>) -> Result<Node> {
    let is_connected =
        |line: &str| line.starts_with("kds_zone_active_connections") && line.ends_with(" 2");
    let wait = Wait::new("a node has the KDS connection", WAIT_LIMIT);
    loop {
        for at in 0..nodes.len() {
            let text = tokio::time::timeout(WAIT_LIMIT, metrics(&nodes[at])).await??;
            if text.lines().any(is_connected) {
                return Ok(nodes.remove(at));
            }
        }
        wait.retry("").await?;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_link_moves_when_either_of_its_nodes_is_lost() -> Result<()> {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let ports = [free_port()?, free_port()?, free_port()?];
    let addresses = ports.map(plain).join(",");
    let of_global = [("KUMA_MODE", "global"), OPEN[0], OPEN[1]];
    let of_zone = [(ADDRESS, addresses.as_str())];
    let (mut global, mut zone) = tokio::try_join!(
        three(dirs[0].path(), &of_global, ports),
        three(dirs[1].path(), &of_zone, [0; 3])
    )?;
    follows(&global[0], &zone[0], "Allow").await?;
    holder(&mut zone).await?.process.kill();
    println!(
        "after the zone's leader: {:?}",
        follows(&global[0], &zone[0], "Deny").await?
    );
    // Its connection stays open, and nothing comes.
    let mut frozen = holder(&mut global).await?;
    frozen.process.signal(Signal::SIGSTOP)?;
    println!(
        "after the global's node: {:?}",
        follows(&global[0], &zone[0], "Allow").await?
    );
    frozen.process.kill();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_zone_without_its_majority_keeps_its_proxies_and_catches_up() -> Result<()> {
    let envoy = envoy();
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    global.cp.api.apply(&mesh()).await?;
    let link = global.link(dir.path(), "west").await?;
    let env: Vec<_> = link
        .iter()
        .map(|(key, value)| (*key, value.as_str()))
        .chain([("KUMA_MULTIZONE_ZONE_NAME", "west")])
        .collect();
    let mut others = three(dir.path(), &env, [0; 3]).await?;
    let zone = Zone {
        cp: others.remove(0),
        name: "west".to_owned(),
        dir: dir.path().to_owned(),
    };
    follows(&global.cp, &zone.cp, "Allow").await?;
    let app = App::start("web").await?;
    let port = free_port()?;
    let out = free_port()?;
    let _web = zone
        .sidecar(&envoy, &dataplane("web", port, app.port, &[])?)
        .await?;
    let _client = zone
        .sidecar(
            &envoy,
            &dataplane(
                "client",
                free_port()?,
                app.port,
                &[outbound(out, "west", "web", port)],
            )?,
        )
        .await?;
    answers(out, 20, |answer| answer.status == 200).await?;
    has(&global.cp, "/dataplanes", 2).await?;

    let traffic = Traffic::to(out);
    others.iter_mut().for_each(|node| node.process.kill());
    let is_offline = |insight: &Value| {
        insight["subscriptions"]
            .as_array()
            .is_some_and(|all| all.iter().all(|s| s["disconnectTime"].is_string()))
    };
    shows(&global.cp, "/zone-insights/west", is_offline).await?;
    global.cp.api.apply(&permission("Deny")).await?;
    assert!(
        zone.cp
            .api
            .apply(&dataplane("late", 8080, 80, &[])?)
            .await
            .is_err(),
        "nothing is written without a majority"
    );
    let (sent, failed) = traffic.end().await?;
    assert!(failed.is_empty(), "of {sent}: {failed:?}");
    has(&global.cp, "/dataplanes", 2).await?;

    others[0].restart().await?;
    answers(out, 20, |answer| answer.status != 200).await?;
    follows(&global.cp, &zone.cp, "Allow").await?;
    answers(out, 20, |answer| answer.status == 200).await
}
