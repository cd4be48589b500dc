//! The load balancer before a zone's nodes dies. The nodes and the proxies are healthy.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair, Target};
use crate::{bed::net, cluster::Cluster, rng::Rng, topology::Site};
use anyhow::{Context, Result};

/// Its machine dies, so nobody is told. In the other variant only its process dies.
const SILENT: usize = 1;
const TABLE: &str = "dead_balancer";

pub struct DeadBalancer;

impl FaultKind for DeadBalancer {
    fn name(&self) -> &'static str {
        "dead-balancer"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh, Need::Balancer]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(2)
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, fault: Fault) -> String {
        let part = if fault.variant == SILENT {
            "machine"
        } else {
            "process"
        };
        format!("the load balancer's {part} dies")
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::NoBalancer
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let is_silent = hit.fault.variant == SILENT;
        if is_silent {
            net::add_filter(net::SWITCH, TABLE, "meta l4proto tcp drop")?;
        }

        let mesh = cluster.mesh.as_mut().context("there is no mesh")?;
        let connections = mesh.balancer.stop();

        Ok(Box::new(move |cluster| {
            if is_silent {
                net::delete_filter(net::SWITCH, TABLE)?;
            }
            cluster
                .mesh
                .as_mut()
                .context("there is no mesh")?
                .balancer
                .start()?;
            Ok(FaultEvidence::of(
                connections > 0,
                format!("{connections} connections were lost"),
            ))
        }))
    }
}
