//! Sets Ikada beside Kuma: a `kuma-cp` that runs in turn with it, or else recorded figures.

use crate::{
    Args,
    figures::{Figure, Figure::*, Figures, Size, measure},
};
use anyhow::Result;
use ikada_bench::{control_plane::Program, report::Row};
use std::path::Path;

/// What is to be reached.
pub const TARGET: &str = "propagation ≥ 100 × faster, CPU ≥ 50 × less, memory ≥ 10 × less";

/// A mesh, and what stock Kuma 2.14.3 took for it in another run on the same kind of machine.
pub struct Recording {
    pub size: Size,
    store: &'static str,
    figures: &'static [(Figure, f64)],
}

pub const RECORDINGS: [Recording; 2] = [
    Recording {
        size: Size { sidecars: 300, services: 60 },
        store: "its memory store",
        figures: &[(EndpointP50, 2130.0), (ServicePolicyP50, 2670.0), (MeshPolicyP50, 3940.0), (ConfiguredCpu, 80.0), (Idle, 60.0), (Memory, 396e6)],
    },
    Recording {
        size: Size { sidecars: 1000, services: 200 },
        store: "Postgres",
        figures: &[
            (EndpointP50, 5500.0),
            (EndpointP99, 9800.0),
            (ServicePolicyP50, 8000.0),
            (ServicePolicyP99, 10_500.0),
            (MeshPolicyP50, 10_600.0),
            (MeshPolicyP99, 15_600.0),
            (Configured, 146.0),
            (ConfiguredCpu, 270.0),
            (MeshPolicyCpu, 34.0),
            (Idle, 163.0),
            (Memory, 1.4e9),
        ],
    },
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
            what: format!("{} sidecars, {} services: {}", size.sidecars, size.services, figure.name()),
            ours: figure.show(ours),
            peer: format!("{} ({source})", figure.show(peer)),
            ratio: format!("{:.4}", ours / peer),
            target: format!("≤ 1/{} of the peer", factor(figure)),
            met: ours * factor(figure) <= peer,
        })
    };
    ours.iter().filter_map(row).collect()
}

pub async fn run(recording: &Recording, args: &Args, dir: &Path) -> Result<Vec<Row>> {
    let size = recording.size;
    let (peer, source) = match &args.kuma_cp {
        Some(path) => {
            let kuma = Program::at(path)?;
            // The label is what the program says about itself, so that no other program can pass for Kuma.
            let source = format!("{}, in this run", kuma.version()?);
            (measure(&kuma, size, false, args, &dir.join("peer")).await?, source)
        }
        None => (recording.figures.iter().copied().collect(), format!("Kuma 2.14.3 with {}, recorded", recording.store)),
    };
    let ours = measure(&Program::built()?, size, false, args, &dir.join("ours")).await?;
    Ok(rows(size, &ours, &peer, &source))
}
