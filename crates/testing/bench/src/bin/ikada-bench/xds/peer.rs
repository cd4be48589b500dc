//! Sets Ikada beside Kuma: a `kuma-cp` that runs in turn with it, or else recorded figures.

use super::{
    Args,
    figures::{
        Figure::{self, *},
        Figures, SidecarMode, Size, measure,
    },
};
use anyhow::Result;
use ikada_bench::report::Row;
use ikada_harness::Program;
use std::path::Path;

/// What is to be reached.
pub const TARGET: &str = "propagation ≥ 100 × faster, CPU ≥ 50 × less, memory ≥ 10 × less";

/// The mesh of the recorded run.
pub const SIZE: Size = Size {
    sidecars: 300,
    services: 60,
    mode: SidecarMode::Listed,
};

/// What stock Kuma 2.14.3 took in that run, on two cores and with its memory store.
const RECORDED: [(Figure, f64); 6] = [
    (EndpointP50, 1480.0),
    (ServicePolicyP50, 2240.0),
    (MeshPolicyP50, 3530.0),
    (ConfiguredCpu, 53.0),
    (Idle, 30.0),
    (Memory, 354e6),
];

/// How many times better than Kuma a figure should be.
fn factor(figure: Figure) -> f64 {
    match figure {
        Configured => 1.0,
        Memory | MemoryPerProxy => 10.0,
        ConfiguredCpu | MeshPolicyCpu | ResumeCpu | FirstMinute | Idle => 50.0,
        _ => 100.0,
    }
}

/// One row for each figure that both have. `source` says where the peer's figures are from.
fn rows(size: Size, ours: &Figures, peer: &Figures, source: &str) -> Vec<Row> {
    let row = |(&figure, &ours): (&Figure, &f64)| {
        let peer = *peer.get(&figure)?;
        Some(Row {
            what: format!(
                "{} {}, {} services: {}",
                size.sidecars,
                size.mode.name(),
                size.services,
                figure.name()
            ),
            ours: figure.show(ours),
            peer: format!("{} ({source})", figure.show(peer)),
            ratio: format!("{:.4}", ours / peer),
            target: format!("≤ 1/{} of the peer", factor(figure)),
            met: ours * factor(figure) <= peer,
        })
    };
    ours.iter().filter_map(row).collect()
}

pub async fn run(args: &Args, dir: &Path) -> Result<Vec<Row>> {
    use SidecarMode::{Installed, Listed, Transparent};

    let ikada = Program::built()?;
    let Some(path) = &args.kuma_cp else {
        let ours = measure(&ikada, SIZE, false, args, &dir.join("ours")).await?;
        let source = "Kuma 2.14.3 with its memory store, recorded";
        return Ok(rows(SIZE, &ours, &Figures::from(RECORDED), source));
    };

    let kuma = Program::at(path)?;
    // The label is what the program says about itself, so that no other program can pass for Kuma.
    let source = format!("{}, in this run", kuma.version()?);
    let figures = async |program: &Program, name: &str, mode: SidecarMode| {
        let dir = dir.join(format!("{name}-{mode:?}"));
        measure(program, Size { mode, ..SIZE }, false, args, &dir).await
    };

    // Kuma has no loading on first use, so it installs transparent sidecars.
    let comparisons: [(_, &[_]); 2] = [
        (Transparent, &[Installed, Transparent]),
        (Listed, &[Listed]),
    ];
    let mut table = Vec::new();
    for (peer_mode, our_modes) in comparisons {
        let peer = figures(&kuma, "peer", peer_mode).await?;
        for &mode in our_modes {
            let ours = figures(&ikada, "ours", mode).await?;
            table.extend(rows(Size { mode, ..SIZE }, &ours, &peer, &source));
        }
    }
    Ok(table)
}
