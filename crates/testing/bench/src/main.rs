//! `bench-store`: what the replicated store does, beside etcd and beside what the disk does
//! (`make bench-store`).
//!
//! The program starts copies of itself as nodes and as clients, so that what is measured and what
//! measures are processes of their own.

mod client;
mod etcd;
mod history;
mod inside;
mod node;
mod processes;
mod rbac;
mod rest;
mod store;
mod unary;

/// Generated from `proto/etcd/kv.proto`.
mod kv {
    include!("../../../../proto/generated/etcdserverpb.rs");
}

/// As in the control plane.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

use anyhow::Result;
use clap::{Parser, Subcommand};
use ikada_bench::report::{self, Row};
use std::{future::Future, path::Path};
use store::StoreArgs;

/// Measures the replicated store.
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Measure everything, print the table and write target/bench/store.json.
    Run(StoreArgs),
    /// One of our nodes with etcd's KV interface in front; started by `run`.
    Node(node::NodeArgs),
    /// A client of that interface; started by `run`.
    Client(client::ClientArgs),
    /// A client of the REST API; started by `run`.
    Rest(rest::RestArgs),
}

/// Runs one group of rows in a directory of its own. A group that fails is a row that says why.
async fn group<F: Future<Output = Result<Vec<Row>>>>(
    rows: &mut Vec<Row>,
    only: Option<&str>,
    name: &str,
    target: &str,
    dir: &Path,
    work: impl FnOnce(std::path::PathBuf) -> F,
) {
    if only.is_some_and(|o| !name.contains(o)) {
        return;
    }
    eprintln!("{name}");
    let dir = dir.join(name);
    let done = match std::fs::create_dir_all(&dir) {
        Ok(()) => work(dir.clone()).await,
        Err(e) => Err(e.into()),
    };
    match done {
        Ok(more) => {
            rows.extend(more);
            std::fs::remove_dir_all(&dir).ok();
        }
        Err(e) => {
            eprintln!("  failed: {e:#}; logs in {}", dir.display());
            rows.push(Row::missing(name, target, &format!("{e:#}")));
        }
    }
}

async fn run(args: &StoreArgs) -> Result<()> {
    let target = ikada_tests::process::workspace().join("target/bench");
    let dir = args.dir.as_ref().unwrap_or(&target).join("store-data");
    std::fs::remove_dir_all(&dir).ok();
    let mut rows = Vec::new();
    let only = args.only.as_deref();
    group(
        &mut rows,
        only,
        "compare",
        "p50 ≤ 0.5 × etcd, writes ≥ 2 × etcd, reads ≥ 3 × etcd",
        &dir,
        |d| async move { store::compare(args, &d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "rest",
        "PUT p50 ≤ 1.5 ms, ≥ 5000/s",
        &dir,
        |d| async move { store::rest_rows(args, &d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "memory-read",
        "< 1 µs",
        &dir,
        |d| async move { store::memory_read(args, &d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "inside",
        "page ≤ 5 ms",
        &dir,
        |d| async move { inside::rows(&d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "history-put",
        "≤ 1.1 × without",
        &dir,
        |d| async move { history::cost(&d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "history-bound",
        "≤ 16 MiB",
        &dir,
        |d| async move { history::bound(&d, args.history_writes).await },
    )
    .await;
    group(&mut rows, only, "rbac", "≤ 1.10", &dir, |d| async move {
        rbac::rows(&d).await
    })
    .await;
    group(
        &mut rows,
        only,
        "failover",
        "p50 ≤ 1.5 s, worst ≤ 3 s",
        &dir,
        |d| async move { store::failover(args, &d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "large",
        "≤ 500 MB, ≤ 3 s, ≤ 10 s",
        &dir,
        |d| async move { store::large(args, &d).await },
    )
    .await;
    group(
        &mut rows,
        only,
        "disk",
        "≤ 6 × live data",
        &dir,
        |d| async move { store::disk(args, &d).await },
    )
    .await;
    report::publish(&rows, &target.join("store.json"))
}

fn main() -> Result<()> {
    ikada_tests::process::init();
    let mut many = tokio::runtime::Builder::new_multi_thread();
    // Who measures shares the processor with what it measures: one thread is enough for clients.
    let mut one = tokio::runtime::Builder::new_current_thread();
    match Cli::parse().command {
        Action::Run(args) => many.enable_all().build()?.block_on(run(&args)),
        Action::Node(args) => many.enable_all().build()?.block_on(node::run(args)),
        Action::Client(args) => {
            println!(
                "{}",
                serde_json::to_string(&one.enable_all().build()?.block_on(client::run(args))?)?
            );
            Ok(())
        }
        Action::Rest(args) => {
            println!(
                "{}",
                serde_json::to_string(&one.enable_all().build()?.block_on(rest::run(args))?)?
            );
            Ok(())
        }
    }
}
