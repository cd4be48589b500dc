//! `make demo-zones`: a global and two zones with real Envoys, traffic between the zones, and what
//! happens when parts die. Everything runs on free ports of this machine and ends with the demo.

use anyhow::{Result, ensure};
use ikada_demo::{fact, step};
use ikada_harness::{
    Global, Traffic, WAIT_LIMIT, answers,
    apps::{Answer, App},
    free_port, ikadactl,
    resources::{self, dataplane, outbound, permission},
    shows, wait_until,
};
use serde_json::json;
use std::{
    path::Path,
    process::ExitCode,
    time::{Duration, Instant},
};

/// Requests in a row after which a change counts as settled.
const SETTLED: usize = 100;
/// How long the global stays dead.
const OUTAGE: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> ExitCode {
    ikada_demo::main(story).await
}

fn from(zone: &str) -> impl Fn(&Answer) -> bool {
    move |answer| answer.status == 200 && answer.app == zone
}

/// Writes a permission on the global and waits until requests get this status.
async fn permit(global: &Global, action: &str, port: u16, status: u16) -> Result<()> {
    let start = Instant::now();
    global.cp.api.apply(&permission(action)).await?;
    answers(port, 1, |answer| answer.status == status).await?;
    fact(&format!(
        "{action}: the client in east gets its first {status} from west {} ms after the write \
         began",
        start.elapsed().as_millis()
    ));
    answers(port, SETTLED, |answer| answer.status == status).await
}

async fn show(global: &Global, command: &str, wanted: impl Fn(&&str) -> bool) -> Result<()> {
    fact(&format!("$ ikadactl {command}"));
    ikadactl(&global.cp, &command.split(' ').collect::<Vec<_>>())
        .await?
        .lines()
        .filter(wanted)
        .for_each(fact);
    Ok(())
}

async fn outage(global: &mut Global, port: u16) -> Result<()> {
    let traffic = Traffic::to(port);
    global.cp.process.kill();
    tokio::time::sleep(OUTAGE).await;
    let start = Instant::now();
    global.cp.restart().await?;
    let instance = global.cp.api.get("/").await?.json()?["instanceId"].clone();
    for zone in ["east", "west"] {
        let path = format!("/zones/{zone}/_overview");
        shows(&global.cp, &path, |z| {
            z["zoneInsight"]["kdsStreams"]["globalToZone"]["globalInstanceId"] == instance
        })
        .await?;
    }
    fact(&format!(
        "started again after {OUTAGE:?}; both zones are back {} ms later",
        start.elapsed().as_millis()
    ));
    let (sent, failed) = traffic.end().await?;
    fact(&format!(
        "{sent} requests from east to west meanwhile, {} failed",
        failed.len()
    ));
    ensure!(
        failed.is_empty(),
        "requests failed while the global was away: {failed:?}"
    );
    Ok(())
}

async fn story(dir: &Path, envoy: &Path) -> Result<()> {
    step("1. A global and the zones east and west, each on its own embedded store");
    let start = Instant::now();
    let mut global = Global::start(dir, &[]).await?;
    global.cp.api.apply(&resources::mesh()).await?;
    global.cp.api.apply(&permission("Allow")).await?;
    let (east, west) =
        tokio::try_join!(global.zone(dir, "east", &[]), global.zone(dir, "west", &[]))?;
    fact(&format!(
        "after {} ms both zones have dialled the global (TLS, a token each) and have its mesh and \
         CA",
        start.elapsed().as_millis()
    ));

    step("2. A client in east calls a server in west");
    let in_west = App::start("west").await?;
    let in_east = App::start("east").await?;
    let own = App::start("client").await?;
    let port = free_port()?;
    let to_west = free_port()?;
    let to_nearest = free_port()?;
    let web = json!({"kuma.io/display-name": "web"});
    let nearest = json!({
        "port": to_nearest,
        "backendRef": {"kind": "MeshMultiZoneService", "labels": web, "port": port},
    });
    let start = Instant::now();
    let _ingress = west.ingress(&global, envoy, "ingress").await?;
    let _server = west
        .sidecar(envoy, &dataplane("web", port, in_west.port, &[])?)
        .await?;
    let _client = east
        .sidecar(
            envoy,
            &dataplane(
                "client",
                free_port()?,
                own.port,
                &[outbound(to_west, "west", "web", port), nearest],
            )?,
        )
        .await?;
    answers(to_west, 1, from("west")).await?;
    fact(&format!(
        "client → Envoy → mTLS → ingress of west → Envoy → web: answered {} ms after the proxies \
         were started",
        start.elapsed().as_millis()
    ));
    show(&global, "inspect zones", |_| true).await?;
    show(&global, "inspect dataplane west/web --type stats", |line| {
        line.contains("ssl.handshake") && line.contains(&port.to_string())
    })
    .await?;

    step("3. A MeshTrafficPermission, written on the global, denies it and allows it again");
    permit(&global, "Deny", to_west, 403).await?;
    permit(&global, "Allow", to_west, 200).await?;

    step("4. The global is killed with -9 while requests go on");
    outage(&mut global, to_west).await?;

    step("5. web lives in both zones, dies in east, and west takes over");
    let mut second = dataplane("web", port, in_east.port, &[])?;
    second["networking"]["address"] = json!("127.0.0.3");
    let mut second = east.sidecar(envoy, &second).await?;
    // Clients avoid for a while an instance that they have called before it listened.
    wait_until("web listens in east", WAIT_LIMIT, || async {
        tokio::net::TcpStream::connect(("127.0.0.3", port))
            .await
            .is_ok()
    })
    .await?;
    let spec = json!({
        "selector": {"meshService": {"matchLabels": web}},
        "ports": [{"port": port, "appProtocol": "http"}],
    });
    global
        .cp
        .api
        .apply(&json!({
            "type": "MeshMultiZoneService",
            "mesh": "default",
            "name": "web",
            "spec": spec,
        }))
        .await?;
    answers(to_nearest, SETTLED, from("east")).await?;
    fact(&format!(
        "a MeshMultiZoneService joins the two; {SETTLED} of {SETTLED} requests stay in the \
         client's own zone"
    ));
    let traffic = Traffic::to(to_nearest);
    let start = Instant::now();
    second.process.kill();
    answers(to_nearest, 1, from("west")).await?;
    fact(&format!(
        "the proxy of web in east is killed with -9; west answers {} ms later",
        start.elapsed().as_millis()
    ));
    answers(to_nearest, SETTLED, from("west")).await?;
    let (sent, failed) = traffic.end().await?;
    fact(&format!(
        "{sent} requests meanwhile, {} failed",
        failed.len()
    ));
    Ok(())
}
