//! Cut links between the nodes of a cluster. Proxies still reach every node.

use super::{Fault, FaultKind, FaultRequirement, PlacedFault, Target};
use crate::{rng::Rng, topology::Site};

/// The target loses its links to all other nodes, also to those of other clusters.
const ISOLATED: usize = 0;
/// The target begins the smaller half. In the remaining variant, only the target keeps its links.
const HALVES: usize = 1;
/// The target is heard, but hears nobody. In the other variant it is the reverse.
const DEAF: usize = 1;

pub struct NodePartition;

impl FaultKind for NodePartition {
    fn name(&self) -> &'static str {
        "partition"
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[FaultRequirement::Nodes(2)]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(3)
    }

    fn target(&self, variant: usize, rng: &mut Rng, site: &Site) -> Target {
        match variant {
            ISOLATED => Target::single(rng, site),
            _ => Target::one(rng, site),
        }
    }

    fn describe(&self, fault: Fault) -> String {
        match fault.variant {
            ISOLATED => format!("{} cut off", fault.target),
            HALVES => format!("network in halves, the second from {}", fault.target),
            _ => format!("{} the only bridge", fault.target),
        }
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        let hosts = &hit.site.hosts;
        let is_inside = hosts.contains(&from) && hosts.contains(&to);
        let is_in_half = |host| (0..hosts.len() / 2).any(|i| hit.site.after(hit.host(), i) == host);
        match hit.fault.variant {
            ISOLATED => hit.includes(from) != hit.includes(to),
            // Two nodes have no third between them.
            variant if variant == HALVES || hosts.len() == 2 => {
                is_inside && is_in_half(from) != is_in_half(to)
            }
            _ => is_inside && !hit.includes(from) && !hit.includes(to),
        }
    }
}

pub struct OneWayPartition;

impl FaultKind for OneWayPartition {
    fn name(&self) -> &'static str {
        "one-way-partition"
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[FaultRequirement::Nodes(2)]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.chance(50).into()
    }

    fn describe(&self, fault: Fault) -> String {
        let way = if fault.variant == DEAF {
            "deaf"
        } else {
            "mute"
        };
        format!("{} {way} (one-way cut)", fault.target)
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        hit.includes(from) != hit.includes(to) && hit.includes(to) == (hit.fault.variant == DEAF)
    }
}

pub struct BrokenLink;

impl FaultKind for BrokenLink {
    fn name(&self) -> &'static str {
        "broken-link"
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[FaultRequirement::Mesh, FaultRequirement::Nodes(3)]
    }

    fn describe(&self, fault: Fault) -> String {
        format!("no link between {} and the next node", fault.target)
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        let ends = [hit.host(), hit.site.after(hit.host(), 1)];
        ends.contains(&from) && ends.contains(&to)
    }
}
