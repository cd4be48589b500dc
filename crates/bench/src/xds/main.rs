//! `bench-xds`: what a change costs a control plane with thousands of proxies (`make bench-xds`).
//!
//! Each scenario starts a real `ikada-cp` with its data on the disk; the proxies are those of the load generator, in this process. CPU seconds and
//! memory are of the control plane's process alone; times include what the generator takes of the same cores.

mod peer;
mod scenarios;

/// As in the control plane.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

use anyhow::Result;
use clap::Parser;
use ikada_bench::report::{self, Row, group};
use std::path::PathBuf;

/// Measures the delivery of configuration to proxies; prints a table and writes target/bench/xds.json.
#[derive(Clone, Debug, Parser)]
#[command(version)]
pub struct Args {
    /// Only these groups of rows.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Group>,
    /// Numbers of sidecars at which the scenario with 1000 services is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 3000, 10_000])]
    sizes: Vec<usize>,
    /// Seconds of the idle rows.
    #[arg(long, default_value_t = 30)]
    idle: u64,
    /// Seconds of churn.
    #[arg(long, default_value_t = 120)]
    churn: u64,
    /// Times that an endpoint is added and removed, and that a policy on one service changes.
    #[arg(long, default_value_t = 30)]
    changes: usize,
    /// Write the table into the section of this document that has a place for it (docs/reference/benchmarks.md).
    #[arg(long)]
    docs: Option<PathBuf>,
    /// What is to be known about the run; stands over the table in the document.
    #[arg(long, requires = "docs")]
    note: Option<String>,
    /// Measure nothing: take the rows of this report.
    #[arg(long, requires = "docs")]
    from: Option<PathBuf>,
    /// Where data goes; must be on the disk that is to be measured. Default: a directory beside the report that is removed afterwards.
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// A group of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Group {
    /// The two scenarios in which stock Kuma was measured.
    Peer,
    /// 1000 services, each sidecar reaching 20, at every size below the largest.
    Scale,
    /// The same at the largest size.
    Full,
    /// Transparent proxying with and without reachable services.
    Reachable,
}

async fn run(args: &Args) -> Result<()> {
    if let Some(from) = &args.from {
        return document(args, &report::read(from)?);
    }
    let target = ikada_tests::process::workspace().join("target/bench");
    let dir = args.dir.clone().unwrap_or_else(|| target.join("xds-data"));
    std::fs::remove_dir_all(&dir).ok();
    let mut rows = Vec::new();
    let wanted = |g: Group| args.only.is_empty() || args.only.contains(&g);
    if wanted(Group::Peer) {
        for measured in &peer::MEASURED {
            let name = format!("peer {}", measured.sidecars);
            group(&mut rows, &name, peer::TARGET, &dir, |d| async move { peer::run(measured, args, &d).await }).await;
        }
    }
    let mut sizes = args.sizes.clone();
    sizes.sort_unstable();
    let largest = sizes.last().copied();
    for size in sizes {
        if wanted(if Some(size) == largest { Group::Full } else { Group::Scale }) {
            let name = format!("sidecars {size}");
            group(&mut rows, &name, "see docs/reference/benchmarks.md", &dir, |d| async move { scenarios::sidecars(size, args, &d).await }).await;
        }
    }
    if wanted(Group::Reachable) {
        group(&mut rows, "reachable", "all configured ≤ 60 s", &dir, |d| async move { scenarios::reachable(&d).await }).await;
    }
    report::publish(&rows, &target.join("xds.json"))?;
    document(args, &rows)
}

fn document(args: &Args, rows: &[Row]) -> Result<()> {
    let Some(docs) = &args.docs else { return Ok(()) };
    let note = args.note.as_ref().map_or(String::new(), |n| format!("{n}\n\n"));
    report::insert(docs, "bench-xds", &format!("{note}{}", report::table(rows)))
}

fn main() -> Result<()> {
    ikada_tests::process::init();
    let args = Args::parse();
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(run(&args))
}
