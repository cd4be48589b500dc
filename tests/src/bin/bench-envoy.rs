//! `bench-envoy`: what reachable services save in a real Envoy (`make bench-envoy`).

use anyhow::{Context, Result, ensure};
use clap::Parser;
use ikada_tests::process::{Api, ControlPlane, Process, eventually, find_envoy, free_port, program};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

const LIMIT: Duration = Duration::from_secs(300);
/// Envoy's first flush of statistics allocates too, and it comes after 5 s.
const SETTLING: Duration = Duration::from_secs(6);

/// Measure a real Envoy's resident memory and time until ready, with all services of a mesh and with few.
#[derive(Parser)]
#[command(after_help = "Example:\n  make bench-envoy ARGS=\"--services 300 --concurrency 8\"")]
struct Options {
    /// The number of services in the mesh.
    #[arg(long, default_value_t = 1000)]
    services: usize,
    /// The number of services that allow the second proxy.
    #[arg(long, default_value_t = 20)]
    reached: usize,
    /// The number of Envoy's worker threads.
    #[arg(long, default_value_t = 2)]
    concurrency: u32,
    /// How often each proxy is started.
    #[arg(long, default_value_t = 3)]
    runs: usize,
}

struct Sample {
    resident_mib: f64,
    ready_seconds: f64,
    cpu_seconds: f64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    ensure!(options.reached < options.services && options.runs > 0, "--reached must be less than --services, and --runs at least 1");
    let dir = tempfile::tempdir()?;
    let cp = ControlPlane::start(dir.path(), &[("KUMA_EXPERIMENTAL_AUTO_REACHABLE_SERVICES", "true")], &[]).await?;
    eprintln!("creating {} services", options.services);
    create_mesh(&cp.api, &options).await?;
    let mut samples = [Vec::new(), Vec::new()];
    for run in 1..=options.runs {
        for ((client, services), samples) in [("all", options.services), ("few", options.reached)].into_iter().zip(&mut samples) {
            eprintln!("run {run} of {}: an Envoy with {services} services", options.runs);
            samples.push(measure(&cp, dir.path(), client, services, options.concurrency).await?);
        }
    }
    let values = |of: fn(&Sample) -> f64| samples.each_ref().map(|samples| samples.iter().map(of).collect::<Vec<_>>());
    println!(
        "| Envoy with {} workers, median (range) | {} services | {} services |\n|---|---|---|",
        options.concurrency, options.services, options.reached
    );
    let memory = values(|sample| sample.resident_mib);
    println!("| Resident memory, MiB | {} | {} |", spread(&memory[0], 0), spread(&memory[1], 0));
    for (what, [all, few]) in [("Time until ready", values(|s| s.ready_seconds)), ("CPU time until ready", values(|s| s.cpu_seconds))] {
        println!("| {what}, s | {} | {} |", spread(&all, 2), spread(&few, 2));
    }
    let each = (median(&memory[0]) - median(&memory[1])) * 1024.0 / (options.services - options.reached) as f64;
    println!("\nEach service takes {each:.0} KiB.");
    Ok(())
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2.0
}

fn spread(values: &[f64], digits: usize) -> String {
    let (low, high) = values.iter().fold((f64::INFINITY, 0.0_f64), |(low, high), value| (low.min(*value), high.max(*value)));
    format!("{:.digits$} ({low:.digits$} to {high:.digits$})", median(values))
}

/// HTTP services with one instance each and strict mTLS. All of them allow the client `all`, and the first few the client `few`.
async fn create_mesh(api: &Api, options: &Options) -> Result<()> {
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    api.apply(&json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}, "mtls": mtls})).await?;
    for (client, labels) in [("all", json!({"role": "server"})), ("few", json!({"reached": "true"}))] {
        let allow = json!([{"spiffeID": {"type": "Exact", "value": format!("spiffe://default/{client}")}}]);
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": labels}, "rules": [{"default": {"allow": allow}}]});
        api.apply(&json!({"type": "MeshTrafficPermission", "mesh": "default", "name": client, "spec": spec})).await?;
    }
    for n in 0..options.services {
        let inbound = json!({"port": 8080, "tags": {"kuma.io/service": format!("service-{n}"), "kuma.io/protocol": "http"}});
        let networking = json!({"address": format!("127.9.{}.{}", n / 250, 1 + n % 250), "inbound": [inbound]});
        let labels = json!({"role": "server", "reached": (n < options.reached).to_string()});
        api.apply(&json!({"type": "Dataplane", "mesh": "default", "name": format!("service-{n}"), "labels": labels, "networking": networking}))
            .await?;
    }
    let is_complete = || async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (mut addressed, mut offset) = (0, 0);
        while offset < options.services {
            let page = api.get(&format!("/meshes/default/meshservices?size=1000&offset={offset}")).await.and_then(|answer| answer.json());
            let page = page.unwrap_or_default();
            addressed += page["items"].as_array().into_iter().flatten().filter(|service| service["status"]["vips"][0].is_object()).count();
            offset += 1000;
        }
        addressed >= options.services
    };
    eventually("every service has a virtual IP", LIMIT, is_complete).await.map(drop)
}

/// No firewall rule is needed, because no traffic is sent. At 127.0.0.1 the control plane could not read its statistics.
fn dataplane(name: &str) -> Result<Value> {
    let transparent = json!({"redirectPortInbound": free_port()?, "redirectPortOutbound": free_port()?, "ipFamilyMode": "IPv4"});
    let inbound = json!({"port": 8080, "tags": {"kuma.io/service": name}});
    let networking = json!({"address": "127.0.0.2", "admin": {"port": free_port()?}, "inbound": [inbound], "transparentProxying": transparent});
    Ok(json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking}))
}

async fn measure(cp: &ControlPlane, dir: &Path, name: &str, services: usize, concurrency: u32) -> Result<Sample> {
    let (file, readiness) = (dir.join("dataplane.json"), free_port()?);
    fs::write(&file, dataplane(name)?.to_string())?;
    let mut command = Command::new(program("ikada-dp")?);
    command.args(["run", "--skip-verify", "--dns-enabled=false", "--drain-time=0s", "--envoy-hang-timeout=0s", "--envoy-log-level=warning"]);
    command.arg(format!("--cp-address=https://localhost:{}", cp.dp_port)).arg(format!("--concurrency={concurrency}"));
    command.arg("--dataplane-file").arg(&file).arg("--binary-path").arg(find_envoy()?).arg("--work-dir").arg(dir.join(name));
    command.env("KUMA_DATAPLANE_RUNTIME_TOKEN", cp.api.dataplane_token("default", name).await?).env("KUMA_READINESS_PORT", readiness.to_string());
    let (probe, started) = (Api::new(readiness)?, Instant::now());
    let mut launcher = Process::start("ikada-dp", &mut command, &dir.join(format!("{name}.log")))?;
    while !probe.get("/ready").await.is_ok_and(|answer| answer.status == 200) {
        ensure!(launcher.is_running() && started.elapsed() < LIMIT, "the proxy does not become ready:\n{}", launcher.output());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let ready_seconds = started.elapsed().as_secs_f64();
    let envoy = envoy_of(launcher.id())?;
    let cpu_seconds = cpu_seconds(&envoy)?;
    tokio::time::sleep(SETTLING).await;
    let status = fs::read_to_string(format!("/proc/{envoy}/status"))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse::<f64>().ok());
    // This comes last, because the page itself takes memory.
    let stats = cp.api.get(&format!("/meshes/default/dataplanes/{name}/stats")).await?.text;
    let clusters = stats.lines().filter(|line| line.starts_with("cluster.default_service-") && line.ends_with(".membership_total: 1")).count();
    ensure!(clusters == services, "Envoy has endpoints for {clusters} services, not for {services}");
    launcher.signal(Signal::SIGTERM)?;
    launcher.wait(LIMIT).await?;
    Ok(Sample { resident_mib: resident.context("Envoy has exited")? / 1024.0, ready_seconds, cpu_seconds })
}

/// The process id of the launcher's child.
fn envoy_of(launcher: u32) -> Result<String> {
    let processes = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut children = processes.filter(|pid| stat(pid).is_ok_and(|fields| fields.get(1) == Some(&launcher.to_string())));
    children.next().context("the launcher has no child")
}

/// The fields of `/proc/PID/stat` that follow the program's name.
fn stat(pid: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    Ok(text.rsplit_once(") ").context("no program name")?.1.split(' ').map(str::to_owned).collect())
}

/// Linux counts user and system time in hundredths of a second.
fn cpu_seconds(pid: &str) -> Result<f64> {
    Ok(stat(pid)?.iter().skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0)
}
