//! The kinds of fault. Each is one module with a [`FaultKind`], and one entry in [`ALL`]. Those
//! on the path of calls are in [`traffic`] and [`tunnels`].

mod balancer;
mod clock;
mod closed_port;
mod disk_delay;
mod effect;
mod full_disk;
mod kill;
mod partition;
mod pause;
mod power_loss;
mod rejected_listener;
mod reload;
mod replace;
mod saved_restart;
mod slow_line;
mod slow_node;
mod snapshot;
mod starved_node;
mod target;
pub mod traffic;
pub mod tunnels;
mod zone_link;

pub use closed_port::PEERS_STAY;
pub use effect::{NodeHarm, in_force, most_needed_node};
pub use kill::NodeKill;
pub use target::Target;

use crate::{bed::net, cluster::Cluster, rng::Rng, topology::Site};
use anyhow::Result;
use std::fmt;

/// The faults of the control plane, and of how sidecars get their configuration. A new one goes to
/// the end, because seeds choose by position.
pub static ALL: &[&dyn FaultKind] = &[
    &kill::NodeKill,
    &power_loss::PowerLoss,
    &partition::NodePartition,
    &pause::NodePause,
    &zone_link::ZoneLink,
    &partition::OneWayPartition,
    &full_disk::FullDisk,
    &clock::OFFSET,
    &replace::NodeReplacement,
    &zone_link::OneWayZoneLink,
    &disk_delay::HungDisk,
    &disk_delay::SlowDisk,
    &starved_node::StarvedNode,
    &slow_node::SlowNode,
    &closed_port::ClosedPort,
    &partition::BrokenLink,
    &slow_line::SlowLine,
    &balancer::DeadBalancer,
    &clock::JUMP,
    &snapshot::VmSnapshot,
    &reload::SidecarReload,
    &rejected_listener::RejectedListener,
    &saved_restart::SavedRestart,
];

/// What a kind of fault requires of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultRequirement {
    /// A cluster of at least so many nodes.
    Nodes(usize),
    Zones,
    /// A run of the whole mesh, which has root and the tools for it.
    Mesh,
    /// The cluster that has the load balancer.
    Balancer,
    /// The cluster of [`crate::mesh::layout::restarted_services`].
    ChangingPermissions,
    FakeClock,
    /// The primary zone of a failover run.
    Failover,
    /// The mesh of a run with `--incidents`.
    Incidents,
    /// The mesh of a run with `--closed-zones`.
    ClosedZones,
    /// No other fault at the same time.
    Alone,
}

/// Whether a fault was seen to take effect.
pub enum FaultEvidence {
    Seen(String),
    /// That fails the run, unless another fault of the step may have hidden the effect.
    Missing(String),
    /// The cluster's state did not allow the fault.
    Skipped(String),
}

impl FaultEvidence {
    /// `what` states the expected effect.
    pub fn of(is_seen: bool, what: impl Into<String>) -> FaultEvidence {
        if is_seen {
            FaultEvidence::Seen(what.into())
        } else {
            FaultEvidence::Missing(what.into())
        }
    }

    /// The effect `what` was seen, unless there are problems.
    fn unless(what: String, problems: &[String]) -> FaultEvidence {
        if problems.is_empty() {
            FaultEvidence::Seen(what)
        } else {
            FaultEvidence::Missing(format!("{what}: {}", problems.join("; ")))
        }
    }

    /// For a fault that leaves nothing to repair but cut links and stopped nodes.
    fn without_repair(self) -> FaultRepair {
        Box::new(|_| Ok(self))
    }
}

/// Ends a fault. Afterwards the cluster restores all links, and starts the stopped nodes.
pub type FaultRepair = Box<dyn FnOnce(&mut Cluster) -> Result<FaultEvidence>>;

/// One way to break a mesh.
pub trait FaultKind: Sync {
    /// Its name in `--faults` and in the history.
    fn name(&self) -> &'static str;

    fn needs(&self) -> &'static [FaultRequirement] {
        &[]
    }

    /// Returns `None` for a fault of the control plane.
    fn as_traffic_fault(&self) -> Option<&traffic::TrafficFault> {
        None
    }

    fn as_tunnel_fault(&self) -> Option<&tunnels::TunnelFault> {
        None
    }

    /// Chooses a variant, whose meaning is the kind's own.
    fn variant(&self, _rng: &mut Rng) -> usize {
        0
    }

    fn target(&self, _variant: usize, rng: &mut Rng, site: &Site) -> Target {
        Target::single(rng, site)
    }

    fn describe(&self, fault: Fault) -> String;

    /// What it does to the nodes that it hits, besides cutting links.
    fn harm(&self, _hit: &PlacedFault) -> NodeHarm {
        NodeHarm::None
    }

    /// Returns true if it drops the packets of one node to another.
    fn cuts(&self, _hit: &PlacedFault, _from: usize, _to: usize) -> bool {
        false
    }

    /// By default it cuts the links of [`FaultKind::cuts`].
    fn inject(&self, cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
        let links = hit.cuts(cluster.nodes.len());
        cluster.cut(|from, to| links.contains(&(from, to)))?;

        let is_silent = !links.is_empty() && !cluster.net.delivers_any(&links)?;
        let what = format!("no datagram passes in {} directions", links.len());
        Ok(FaultEvidence::of(is_silent, what).without_repair())
    }
}

/// A fault of a plan.
#[derive(Clone, Copy)]
pub struct Fault {
    pub kind: &'static dyn FaultKind,
    pub target: Target,
    pub variant: usize,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind.describe(*self))
    }
}

impl Fault {
    /// The name of its kind.
    pub fn name(&self) -> &'static str {
        self.kind.name()
    }

    /// Its text, with the cluster where there are several.
    pub fn at(&self, site: &Site) -> String {
        if site.name.is_empty() || self.kind.as_tunnel_fault().is_some() {
            self.to_string()
        } else {
            format!("{}: {self}", site.name)
        }
    }

    /// Returns the hosts that it names. `find` is called only if the target depends on the
    /// cluster's state.
    pub fn hosts(self, site: &Site, find: impl FnOnce() -> Option<usize>) -> Vec<usize> {
        match self.target {
            Target::One(host) => vec![host],
            Target::Leader | Target::Serving if site.hosts.len() > 1 => {
                vec![find().unwrap_or(site.hosts.start)]
            }
            Target::Majority(host) => (0..site.quorum()).map(|i| site.after(host, i)).collect(),
            Target::Leader | Target::Serving | Target::All => site.hosts.clone().collect(),
        }
    }
}

/// A fault, and the hosts that it hits. There is at least one.
#[derive(Clone)]
pub struct PlacedFault {
    pub site: Site,
    pub fault: Fault,
    pub hosts: Vec<usize>,
}

impl PlacedFault {
    /// The host of a fault that hits only one.
    pub fn host(&self) -> usize {
        self.hosts[0]
    }

    pub fn includes(&self, host: usize) -> bool {
        self.hosts.contains(&host)
    }

    /// Returns the links (from, to) among `count` nodes that it cuts.
    pub fn cuts(&self, count: usize) -> Vec<(usize, usize)> {
        (0..count)
            .flat_map(|from| (0..count).map(move |to| (from, to)))
            .filter(|&(from, to)| from != to && self.fault.kind.cuts(self, from, to))
            .collect()
    }
}

impl fmt::Display for PlacedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.hosts.iter().map(|&host| net::name(host)).collect();
        write!(f, "{} ({})", self.fault.at(&self.site), names.join(", "))
    }
}

/// Lists the faults of the control plane, and then those on the path of calls.
pub fn kinds() -> impl Iterator<Item = &'static dyn FaultKind> {
    let incidents = traffic::incidents::groups()
        .flatten()
        .filter(|fault| fault.needs().contains(&FaultRequirement::Incidents));
    let on_path = traffic::all()
        .chain(incidents)
        .map(|fault| fault as &dyn FaultKind);
    let of_tunnels = tunnels::ALL.iter().map(|fault| fault as &dyn FaultKind);
    ALL.iter().copied().chain(on_path).chain(of_tunnels)
}

/// Finds a kind by its name.
pub fn named(name: &str) -> Option<&'static dyn FaultKind> {
    kinds().find(|kind| kind.name() == name)
}
