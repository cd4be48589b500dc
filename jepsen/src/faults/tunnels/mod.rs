//! The faults of a run with `--closed-zones`.

mod injection;
mod parts;

use super::{Fault, FaultKind, FaultRepair, FaultRequirement, PlacedFault, Target};
use crate::{
    cluster::Cluster,
    facts::{CallPath, MeshEvent, TunnelLoss},
    mesh::{
        self,
        layout::{
            self, CallFlow,
            closed_zones::{EAST, EAST_INGRESSES, NORTH, NORTH_INGRESS, OPEN_INGRESSES},
        },
    },
    rng::Rng,
    topology::{Site, Topology},
};
use anyhow::Result;
use parts::RoutePart::{self, Ingress, Router};

const WEST_1: RoutePart = Ingress(OPEN_INGRESSES[0]);
const WEST_2: RoutePart = Ingress(OPEN_INGRESSES[1]);
const EAST_1: RoutePart = Ingress(EAST_INGRESSES[0]);
const EAST_2: RoutePart = Ingress(EAST_INGRESSES[1]);

pub const DROPPED_NAT: &str = "dropped-nat";

pub static ALL: [TunnelFault; 14] = [
    TunnelFault {
        name: DROPPED_NAT,
        action: TunnelAction::DropNatState,
        variants: &[&[Router(EAST)], &[Router(EAST), Router(NORTH)]],
    },
    TunnelFault {
        name: "cut-link",
        action: TunnelAction::Cut,
        variants: &[&[link(0, 0)], &[link(0, 1)], &[link(1, 0)], &[link(1, 1)]],
    },
    TunnelFault {
        name: "cut-closed-ingress",
        action: TunnelAction::Cut,
        variants: &[&[link(0, 0), link(0, 1)], &[link(1, 0), link(1, 1)]],
    },
    TunnelFault {
        name: "cut-open-ingress",
        action: TunnelAction::Cut,
        variants: &[&[link(0, 0), link(1, 0)], &[link(0, 1), link(1, 1)]],
    },
    TunnelFault {
        name: "cut-three-links",
        action: TunnelAction::Cut,
        variants: &[
            &[link(0, 0), link(0, 1), link(1, 0)],
            &[link(0, 1), link(1, 0), link(1, 1)],
        ],
    },
    TunnelFault {
        name: "cut-site",
        action: TunnelAction::Cut,
        variants: &[&[Router(EAST)]],
    },
    TunnelFault {
        name: "killed-open-ingress",
        action: TunnelAction::KillIngress,
        variants: &[&[WEST_1], &[WEST_2]],
    },
    TunnelFault {
        name: "killed-closed-ingress",
        action: TunnelAction::KillIngress,
        variants: &[&[EAST_1], &[EAST_2]],
    },
    TunnelFault {
        name: "killed-open-ingresses",
        action: TunnelAction::KillIngress,
        variants: &[&[WEST_1, WEST_2]],
    },
    TunnelFault {
        name: "killed-closed-ingresses",
        action: TunnelAction::KillIngress,
        variants: &[&[EAST_1, EAST_2], &[Ingress(NORTH_INGRESS)]],
    },
    TunnelFault {
        name: "killed-open-tunnel",
        action: TunnelAction::KillTunnelProcess,
        variants: &[&[WEST_1], &[WEST_2]],
    },
    TunnelFault {
        name: "killed-closed-tunnel",
        action: TunnelAction::KillTunnelProcess,
        variants: &[&[EAST_1], &[EAST_2]],
    },
    TunnelFault {
        name: "reloaded-open-ingress",
        action: TunnelAction::Reload,
        variants: &[&[WEST_1], &[WEST_2]],
    },
    TunnelFault {
        name: "reloaded-closed-ingress",
        action: TunnelAction::Reload,
        variants: &[&[EAST_1], &[EAST_2], &[Ingress(NORTH_INGRESS)]],
    },
];

const fn link(closed: usize, open: usize) -> RoutePart {
    RoutePart::Link {
        closed: EAST_INGRESSES[closed],
        open: OPEN_INGRESSES[open],
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TunnelAction {
    DropNatState,
    Cut,
    KillIngress,
    KillTunnelProcess,
    Reload,
}

pub struct TunnelFault {
    name: &'static str,
    action: TunnelAction,
    /// The seed chooses which parts it hits.
    variants: &'static [&'static [RoutePart]],
}

impl TunnelFault {
    /// Returns true if it holds until its repair, and is not over by itself.
    pub fn needs_repair(&self) -> bool {
        matches!(self.action, TunnelAction::Cut | TunnelAction::KillIngress)
    }

    pub fn hosts(&self, fault: Fault, topology: &Topology) -> Vec<usize> {
        let parts = self.variants[fault.variant].iter();
        let mut hosts: Vec<usize> = parts.flat_map(|part| part.hosts(topology)).collect();
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }

    /// Returns true if new calls may have to avoid its parts.
    fn takes_parts_away(&self) -> bool {
        self.needs_repair() || self.action == TunnelAction::KillTunnelProcess
    }
}

impl FaultKind for TunnelFault {
    fn name(&self) -> &'static str {
        self.name
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[FaultRequirement::ClosedZones]
    }

    fn as_tunnel_fault(&self) -> Option<&TunnelFault> {
        Some(self)
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(self.variants.len())
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, fault: Fault) -> String {
        let names: Vec<String> = self.variants[fault.variant]
            .iter()
            .map(|part| match *part {
                Ingress(name) => name.to_owned(),
                RoutePart::Link { closed, open } => format!("{closed}/{open}"),
                Router(EAST) => "east".to_owned(),
                Router(_) => "north".to_owned(),
            })
            .collect();
        format!("{} at {}", self.name, names.join(", "))
    }

    fn cuts(&self, hit: &PlacedFault, from: usize, to: usize) -> bool {
        self.action == TunnelAction::Cut && hit.includes(from) != hit.includes(to)
    }

    fn inject(&self, cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
        let shared = cluster.shared.clone();
        let parts = self.variants[hit.fault.variant];
        let began = shared.recorder.seconds();
        let injected = match self.action {
            TunnelAction::DropNatState => injection::drop_nat_state(cluster, parts),
            TunnelAction::Cut => injection::cut(cluster, hit, parts),
            TunnelAction::KillIngress => injection::kill_ingresses(cluster, hit),
            TunnelAction::KillTunnelProcess => injection::kill_tunnel_processes(cluster, hit),
            TunnelAction::Reload => injection::reload(cluster, hit),
        }?;

        if injected.breaks_connections {
            shared.recorder.note(MeshEvent::TunnelLoss(TunnelLoss {
                fault: self.name.to_owned(),
                began,
                paths: paths_through(&shared.topology, parts),
                is_silent: matches!(self.action, TunnelAction::DropNatState | TunnelAction::Cut),
            }));
        }
        mesh::begin_new_connections(cluster)?;
        Ok(injected.repair)
    }
}

/// Lists the paths whose calls may pass through something that these faults hit.
pub fn disturbed_paths(topology: &Topology, hits: &[PlacedFault]) -> Vec<CallPath> {
    paths_through(topology, &hit_parts(hits, |_| true))
}

/// Lists the paths for which these faults leave no route.
pub fn blocked_paths(topology: &Topology, hits: &[PlacedFault]) -> Vec<CallPath> {
    let lost = hit_parts(hits, TunnelFault::takes_parts_away);
    let mut flows = layout::flows(topology);
    flows.retain(|flow| !parts::has_route(flow, &lost));
    flows.iter().map(CallFlow::path).collect()
}

fn hit_parts(hits: &[PlacedFault], is_counted: fn(&TunnelFault) -> bool) -> Vec<RoutePart> {
    let mut parts = Vec::new();
    for hit in hits {
        if let Some(fault) = hit.fault.kind.as_tunnel_fault()
            && is_counted(fault)
        {
            parts.extend(fault.variants[hit.fault.variant]);
        }
    }
    parts
}

fn paths_through(topology: &Topology, parts: &[RoutePart]) -> Vec<CallPath> {
    let mut flows = layout::flows(topology);
    flows.retain(|flow| parts.iter().any(|part| part.carries(flow)));
    flows.iter().map(CallFlow::path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn only_the_loss_of_a_whole_side_excuses_new_calls() {
        let topology = Topology::with_closed_zones(1);
        let mut blocking = BTreeSet::new();

        for kind in &ALL {
            for variant in 0..kind.variants.len() {
                let fault = Fault {
                    kind,
                    target: Target::All,
                    variant,
                };
                let hit = PlacedFault {
                    site: topology.zones[EAST].clone(),
                    fault,
                    hosts: kind.hosts(fault, &topology),
                };
                if !blocked_paths(&topology, &[hit]).is_empty() {
                    blocking.insert(kind.name);
                }
            }
        }

        assert_eq!(
            Vec::from_iter(blocking),
            [
                "cut-site",
                "killed-closed-ingresses",
                "killed-open-ingresses"
            ]
        );
    }
}
