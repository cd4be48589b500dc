//! `ikada-bench xds` measures what a change costs a control plane with thousands of proxies.
//!
//! Each scenario starts a real `ikada-cp` with its data on the disk; the proxies are those of the
//! load generator, in this process. CPU seconds and memory are of the control plane's process
//! alone; times include what the generator takes of the same cores.

mod bed;
mod compare;
mod figures;
mod instructions;
mod peer;
mod scenarios;
mod spread;
mod writers;

use anyhow::{Result, bail};
use ikada_bench::report::{self, group};
use ikada_harness::{Program, workspace};
use std::path::PathBuf;

#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Only these groups of rows.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Group>,
    /// Numbers of sidecars at which the scenario with 1000 services is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 10_000])]
    sizes: Vec<usize>,
    /// The scenario of the groups scale and full. A comparison always has lists.
    #[arg(long, default_value = "installed", conflicts_with = "base")]
    scenario: Scenario,
    /// Seconds of the idle rows.
    #[arg(long, default_value_t = 30)]
    idle: u64,
    /// Seconds of churn.
    #[arg(long, default_value_t = 30)]
    churn: u64,
    /// Times that an endpoint is added and removed, and that a policy on one service changes.
    #[arg(long, default_value_t = 30)]
    changes: usize,
    /// Run this kuma-cp in turn with Ikada in the group peer, instead of showing Kuma's recorded
    /// figures.
    #[arg(long, value_name = "FILE", conflicts_with = "base")]
    kuma_cp: Option<PathBuf>,
    /// Compare with this ikada-cp instead, in the groups peer, full, writers and instructions.
    /// Writes target/bench/compare.json.
    #[arg(long, value_name = "FILE")]
    base: Option<PathBuf>,
    /// The ikada-cp that is compared with --base. Default: the one beside this program.
    #[arg(long, value_name = "FILE", requires = "base")]
    new: Option<PathBuf>,
    /// How often each program of a comparison is measured. The table has the medians.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    /// Number of sidecars in the group spread.
    #[arg(long, default_value_t = 2000)]
    spread: usize,
    /// A directory on the disk that is to be measured. The data goes into its folder xds-data,
    /// which is emptied first. Default: target/bench.
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// How each sidecar reaches its 20 services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Scenario {
    /// On first use, with teams' policies, logs, traces, metrics and constant churn.
    Installed,
    /// By explicit outbounds, with the default policies.
    Lists,
}

/// A group of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Group {
    /// The scenario in which stock Kuma was measured.
    Peer,
    /// 1000 services, each sidecar reaching 20, at every size below the largest.
    Scale,
    /// The same at the largest size.
    Full,
    /// Transparent proxying with and without reachable services.
    Reachable,
    /// Three voters and two learners, before and after a rolling restart.
    Spread,
    /// With --base: 64 clients write to three nodes.
    Writers,
    /// With --base: instructions that valgrind counts in a small mesh.
    Instructions,
}

impl Args {
    fn wants(&self, group: Group) -> bool {
        self.only.is_empty() || self.only.contains(&group)
    }
}

pub async fn run(args: &Args) -> Result<()> {
    for &wanted in &args.only {
        match (wanted, args.base.is_some()) {
            (Group::Writers | Group::Instructions, false) => {
                bail!("the groups writers and instructions need --base")
            }
            (Group::Scale | Group::Reachable | Group::Spread, true) => {
                bail!("a comparison has only the groups peer, full, writers and instructions")
            }
            _ => {}
        }
    }
    let target = workspace().join("target/bench");
    let dir = args.dir.as_ref().unwrap_or(&target).join("xds-data");
    std::fs::remove_dir_all(&dir).ok();
    if let Some(base) = &args.base {
        return report::publish(
            &compare::run(base, args, &dir).await?,
            &target.join("compare.json"),
        );
    }
    if let Some(path) = &args.kuma_cp {
        Program::at(path)?.version()?;
    }
    let mut rows = Vec::new();
    if args.wants(Group::Peer) {
        group(&mut rows, "peer", peer::TARGET, &dir, |d| async move {
            peer::run(args, &d).await
        })
        .await;
    }
    let mut sizes = args.sizes.clone();
    sizes.sort_unstable();
    let largest = sizes.last().copied();
    for size in sizes {
        if args.wants(if Some(size) == largest {
            Group::Full
        } else {
            Group::Scale
        }) {
            let name = format!("sidecars {size}");
            group(
                &mut rows,
                &name,
                "see docs/reference/benchmarks.md",
                &dir,
                |d| async move { scenarios::sidecars(size, args, &d).await },
            )
            .await;
        }
    }
    if args.wants(Group::Reachable) {
        group(
            &mut rows,
            "reachable",
            "all configured ≤ 60 s",
            &dir,
            |d| async move { scenarios::reachable(&d).await },
        )
        .await;
    }
    if args.wants(Group::Spread) {
        group(&mut rows, "spread", spread::TARGET, &dir, |d| async move {
            spread::run(args.spread, &d).await
        })
        .await;
    }
    report::publish(&rows, &target.join("xds.json"))
}
