//! Measures one program in one mesh, so that its figures can be set beside those of another.

use super::{
    Args,
    bed::{Bed, mesh, seconds, times},
};
use anyhow::{Context, Result, bail, ensure};
use ikada_bench::rows::{MIB, cpu, failure, memory};
use ikada_harness::Program;
use ikada_loadgen::{
    report::Report,
    scenario::{Installed, Span, Step},
};
use std::{collections::BTreeMap, path::Path, time::Duration};

/// Something that is measured. Less is better for all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    EndpointP50,
    EndpointP99,
    ServicePolicyP50,
    ServicePolicyP99,
    MeshPolicyP50,
    MeshPolicyP99,
    Configured,
    ConfiguredCpu,
    MeshPolicyCpu,
    ResumeCpu,
    FirstMinute,
    Idle,
    Memory,
    MemoryPerProxy,
}

pub type Figures = BTreeMap<Figure, f64>;

impl Figure {
    pub fn name(self) -> &'static str {
        match self {
            Figure::EndpointP50 => "endpoint added or removed, p50",
            Figure::EndpointP99 => "endpoint added or removed, p99",
            Figure::ServicePolicyP50 => "policy on one service, p50",
            Figure::ServicePolicyP99 => "policy on one service, p99",
            Figure::MeshPolicyP50 => "mesh-wide policy, p50",
            Figure::MeshPolicyP99 => "mesh-wide policy, p99",
            Figure::Configured => "time to configure all",
            Figure::ConfiguredCpu => "CPU to configure all",
            Figure::MeshPolicyCpu => "CPU of a mesh-wide policy",
            Figure::ResumeCpu => {
                "CPU when all reconnect to a restarted node with initial_resource_versions"
            }
            Figure::FirstMinute => "idle CPU in the minute after they connect",
            Figure::Idle => "idle CPU after that minute",
            Figure::Memory => "resident memory",
            Figure::MemoryPerProxy => "memory per proxy, above an empty node",
        }
    }

    /// A value with its unit.
    pub fn show(self, value: f64) -> String {
        match self {
            Figure::Configured
            | Figure::ConfiguredCpu
            | Figure::MeshPolicyCpu
            | Figure::ResumeCpu => format!("{value:.2} s"),
            Figure::FirstMinute | Figure::Idle => format!("{value:.2} % of a core"),
            Figure::Memory => format!("{:.0} MiB", value / MIB),
            Figure::MemoryPerProxy => format!("{:.0} KiB", value / 1024.0),
            _ => format!("{value:.1} ms"),
        }
    }
}

/// The size of a mesh.
#[derive(Clone, Copy)]
pub struct Size {
    pub sidecars: usize,
    pub services: usize,
    pub mode: SidecarMode,
}

/// How the sidecars of a mesh get their services.
#[derive(Clone, Copy, Debug)]
pub enum SidecarMode {
    /// Each lists 20.
    Listed,
    /// Each gets all of them, as a transparent `kuma-dp` does.
    Transparent,
    /// Each loads 20 on first use, as a transparent `ikada-dp` does.
    Installed,
}

impl SidecarMode {
    pub fn name(self) -> &'static str {
        match self {
            SidecarMode::Listed => "sidecars",
            SidecarMode::Transparent => "transparent sidecars",
            SidecarMode::Installed => "sidecars as installed",
        }
    }
}

/// p50 and p99 of a step in milliseconds. It is an error if a proxy missed a change.
pub fn latency(step: &Report) -> Result<(f64, f64)> {
    if let Some(row) = failure(&step.step, step, "") {
        bail!("{}: {}", row.what, row.ours);
    }
    let times = &step
        .propagation
        .as_ref()
        .context("the step made no change")?
        .request;
    Ok((times.p50, times.p99))
}

/// Runs all steps. `restarts` adds a restart of the node, which Kuma's memory store would not
/// survive.
pub async fn measure(
    program: &Program,
    size: Size,
    restarts: bool,
    args: &Args,
    dir: &Path,
) -> Result<Figures> {
    let mut scenario = mesh(size.services, size.sidecars)?;
    match size.mode {
        SidecarMode::Listed => {}
        SidecarMode::Transparent => {
            scenario.reach.transparent = true;
            scenario.reach.services = None;
        }
        // This is as close to the other meshes as the scenario allows.
        SidecarMode::Installed => {
            scenario.installed = Some(Installed {
                stored: 1,
                churn: 0.0,
                ..Installed::default()
            });
        }
    }

    let mut bed = Bed::start(program, dir, &scenario).await?;
    let connected = bed.connect().await?;
    bed.settle().await;
    // Ikada writes its state cache within a minute of a change.
    let first_minute = bed.step(Step::Idle(Span(Duration::from_secs(60)))).await;
    let idle = bed
        .step(Step::Idle(Span(Duration::from_secs(args.idle))))
        .await;
    ensure!(
        idle.streams == scenario.sidecars(),
        "only {} of {} proxies stayed connected",
        idle.streams,
        scenario.sidecars()
    );
    let resident = memory(&idle).0;

    let pause = Duration::from_millis(300);
    let endpoint = latency(&bed.step(Step::Endpoints(times(args.changes, pause))).await)?;
    let service_policy = latency(
        &bed.step(Step::ServicePolicy(times(args.changes, pause)))
            .await,
    )?;
    let changes = args.changes.min(5);
    let step = bed
        .step(Step::MeshPolicy(times(changes, Duration::from_secs(2))))
        .await;
    let mesh_policy = latency(&step)?;
    let mut figures = Figures::from([
        (Figure::EndpointP50, endpoint.0),
        (Figure::EndpointP99, endpoint.1),
        (Figure::ServicePolicyP50, service_policy.0),
        (Figure::ServicePolicyP99, service_policy.1),
        (Figure::MeshPolicyP50, mesh_policy.0),
        (Figure::MeshPolicyP99, mesh_policy.1),
        (Figure::Configured, seconds(&connected)),
        (Figure::ConfiguredCpu, cpu(&connected)),
        (Figure::MeshPolicyCpu, cpu(&step) / changes as f64),
        (
            Figure::FirstMinute,
            100.0 * cpu(&first_minute) / first_minute.seconds,
        ),
        (Figure::Idle, 100.0 * cpu(&idle) / idle.seconds),
        (Figure::Memory, resident),
        (
            Figure::MemoryPerProxy,
            (resident - bed.empty.resident as f64) / scenario.sidecars() as f64,
        ),
    ]);
    if restarts {
        figures.insert(Figure::ResumeCpu, cpu(&bed.restart(true).await?));
    }
    Ok(figures)
}
