//! The scenarios in which stock Kuma was measured.

use crate::{
    Args,
    scenarios::{Bed, times},
};
use anyhow::Result;
use ikada_bench::{
    report::Row,
    rows::{MIB, cpu, memory},
};
use ikada_loadgen::{
    report::{Propagation, Report},
    scenario::{Scenario, Span, Step},
};
use std::{path::Path, time::Duration};

/// What is to be reached.
pub const TARGET: &str = "propagation ≥ 100 × faster, CPU ≥ 50 × less, memory ≥ 10 × less, idle ≤ 0.2 % of a core";

/// Figures of stock Kuma 2.14.3 with Postgres, on the same kind of machine: recorded, Kuma is not run here. Where it was a range, its better end.
pub struct Measured {
    /// Sidecars.
    pub sidecars: usize,
    services: usize,
    /// All configured, seconds; CPU until then.
    configured: (f64, f64),
    /// Percent of a core.
    idle: f64,
    /// Bytes.
    memory: f64,
    /// p50 and p99, milliseconds.
    endpoint: (f64, f64),
    service_policy: (f64, f64),
    mesh_policy: (f64, f64),
    /// CPU seconds of a policy for the mesh.
    mesh_policy_cpu: f64,
}

/// Both.
pub const MEASURED: [Measured; 2] = [
    Measured {
        sidecars: 300,
        services: 60,
        configured: (37.0, 69.0),
        idle: 32.0,
        memory: 0.40e9,
        endpoint: (1600.0, 2100.0),
        service_policy: (2700.0, 3300.0),
        mesh_policy: (2700.0, 4000.0),
        mesh_policy_cpu: 8.6,
    },
    Measured {
        sidecars: 1000,
        services: 200,
        configured: (146.0, 270.0),
        idle: 163.0,
        memory: 1.4e9,
        endpoint: (5500.0, 9800.0),
        service_policy: (8000.0, 10_500.0),
        mesh_policy: (10_600.0, 15_600.0),
        mesh_policy_cpu: 34.0,
    },
];

/// A row whose target is to be so many times better than the peer.
fn beside(what: String, ours: f64, peer: f64, times: f64, show: impl Fn(f64) -> String) -> Row {
    let ratio = ours / peer;
    Row {
        what,
        ours: show(ours),
        peer: format!("stock Kuma, recorded: {}", show(peer)),
        ratio: format!("{ratio:.4}"),
        target: format!("≤ 1/{times} of the peer"),
        met: ratio <= 1.0 / times,
    }
}

fn milliseconds(ms: f64) -> String {
    format!("{ms:.1} ms")
}

/// p50 and p99 of a step.
fn beside_propagation(rows: &mut Vec<Row>, what: &str, report: &Report, peer: (f64, f64)) {
    const TARGET: &str = "≤ 1/100 of the peer";
    let missed = |p: &&Propagation| p.missed == 0 && p.request.count > 0;
    match report.propagation.as_ref().filter(missed) {
        Some(p) => {
            rows.push(beside(format!("{what}, p50"), p.request.p50, peer.0, 100.0, milliseconds));
            rows.push(beside(format!("{what}, p99"), p.request.p99, peer.1, 100.0, milliseconds));
        }
        None => rows.push(Row::missing(what, TARGET, report.failed.as_deref().unwrap_or("some proxies did not get the change"))),
    }
}

/// Our figures beside them.
pub async fn run(kuma: &Measured, args: &Args, dir: &Path) -> Result<Vec<Row>> {
    let mut scenario = Scenario::parse(&format!("{{name: peer, services: {}, instances: 1}}", kuma.services))?;
    scenario.resize(kuma.sidecars);
    let bed = Bed::start(dir, &scenario).await?;
    let mut rows = Vec::new();
    let named = |what: &str| format!("{} sidecars, {} services: {what}", kuma.sidecars, kuma.services);

    let report = bed.connect().await?;
    let seconds = report.connect.as_ref().map_or(f64::INFINITY, |c| c.max / 1000.0);
    let mut configured = beside(named("all connect at once → all configured"), seconds, kuma.configured.0, 1.0, |s| format!("{s:.2} s"));
    configured.target = "sooner than the peer".into();
    rows.push(configured);
    rows.push(beside(named("CPU until all are configured"), cpu(&report), kuma.configured.1, 50.0, |s| format!("{s:.2} s")));
    bed.step(Step::Settle(Span(Duration::from_secs(60)))).await;

    let step = bed.step(Step::Idle(Span(Duration::from_secs(args.idle)))).await;
    let mut idle = beside(named("idle"), 100.0 * cpu(&step) / step.seconds, kuma.idle, 1.0, |p| format!("{p:.2} % of a core"));
    idle.met = 100.0 * cpu(&step) / step.seconds <= 0.2 && step.streams == kuma.sidecars;
    idle.target = "≤ 0.2 % of a core".into();
    rows.push(idle);
    rows.push(beside(named("resident memory"), memory(&step).0, kuma.memory, 10.0, |b| format!("{:.0} MiB", b / MIB)));

    let pause = Duration::from_millis(300);
    beside_propagation(&mut rows, &named("endpoint added or removed"), &bed.step(Step::Endpoints(times(args.changes, pause))).await, kuma.endpoint);
    beside_propagation(
        &mut rows,
        &named("policy on one service"),
        &bed.step(Step::ServicePolicy(times(args.changes, pause))).await,
        kuma.service_policy,
    );
    let changes = 5;
    let step = bed.step(Step::MeshPolicy(times(changes, Duration::from_secs(3)))).await;
    beside_propagation(&mut rows, &named("policy for the mesh"), &step, kuma.mesh_policy);
    rows.push(beside(named("CPU of a policy for the mesh"), cpu(&step) / changes as f64, kuma.mesh_policy_cpu, 50.0, |s| format!("{s:.2} s")));
    Ok(rows)
}
