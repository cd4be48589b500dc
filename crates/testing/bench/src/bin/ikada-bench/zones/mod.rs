//! `ikada-bench zones` measures what a global and its zones cost, and how fast they sync.

mod delivery;
mod relay;
mod size;

use anyhow::Result;
use ikada_bench::report::{self, group};
use ikada_harness::workspace;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only these groups of rows.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Group>,
    /// Zones of the group `size`.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    zones: u16,
    /// Dataplanes in each of them.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u16).range(1..))]
    dataplanes: u16,
}

/// A group of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Group {
    /// From the global to simulated proxies in five zones.
    Policies,
    /// A new service is reached from another zone, through real Envoys.
    Service,
    /// Memory, CPU and bytes of many large zones.
    Size,
}

pub async fn run(args: &Args) -> Result<()> {
    let target = workspace().join("target/bench");
    let dir = target.join("zones-data");
    std::fs::remove_dir_all(&dir).ok();
    let mut rows = Vec::new();
    let wanted = |g: Group| args.only.is_empty() || args.only.contains(&g);
    let see = "see docs/reference/benchmarks.md";
    if wanted(Group::Policies) {
        group(&mut rows, "policies", see, &dir, delivery::policies).await;
    }
    if wanted(Group::Service) {
        group(&mut rows, "service", see, &dir, delivery::new_services).await;
    }
    if wanted(Group::Size) {
        group(&mut rows, "size", see, &dir, |dir| {
            size::rows(dir, args.zones.into(), args.dataplanes.into())
        })
        .await;
    }
    report::publish(&rows, &target.join("zones.json"))
}
