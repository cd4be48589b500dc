//! `ikada-bench store` measures the replicated store, beside etcd and beside the disk.
//!
//! The driver starts copies of itself as nodes and as clients, so that each has its own process.

pub mod client;
mod compare;
mod etcd;
mod history;
mod inside;
pub mod node;
mod processes;
mod rbac;
pub mod rest;
mod scenarios;
mod tls;
mod unary;

/// This code is generated from `proto/etcd/kv.proto`.
mod kv {
    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../proto/generated/etcdserverpb.rs"
    ));
}

use anyhow::Result;
use ikada_bench::report::{self, Row};
use ikada_harness::workspace;
use std::path::PathBuf;

#[derive(Clone, Debug, clap::Args)]
pub struct StoreArgs {
    /// Alternating runs of each comparison.
    #[arg(long, default_value_t = 5)]
    pub runs: usize,
    /// Seconds of each run.
    #[arg(long, default_value_t = 3.0)]
    pub seconds: f64,
    /// Only the groups whose name contains this: compare, rest, memory-read, inside, rbac,
    /// history-put, history-bound, failover, large, disk.
    #[arg(long)]
    pub only: Option<String>,
    /// Writes of the group history-bound.
    #[arg(long, default_value_t = 1_000_000)]
    pub history_writes: usize,
    /// A directory on the disk that is to be measured. The data goes into its folder store-data,
    /// which is emptied first. Default: target/bench.
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

#[derive(Clone, Copy)]
enum Group {
    Compare,
    Rest,
    MemoryRead,
    Inside,
    HistoryPut,
    HistoryBound,
    Rbac,
    Failover,
    Large,
    Disk,
}

/// Each group of rows, with its name and its target.
const GROUPS: [(Group, &str, &str); 10] = [
    (
        Group::Compare,
        "compare",
        "p50 ≤ etcd, writes ≥ 2 × etcd, reads ≥ 3 × etcd",
    ),
    (Group::Rest, "rest", "PUT p50 ≤ 1.5 ms, ≥ 5000/s"),
    (Group::MemoryRead, "memory-read", "< 1 µs"),
    (Group::Inside, "inside", "page ≤ 5 ms"),
    (Group::HistoryPut, "history-put", "≤ 1.1 × without"),
    (Group::HistoryBound, "history-bound", "≤ 16 MiB"),
    (Group::Rbac, "rbac", "≤ 1.10"),
    (Group::Failover, "failover", "p50 ≤ 1.5 s, worst ≤ 3 s"),
    (Group::Large, "large", "≤ 500 MB, ≤ 3 s, ≤ 10 s"),
    (Group::Disk, "disk", "≤ 6 × live data"),
];

async fn measure(group: Group, args: &StoreArgs, dir: PathBuf) -> Result<Vec<Row>> {
    match group {
        Group::Compare => compare::rows(args, &dir).await,
        Group::Rest => scenarios::rest_rows(args, &dir).await,
        Group::MemoryRead => scenarios::memory_read(args, &dir).await,
        Group::Inside => inside::rows(&dir).await,
        Group::HistoryPut => history::cost(&dir).await,
        Group::HistoryBound => history::bound(&dir, args.history_writes).await,
        Group::Rbac => rbac::rows(&dir).await,
        Group::Failover => scenarios::failover(args, &dir).await,
        Group::Large => scenarios::large(&dir).await,
        Group::Disk => scenarios::disk(&dir).await,
    }
}

pub async fn run(args: &StoreArgs) -> Result<()> {
    let out = workspace().join("target/bench");
    let dir = args.dir.as_ref().unwrap_or(&out).join("store-data");
    std::fs::remove_dir_all(&dir).ok();
    let mut rows = Vec::new();
    for (group, name, target) in GROUPS {
        if args.only.as_deref().is_none_or(|only| name.contains(only)) {
            report::group(&mut rows, name, target, &dir, |dir| {
                measure(group, args, dir)
            })
            .await;
        }
    }
    report::publish(&rows, &out.join("store.json"))
}
