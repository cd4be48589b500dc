//! Nodes die, and their disks lose what was not synced.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Repair, Target};
use crate::{bed::disk::Disk, cluster::Cluster, rng::Rng, topology::Site};
use anyhow::Result;
use nix::sys::signal::Signal;

pub struct PowerLoss;

impl FaultKind for PowerLoss {
    fn name(&self) -> &'static str {
        "power-loss"
    }

    fn target(&self, _variant: usize, rng: &mut Rng, site: &Site) -> Target {
        Target::any(rng, site)
    }

    fn describe(&self, fault: Fault) -> String {
        format!("power loss of {}", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::Unfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        // The nodes must lose their power at the same moment, so first none writes any more.
        let hosts = hit.hosts.clone();
        for &host in &hosts {
            cluster.nodes[host].signal(Signal::SIGSTOP)?;
        }
        for &host in &hosts {
            cluster.nodes[host].cut_power()?;
        }

        let mut disks = hosts.iter().map(|&host| &cluster.nodes[host].disk);
        let evidence = if disks.clone().any(Disk::is_in_memory) {
            FaultEvidence::Skipped("the disk is in memory, so the node was only killed".to_owned())
        } else {
            FaultEvidence::of(!disks.any(Disk::accepts_writes), "the disk was off")
        };

        Ok(Box::new(move |cluster| {
            for host in hosts {
                cluster.nodes[host].disk.power_on()?;
            }
            Ok(evidence)
        }))
    }
}
