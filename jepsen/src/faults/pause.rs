//! SIGSTOP of nodes. Their kernels still accept connections and acknowledge packets.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Repair, Target};
use crate::{cluster::Cluster, rng::Rng, topology::Site};
use anyhow::Result;

pub struct Pause;

impl FaultKind for Pause {
    fn name(&self) -> &'static str {
        "pause"
    }

    fn target(&self, _variant: usize, rng: &mut Rng, site: &Site) -> Target {
        Target::any(rng, site)
    }

    fn describe(&self, fault: Fault) -> String {
        format!("pause of {}", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::Unfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let hosts = hit.hosts.clone();
        for &host in &hosts {
            cluster.nodes[host].pause()?;
        }

        Ok(Box::new(move |cluster| {
            let is_stopped = hosts.iter().all(|&host| cluster.nodes[host].is_stopped());
            for host in hosts {
                cluster.nodes[host].resume()?;
            }
            Ok(FaultEvidence::of(is_stopped, "the process was stopped"))
        }))
    }
}
