//! What a run is told.

use crate::topology::Topology;
use std::{path::PathBuf, time::Duration};

/// What to do.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long things are broken.
    pub time: Duration,
    /// Seed.
    pub seed: u64,
    /// Clusters and their nodes.
    pub topology: Topology,
    /// Directory for runs.
    pub out: PathBuf,
    /// One or more builds of `ikada-cp`, which the hosts take in turn.
    pub programs: Vec<PathBuf>,
    /// Library that is loaded into the nodes before all others.
    pub preload: Option<PathBuf>,
    /// Clients take stale reads for linearizable ones.
    pub stale_reads: bool,
}
