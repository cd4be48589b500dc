//! `bench-parts`: measures one component at a time, in this process (`make bench-parts ARGS=…`).

mod connections;
mod encryption;
mod log_engines;
mod planner;
mod replication;
mod writes;

use clap::Parser;

/// The control plane's allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Measure one component of the control plane.
#[derive(Parser)]
#[command(
    version,
    after_help = "Example:\n  make bench-parts ARGS=\"writes /var/tmp/bench 3 encrypted\""
)]
enum Part {
    /// Measure memory per connected proxy, by protocol layer.
    Connections {
        /// The number of proxies [default: 2000].
        #[arg(value_name = "PROXIES")]
        args: Vec<String>,
    },
    /// Measure what encryption at rest adds to a log entry.
    Encryption {
        /// Where to write [default: a temporary directory].
        dir: Option<String>,
    },
    /// Compare the log files with sled as the storage of the Raft log.
    LogEngines {
        /// Where to write [default: the current directory].
        dir: Option<String>,
    },
    /// Measure the planner in a large mesh.
    Planner,
    /// Measure three Raft nodes in one process, without TLS.
    Replication {
        #[arg(value_name = "[DIR] [SECONDS]")]
        args: Vec<String>,
    },
    /// Compare durable writes on one node with the disk's fdatasync.
    Writes {
        #[arg(value_name = "[DIR] [SECONDS] [encrypted]")]
        args: Vec<String>,
    },
}

fn main() -> Result<()> {
    match Part::parse() {
        Part::Connections { args } => {
            connections::run(&args).map_err(|error| error.to_string().into())
        }
        Part::Encryption { dir } => encryption::run(dir),
        Part::LogEngines { dir } => log_engines::run(dir),
        Part::Planner => {
            planner::run();
            Ok(())
        }
        Part::Replication { args } => replication::run(args),
        Part::Writes { args } => writes::run(args),
    }
}
