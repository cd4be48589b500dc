//! Counts a control plane's instructions with valgrind. The counts do not depend on what else the
//! machine does, but they leave out the kernel.

use super::{
    bed::{Bed, mesh, times},
    figures::{SidecarMode, Size, latency},
};
use anyhow::{Context, Result, ensure};
use ikada_harness::Program;
use ikada_loadgen::scenario::Step;
use std::{fs, path::Path, process::Command, time::Duration};

/// The mesh is small, because a program is about 50 times slower under valgrind.
pub const SIZE: Size = Size {
    sidecars: 60,
    services: 60,
    mode: SidecarMode::Listed,
};
const OUTPUT: &str = "callgrind.out";

pub fn is_available() -> bool {
    Command::new("valgrind")
        .arg("--version")
        .output()
        .is_ok_and(|out| out.status.success())
}

/// Reads the counter of a process under callgrind.
#[derive(Default)]
struct Counter {
    dumps: usize,
}

impl Counter {
    /// The instructions since the last call. Each dump resets the counter.
    async fn take(&mut self, bed: &Bed) -> Result<f64> {
        let out = tokio::process::Command::new("vgdb")
            .arg(format!("--pid={}", bed.cp.process.id()))
            .arg("dump")
            .output()
            .await;
        let out = out.context("cannot run vgdb, which comes with valgrind")?;
        ensure!(
            out.status.success(),
            "vgdb failed: {}",
            String::from_utf8_lossy(&out.stderr).trim()
        );
        self.dumps += 1;
        let path = bed.cp.dir().join(format!("{OUTPUT}.{}", self.dumps));
        let dump =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        dump.lines()
            .find_map(|line| line.strip_prefix("summary:")?.trim().parse().ok())
            .context("callgrind's dump has no summary")
    }
}

/// The instructions of each step, by its name.
pub async fn measure(program: &Program, dir: &Path) -> Result<Vec<(&'static str, f64)>> {
    // Under valgrind, registrations would miss the usual deadline, and their retries would be
    // counted. The periodic write of the insights would fall into one step or another by chance.
    let settings =
        "IKADA_RAFT_PROPOSAL_DEADLINE=2m KUMA_XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL=1h";
    let wrapper = format!(
        "env {settings} valgrind --tool=callgrind --fair-sched=yes --callgrind-out-file={OUTPUT}"
    );
    let wrapper = wrapper.split(' ').map(str::to_owned).collect();
    let bed = Bed::start(
        &Program {
            wrapper,
            ..program.clone()
        },
        dir,
        &mesh(SIZE.services, SIZE.sidecars)?,
    )
    .await?;
    let mut counter = Counter::default();
    let mut counts = Vec::new();
    counter.take(&bed).await?;
    bed.connect().await?;
    bed.settle().await;
    counts.push(("instructions to configure all", counter.take(&bed).await?));

    let pause = Duration::from_millis(300);
    let steps = [
        (
            "instructions to add and remove an endpoint",
            Step::Endpoints(times(3, pause)),
        ),
        (
            "instructions of a policy on one service",
            Step::ServicePolicy(times(2, pause)),
        ),
        (
            "instructions of a mesh-wide policy",
            Step::MeshPolicy(times(2, pause)),
        ),
    ];
    for (name, step) in steps {
        latency(&bed.step(step).await)?;
        // A policy's step ends by deleting it, which is its third change.
        counts.push((name, counter.take(&bed).await? / 3.0));
    }
    bed.fleet.disconnect().await;
    bed.fleet.connect_all(true, super::bed::CONNECT).await?;
    counts.push((
        "instructions when all reconnect with initial_resource_versions",
        counter.take(&bed).await?,
    ));
    Ok(counts)
}
