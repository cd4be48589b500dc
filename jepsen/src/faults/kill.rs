//! SIGKILL of nodes.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Repair, Target};
use crate::{cluster::Cluster, http::Ask, rng::Rng, topology::Site};
use anyhow::Result;

pub struct Kill;

impl FaultKind for Kill {
    fn name(&self) -> &'static str {
        "kill"
    }

    fn target(&self, _variant: usize, rng: &mut Rng, site: &Site) -> Target {
        Target::any(rng, site)
    }

    fn describe(&self, fault: Fault) -> String {
        format!("kill -9 of {}", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::Unfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        for &host in &hit.hosts {
            cluster.nodes[host].kill();
        }

        let is_gone = hit
            .hosts
            .iter()
            .all(|&host| cluster.ask(host, &Ask::get("/")).is_err());
        Ok(FaultEvidence::of(is_gone, "the API does not answer").without_repair())
    }
}
