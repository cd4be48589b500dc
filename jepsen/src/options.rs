//! What a run is told.

use crate::{nemesis::StepRequest, topology::Topology};
use std::{path::PathBuf, time::Duration};

/// What to do.
#[derive(Clone)]
pub struct Options {
    /// How long things are broken.
    pub time: Duration,
    /// Seed.
    pub seed: u64,
    /// Clusters and their nodes.
    pub topology: Topology,
    /// Directory for runs.
    pub out: PathBuf,
    /// One or more builds of `ikada-cp`, which alternate among the hosts.
    pub programs: Vec<PathBuf>,
    /// Library that is loaded into the nodes before all others.
    pub preload: Option<PathBuf>,
    /// Clients take stale reads for linearizable ones.
    pub stale_reads: bool,
    /// The steps of the plan. If there are none, the seed chooses them.
    pub faults: Vec<StepRequest>,
    /// The number of faults that `--incidents` was given.
    pub incident_count: Option<usize>,
    /// Without it, only the store is tested.
    pub mesh: Option<MeshOptions>,
}

/// What a run of the whole mesh needs besides nodes.
#[derive(Clone)]
pub struct MeshOptions {
    pub ikada_dp: PathBuf,
    pub ikadactl: PathBuf,
    pub envoy: PathBuf,
    /// A run with `--incidents` or `--closed-zones` evaluates no alerts.
    pub prometheus: Option<PathBuf>,
    /// The factor by which [`crate::mesh::timeouts`] are shortened.
    pub speedup: u32,
    /// Replaces the heartbeat of the Raft profile that `init` chooses.
    pub heartbeat_millis: Option<u32>,
}
