//! The one benchmark driver. `make bench-NAME` compiles it like the packages, and runs the
//! subcommand NAME.

mod planner;
mod policies;
mod store;
mod xds;
mod zones;

use anyhow::Result;
use clap::Parser;
use store::client::Figures;
use tokio::runtime::{Builder, Runtime};

/// The control plane uses the same allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measure Ikada. The tables are also written to target/bench as JSON.
#[derive(Parser)]
#[command(version)]
enum Benchmark {
    /// Measure the replicated store, beside etcd and the disk.
    Store(store::StoreArgs),
    /// Measure propagation, CPU and memory with thousands of proxies.
    Xds(xds::Args),
    /// Measure a global and its zones.
    Zones(zones::Args),
    /// Measure the matching of policies and the generation of configuration.
    Policies(policies::Args),
    /// Measure how long the planner takes to find the proxies that a change affects.
    Planner,
    /// Serve etcd's KV interface from a store node, as a child process of `store`.
    #[command(hide = true)]
    KvNode(store::node::NodeArgs),
    /// Call etcd's KV interface, as a child process of `store`.
    #[command(hide = true)]
    KvClient(store::client::ClientArgs),
    /// Call the REST API, as a child process of `store`.
    #[command(hide = true)]
    RestClient(store::rest::RestArgs),
}

fn main() -> Result<()> {
    ikada_harness::init();
    match Benchmark::parse() {
        Benchmark::Store(args) => Runtime::new()?.block_on(store::run(&args)),
        Benchmark::Xds(args) => two_threads()?.block_on(xds::run(&args)),
        Benchmark::Zones(args) => two_threads()?.block_on(zones::run(&args)),
        Benchmark::Policies(args) => policies::run(&args),
        Benchmark::Planner => {
            planner::run();
            Ok(())
        }
        Benchmark::KvNode(args) => Runtime::new()?.block_on(store::node::run(args)),
        Benchmark::KvClient(args) => run_client(store::client::run(args)),
        Benchmark::RestClient(args) => run_client(store::rest::run(args)),
    }
}

fn two_threads() -> std::io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
}

/// Prints a client's figures as JSON. The client gets one thread, because it shares the cores with
/// what it measures.
fn run_client(client: impl Future<Output = Result<Figures>>) -> Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    println!("{}", serde_json::to_string(&runtime.block_on(client)?)?);
    Ok(())
}
