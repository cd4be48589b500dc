//! Real tunnel processes, started as `ikada-dp` starts them.

use super::fixture::{assert_echoes, own_address, soon, until};
use crate::{
    WorkerConfig, WorkerEvent, WorkerOrder, identity::Identity, process::raise_open_files,
};
use futures::{StreamExt, stream};
use ikada_model::tunnel::{ClosedZone, LinkState, OpenIngress, TunnelPlan, TunnelReport};
use ikada_testkit::free_port;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use std::{fs, net::SocketAddr, path::Path, process::Stdio};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    net::{TcpListener, TcpStream, UnixStream},
    process::{Child, ChildStdout, Command},
};

const ZONES: usize = 20;
const CALLS: usize = 400;
const MAX_KIB_PER_CALL: usize = 40;

struct TunnelProcess {
    child: Child,
    events: Lines<BufReader<ChildStdout>>,
}

fn config(directory: &Path, name: &str) -> WorkerConfig {
    WorkerConfig {
        tunnel_socket: directory.join(format!("{name}.tunnels")),
        handover_socket: directory.join(format!("{name}.handover")),
        key_file: directory.join(format!("{name}.key")),
        threads: 1,
    }
}

fn key_of(config: &WorkerConfig) -> String {
    Identity::load_or_create(&config.key_file).unwrap().key
}

fn plan(zone: &str, listener: SocketAddr) -> TunnelPlan {
    TunnelPlan {
        zone: zone.to_owned(),
        listener,
        is_closed: false,
        open_ingresses: Vec::new(),
        closed_zones: [].into(),
        withdrawn: [].into(),
    }
}

impl TunnelProcess {
    /// `script` is a shell command that runs its arguments.
    async fn start(script: &str, config: &WorkerConfig, plan: TunnelPlan) -> TunnelProcess {
        let mut child = Command::new("sh")
            .args(["-c", script])
            .arg(ikada_testkit::program("ikada-dp").unwrap())
            .args(["carry-tunnels", &serde_json::to_string(config).unwrap()])
            .args(["--log-level", "error"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();

        let order = serde_json::to_string(&WorkerOrder::Follow(plan)).unwrap() + "\n";
        let mut orders = child.stdin.take().unwrap();
        orders.write_all(order.as_bytes()).await.unwrap();
        let events = BufReader::new(child.stdout.take().unwrap()).lines();
        TunnelProcess { child, events }
    }

    async fn exec(config: &WorkerConfig, plan: TunnelPlan) -> TunnelProcess {
        TunnelProcess::start(r#"exec "$0" "$@""#, config, plan).await
    }

    async fn report(&mut self, is_awaited: impl Fn(&TunnelReport) -> bool) -> TunnelReport {
        loop {
            let line = soon(self.events.next_line()).await.unwrap().unwrap();
            if let WorkerEvent::Report(report) = serde_json::from_str(&line).unwrap()
                && is_awaited(&report)
            {
                return report;
            }
        }
    }

    fn peak_kib(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id().unwrap()));
        let status = status.unwrap();
        let line = status
            .lines()
            .find(|line| line.starts_with("VmHWM:"))
            .unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }
}

fn start_envoy(port: u16, socket: &Path) -> Child {
    let proxy = "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy";
    let bootstrap = json!({"static_resources": {
        "listeners": [{
            "address": {"socket_address": {"address": "127.0.0.1", "port_value": port}},
            "filter_chains": [{"filters": [{
                "name": "tcp",
                "typed_config": {"@type": proxy, "stat_prefix": "tunnels", "cluster": "tunnels"},
            }]}],
        }],
        "clusters": [{
            "name": "tunnels",
            "circuit_breakers": {
                "thresholds": [{"max_connections": 50_000, "max_pending_requests": 50_000}],
            },
            "load_assignment": {"cluster_name": "tunnels", "endpoints": [{
                "lb_endpoints": [{"endpoint": {"address": {"pipe": {"path": socket}}}}],
            }]},
        }],
    }});
    Command::new(ikada_testkit::envoy())
        .args(["--config-yaml", &bootstrap.to_string()])
        .args(["--concurrency", "1", "--disable-hot-restart", "-l", "error"])
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

async fn start_echo() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await.ok();
            });
        }
    });
    address
}

/// A call is made again if a starved machine has let it time out.
async fn open_call(port: SocketAddr) -> TcpStream {
    use tokio::io::AsyncReadExt;

    loop {
        if let Ok(mut client) = TcpStream::connect(port).await
            && client.write_u8(1).await.is_ok()
            && client.read_u8().await.is_ok()
        {
            return client;
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_process_outlasts_its_pipes_and_ends_with_its_parent() {
    let directory = TempDir::new().unwrap();
    let config = config(directory.path(), "cloud");
    let plan = plan("cloud", (own_address(), 1).into());
    let mut parent = TunnelProcess::start(r#""$0" "$@"; exit"#, &config, plan).await;
    parent.report(|_| true).await;
    drop(parent.events);

    let visitor = UnixStream::connect(&config.handover_socket).await.unwrap();
    let pid = Pid::from_raw(visitor.peer_cred().unwrap().pid().unwrap());
    kill(pid, Signal::SIGHUP).unwrap();
    kill(pid, Signal::SIGINT).unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let is_listening = || std::os::unix::net::UnixStream::connect(&config.handover_socket).is_ok();
    assert!(is_listening());

    parent.child.kill().await.unwrap();
    until(|| !is_listening()).await;
}

/// The benchmark has the full size.
#[tokio::test]
#[ignore = "soak"]
async fn an_open_call_takes_little_memory() {
    raise_open_files().unwrap();
    let directory = TempDir::new().unwrap();
    let cloud_config = config(directory.path(), "cloud");
    let advertised = OpenIngress {
        zone: "cloud".to_owned(),
        key: key_of(&cloud_config),
        host: "127.0.0.1".to_owned(),
        port: free_port().unwrap(),
    };
    let _envoy = start_envoy(advertised.port, &cloud_config.tunnel_socket);
    let echo = start_echo().await;

    let ip = own_address();
    let mut cloud_plan = plan("cloud", (ip, 1).into());
    let mut sites = Vec::new();
    for zone in (0..ZONES).map(|index| format!("site-{index}")) {
        let config = config(directory.path(), &zone);
        let listed = ClosedZone {
            keys: vec![key_of(&config)],
            port: None,
        };
        let site_plan = TunnelPlan {
            is_closed: true,
            open_ingresses: vec![advertised.clone()],
            ..plan(&zone, echo)
        };
        sites.push(TunnelProcess::exec(&config, site_plan).await);
        cloud_plan.closed_zones.insert(zone, listed);
    }
    let mut cloud = TunnelProcess::exec(&cloud_config, cloud_plan).await;
    let is_up = |report: &TunnelReport| report.links.iter().all(|it| it.state == LinkState::Up);
    let report = cloud
        .report(|it| it.ports.len() == ZONES && is_up(it))
        .await;
    let idle_kib = cloud.peak_kib();

    let ports = report.ports.values().cycle().take(CALLS);
    let opening = stream::iter(ports).map(|port| soon(open_call((ip, *port).into())));
    let mut clients: Vec<TcpStream> = opening.buffer_unordered(50).collect().await;
    stream::iter(&mut clients)
        .for_each_concurrent(50, assert_echoes)
        .await;

    let peak_kib = cloud.peak_kib();
    println!(
        "{ZONES} zones: {idle_kib} KiB when idle, and at most {peak_kib} KiB with {CALLS} calls"
    );
    assert!(peak_kib - idle_kib < CALLS * MAX_KIB_PER_CALL);
}
