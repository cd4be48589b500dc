//! Calls to zones whose ingresses accept no connection, and dial out instead.

mod balancer;
mod echo;
mod ingress;
mod sites;

use super::traffic::{in_mesh, port};
use anyhow::{Context, Result};
use balancer::{Balancer, first_record};
use echo::{Call, NewCalls, all_pass};
use ikada_harness::{Node, WAIT_LIMIT, Wait, answers, ctl, ikadactl, resources::permission, shows};
use ingress::{Entrance, Ingress, own_address};
use nix::sys::resource::{Resource, getrlimit};
use serde_json::{Value, json};
use sites::Sites;
use std::{net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

/// More calls than an ingress has idle tunnels, so that some need a new one.
const MANY_CALLS: usize = 40;
/// What a flood may add to the memory of an ingress's Envoy and tunnel process.
const FLOOD_MEMORY_KIB: u64 = 64 * 1024;
const COMMAND_PAUSE: Duration = Duration::from_millis(500);

/// Runs a command until its answer is `wanted`.
async fn ask_until(node: &Node, command: &[&str], wanted: impl Fn(&Value) -> bool) -> Result<()> {
    let wait = Wait::new(&format!("the answer of {command:?}"), WAIT_LIMIT).every(COMMAND_PAUSE);
    loop {
        let output = ctl(Some(node), &[command, &["-o", "json"]].concat()).await;
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if !answer.is_null() && wanted(&answer) {
            return Ok(());
        }
        let error = String::from_utf8_lossy(&output.stderr);
        wait.retry(&format!("{answer:#}{error}")).await?;
    }
}

async fn wait_for_verdict(node: &Node, service: &str, verdict: &str) -> Result<()> {
    let why = ["why", "cloud/web", service];
    ask_until(node, &why, |it| it["calls"][0]["verdict"] == verdict).await
}

fn has_tunnel_finding(report: &Value) -> bool {
    let checks = report["checks"].as_array().into_iter().flatten();
    checks
        .filter_map(|check| check["findings"].as_array())
        .flatten()
        .any(|finding| finding["id"].to_string().contains("tunnel"))
}

/// The connections of a flood that are open at a time. They fit into 1,024 files, and take at most
/// half of the handshakes that a tunnel process allows with this machine's hard limit.
fn flood_width() -> u64 {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    (hard / 128).min(300)
}

/// Sends bytes to an ingress, and waits until it ends the connection.
async fn send_until_refused(ingress: SocketAddr, bytes: &[u8]) -> Result<()> {
    let mut stream = TcpStream::connect(ingress).await?;
    // It may reset the connection at any time.
    stream.write_all(bytes).await.ok();
    timeout(WAIT_LIMIT, stream.read_to_end(&mut Vec::new()))
        .await
        .map(drop)
        .context("the ingress keeps the connection")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_zone_serves_allowed_calls_until_its_ingress_is_revoked() {
    let sites = Sites::start().await.unwrap();
    let global = &sites.global.cp;
    let (cloud, site) = tokio::try_join!(sites.zone("cloud"), sites.zone("site")).unwrap();
    let [to_web, to_echo] = [port(), port()];
    let outbounds = [sites.to_web(to_web, "site"), sites.to_echo(to_echo, "site")];
    let (_open, closed, _client, _server) = tokio::try_join!(
        sites.ingress(&cloud, Entrance::Open),
        sites.ingress(&site, Entrance::Closed),
        sites.workload(&cloud, &outbounds),
        sites.workload(&site, &[]),
    )
    .unwrap();

    answers(to_web, 3, |it| it.app == "site").await.unwrap();
    wait_for_verdict(global, "site/web", "allowed")
        .await
        .unwrap();
    ask_until(global, &["check"], |it| !has_tunnel_finding(it))
        .await
        .unwrap();

    global.api.apply(&permission("Deny")).await.unwrap();
    answers(to_web, 3, |it| it.status == 403).await.unwrap();
    wait_for_verdict(global, "site/web", "denied")
        .await
        .unwrap();

    global.api.apply(&permission("Allow")).await.unwrap();
    let call = Call::wait_and_open(to_echo).await.unwrap();
    let token = closed.token_file();
    let revoke = ["token", "revoke", "--file", token.to_str().unwrap()];
    ikadactl(global, &revoke).await.unwrap();

    call.wait_until_closed().await.unwrap();
    answers(to_web, 3, |it| it.status == 503).await.unwrap();
    wait_for_verdict(global, "site/web", "unreachable")
        .await
        .unwrap();
    ask_until(global, &["check"], has_tunnel_finding)
        .await
        .unwrap();
}

/// The outbounds of one zone's client.
struct Outbounds {
    /// To the `web` of each zone.
    web: [u16; 3],
    nearest_web: u16,
    /// To `echo-south`, as a MeshService and by its tag.
    echo: u16,
    legacy_echo: u16,
}

impl Outbounds {
    const ZONES: [&str; 3] = ["cloud", "north", "south"];

    fn free() -> Outbounds {
        Outbounds {
            web: [port(), port(), port()],
            nearest_web: port(),
            echo: port(),
            legacy_echo: port(),
        }
    }

    fn resources(&self, sites: &Sites) -> Vec<Value> {
        let nearest = json!({
            "kind": "MeshMultiZoneService",
            "labels": {"kuma.io/display-name": "web"},
            "port": sites.web_port,
        });
        let mut all = vec![
            json!({"port": self.nearest_web, "backendRef": nearest}),
            json!({"port": self.legacy_echo, "tags": {"kuma.io/service": "echo-south"}}),
            sites.to_echo(self.echo, "south"),
        ];
        let by_zone = self.web.into_iter().zip(Self::ZONES);
        all.extend(by_zone.map(|(local, zone)| sites.to_web(local, zone)));
        all
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn two_closed_zones_and_an_open_one_reach_each_other_by_every_name() {
    let sites = Sites::start().await.unwrap();
    let everywhere = json!({
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}},
        "ports": [{"port": sites.web_port, "appProtocol": "http"}],
    });
    let everywhere = in_mesh("MeshMultiZoneService", "web", everywhere);
    sites.global.cp.api.apply(&everywhere).await.unwrap();
    let (cloud, north, south) = tokio::try_join!(
        sites.zone("cloud"),
        sites.zone("north"),
        sites.zone("south")
    )
    .unwrap();
    let outbounds = [(); 3].map(|()| Outbounds::free());
    let resources = outbounds.each_ref().map(|it| it.resources(&sites));
    let (in_cloud, in_north, in_south, _cloud_edge, _north_edge, _south_edge) = tokio::try_join!(
        sites.workload(&cloud, &resources[0]),
        sites.workload(&north, &resources[1]),
        sites.workload(&south, &resources[2]),
        sites.ingress(&cloud, Entrance::Open),
        sites.ingress(&north, Entrance::Closed),
        sites.ingress(&south, Entrance::Closed),
    )
    .unwrap();

    for (client, own_zone) in outbounds.iter().zip(Outbounds::ZONES) {
        for (local, zone) in client.web.into_iter().zip(Outbounds::ZONES) {
            answers(local, 10, |it| it.app == zone).await.unwrap();
        }
        answers(client.nearest_web, 10, |it| it.app == own_zone)
            .await
            .unwrap();
    }

    let [from_cloud, from_north, _] = &outbounds;
    for client in [from_cloud, from_north] {
        Call::wait_and_open(client.legacy_echo).await.unwrap();
        Call::wait_and_open(client.echo).await.unwrap();
        in_south.echo.check_endings(client.echo).await.unwrap();
    }

    // One name now leads through the same ingress to two closed zones.
    drop(in_cloud.web);
    for zone in ["north", "south"] {
        answers(from_cloud.nearest_web, 1, |it| it.app == zone)
            .await
            .unwrap();
    }
    drop(in_north.web);
    for client in [from_cloud, from_north] {
        answers(client.nearest_web, 10, |it| it.app == "south")
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "soak"]
async fn calls_outlast_the_loss_of_any_ingress_and_of_all_control_planes() {
    let mut sites = Sites::start().await.unwrap();
    let (mut cloud, mut site) = tokio::try_join!(sites.zone("cloud"), sites.zone("site")).unwrap();
    let addresses = [(); 4].map(|()| own_address().unwrap());
    let balancer = Balancer::start(addresses[..2].to_vec()).await.unwrap();
    let behind = Entrance::Behind(balancer.address);
    let global = &sites.global;
    let to_echo = port();
    let outbounds = [sites.to_echo(to_echo, "site")];
    // An ingress that starts after a service has that in its first saved configuration.
    let _server = sites.workload(&site, &[]).await.unwrap();
    let has_services = |all: &Value| all["total"] == 2;
    shows(&site.cp, "/meshes/default/meshservices", has_services)
        .await
        .unwrap();
    let (open_1, open_2, closed_1, closed_2, _client) = tokio::try_join!(
        Ingress::start(global, &cloud, "edge-1", addresses[0], behind),
        Ingress::start(global, &cloud, "edge-2", addresses[1], behind),
        Ingress::start(global, &site, "edge-1", addresses[2], Entrance::Closed),
        Ingress::start(global, &site, "edge-2", addresses[3], Entrance::Closed),
        sites.workload(&cloud, &outbounds),
    )
    .unwrap();
    let mut open = [open_1, open_2];
    let mut closed = [closed_1, closed_2];
    for (zone, pair) in [(&cloud, &open), (&site, &closed)] {
        for ingress in pair {
            let report = ingress.wait_for_links(zone, 2).await.unwrap();
            ingress.wait_until_saved(&report).await.unwrap();
        }
    }
    let has_two = |it: &Value| it["calls"][0]["backends"][0]["endpoints"][1].is_object();
    ask_until(&cloud.cp, &["why", "web", "site/echo-site"], has_two)
        .await
        .unwrap();
    let mut first_call = Call::wait_and_open(to_echo).await.unwrap();
    let revision = cloud.cp.api.get("/meshes").await.unwrap().revision;
    cloud.cp.propagation_ms(revision).await.unwrap();

    sites.global.cp.process.kill();
    cloud.cp.process.kill();
    site.cp.process.kill();
    first_call.check().await.unwrap();
    all_pass(to_echo, MANY_CALLS).await.unwrap();

    // Nobody tells the client or the other ingresses of a loss.
    for (zone, [first, second]) in [(&cloud, &mut open), (&site, &mut closed)] {
        first.kill().await.unwrap();
        all_pass(to_echo, MANY_CALLS).await.unwrap();

        first.restart(zone).unwrap();
        second.kill().await.unwrap();
        Call::wait_and_open(to_echo).await.unwrap();
        all_pass(to_echo, MANY_CALLS).await.unwrap();
        second.restart(zone).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "soak"]
async fn calls_outlast_reloads_and_hostile_connections() {
    let sites = Sites::start().await.unwrap();
    let (cloud, site) = tokio::try_join!(sites.zone("cloud"), sites.zone("site")).unwrap();
    let address = own_address().unwrap();
    let balancer = Balancer::start(vec![address]).await.unwrap();
    let behind = Entrance::Behind(balancer.address);
    let to_echo = port();
    let outbounds = [sites.to_echo(to_echo, "site")];
    let (open, closed, _client, _server) = tokio::try_join!(
        Ingress::start(&sites.global, &cloud, "edge", address, behind),
        sites.ingress(&site, Entrance::Closed),
        sites.workload(&cloud, &outbounds),
        sites.workload(&site, &[]),
    )
    .unwrap();
    let mut long_call = Call::wait_and_open(to_echo).await.unwrap();

    let calls = NewCalls::to(to_echo);
    for ingress in [&open, &closed] {
        ingress.reload().await.unwrap();
        long_call.check().await.unwrap();
        all_pass(to_echo, MANY_CALLS).await.unwrap();
    }
    calls.end().await.unwrap();

    let recorded = balancer.recorded_tunnel().await.unwrap();
    let hello = first_record(&recorded);
    let garbage: Vec<u8> = (0..=u8::MAX).cycle().take(1 << 20).collect();
    for bytes in [&garbage, &[hello, &garbage].concat(), &recorded, hello] {
        send_until_refused(address, bytes).await.unwrap();
    }

    let memory_before = open.memory_kib().unwrap();
    let mut flood = JoinSet::<Result<()>>::new();
    for _ in 0..flood_width() {
        let hello = hello.to_vec();
        flood.spawn(async move {
            loop {
                send_until_refused(address, &hello).await?;
            }
        });
    }
    for _ in 0..MANY_CALLS {
        Call::wait_and_open(to_echo).await.unwrap();
    }
    long_call.check().await.unwrap();
    let added = open.memory_kib().unwrap().saturating_sub(memory_before);
    assert!(added < FLOOD_MEMORY_KIB, "the flood has taken {added} KiB");
    let ended = flood.try_join_next();
    assert!(ended.is_none(), "{ended:?}");
}
