//! `bench-policies`: what matching policies and generating a proxy's configuration cost
//! (`make bench-policies`).
//!
//! One thread, no network: `bench-xds` measures the same together with the delivery.

mod fleet;
mod gateway;
mod rows;
mod scenario;

/// As in the control plane.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use ikada_bench::report;

/// Measures matching and generation; prints a table and writes target/bench/policies.json.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "Example:\n  bench-policies --only cold,matching"
)]
struct Args {
    /// Only these groups of rows.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Group>,
}

/// A group of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Group {
    /// The first sidecar of a control plane.
    Cold,
    /// A sidecar beside others like it.
    Shared,
    /// 1000 policies against one proxy.
    Matching,
    /// Changed policies among 10 000 sidecars.
    Changes,
    /// `ikadactl diff` among 10 000 sidecars.
    Diff,
    /// Transparent proxying with and without reachable services.
    Reachable,
    /// A builtin gateway with 100 and 1000 routes.
    Gateway,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mut rows = Vec::new();
    for group in Group::value_variants()
        .iter()
        .filter(|g| args.only.is_empty() || args.only.contains(g))
    {
        rows.extend(match group {
            Group::Cold => rows::cold()?,
            Group::Shared => rows::shared()?,
            Group::Matching => rows::matching()?,
            Group::Changes => rows::changes()?,
            Group::Diff => rows::diff()?,
            Group::Reachable => rows::reachable()?,
            Group::Gateway => gateway::rows()?,
        });
    }
    report::publish(
        &rows,
        &ikada_tests::process::workspace().join("target/bench/policies.json"),
    )
}
