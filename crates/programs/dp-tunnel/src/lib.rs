//! The tunnel process of an ingress. [`ikada_model::tunnel`] describes its place in the mesh.
//!
//! ```text
//!                open ingress                           closed ingress
//! client ─► port ─► open ◄─ Unix socket ◄─ Envoy ◄─ TLS ─ closed ─► Envoy ─► server
//! ```
//!
//! A tunnel is one TLS connection, and carries one call. The closed side keeps a few idle ones at
//! each open ingress. The open side claims one for a call, and reads nothing of the call until the
//! closed side has accepted it. So a call can try several tunnels, and is never replayed.
//!
//! `message` has the protocol, `carry` moves a call's bytes, and `handover` replaces the process.

mod call_stream;
mod carry;
mod closed;
mod context;
mod handover;
mod identity;
mod listen;
mod message;
mod open;
mod ports;
mod process;
mod report;
mod silence;
#[cfg(test)]
mod tests;
mod transport;
mod tunnel;
mod worker;

use ikada_model::tunnel::{TunnelPlan, TunnelReport};
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, time::Duration};

pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// What a tunnel process starts with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerConfig {
    /// The Unix socket to which the Envoy of an open ingress passes tunnels.
    pub tunnel_socket: PathBuf,
    /// The Unix socket at which the next tunnel process takes over.
    pub handover_socket: PathBuf,
    /// The private key, as PEM. It is created if it is missing.
    pub key_file: PathBuf,
    pub threads: usize,
}

/// A line of JSON from `ikada-dp`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum WorkerOrder {
    Follow(TunnelPlan),
    /// The ingress stops. A closed one takes no more calls, and open connections go on.
    Drain,
}

/// A line of JSON to `ikada-dp`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum WorkerEvent {
    /// It has taken over from the tunnel processes with these ids, which end with their
    /// connections.
    TookOverFrom(Vec<i32>),
    /// It comes each [`REPORT_INTERVAL`] after the first plan, and so shows that the process runs.
    Report(TunnelReport),
}

/// Takes orders on the standard input, and writes events to the standard output. It outlasts both,
/// and returns when its parent has ended, or when it has a successor and no connection left.
///
/// # Errors
/// It cannot start.
pub fn run_worker(config: WorkerConfig) -> anyhow::Result<()> {
    process::run(config)
}
