//! `ikada-bench policies` measures policy matching and the generation of a proxy's configuration.
//!
//! One thread, no network: `ikada-bench xds` measures the same together with the delivery.

mod fleet;
mod gateway;
mod rows;
mod scenario;

use anyhow::Result;
use clap::ValueEnum;
use ikada_bench::report;
use ikada_harness::workspace;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  ikada-bench policies --only cold,matching")]
pub struct Args {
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

pub fn run(args: &Args) -> Result<()> {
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
    report::publish(&rows, &workspace().join("target/bench/policies.json"))
}
