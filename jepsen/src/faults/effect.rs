//! Derives what faults take away from a mesh. It uses only what was injected, and never what the
//! nodes report, because the checkers compare the two.

use super::{PlacedFault, tunnels};
use crate::{
    facts::ActiveFaults,
    mesh::layout,
    topology::{Site, Topology},
};
use std::collections::BTreeSet;

/// What a fault does to a node that it hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeHarm {
    /// The node must keep working.
    None,
    /// It may rightly be called fit or unfit.
    MaybeUnfit,
    /// Its cluster must not count on it.
    Unfit,
    /// It replicates, but proxies and zones cannot connect to it.
    Unreachable,
    /// Proxies that use the load balancer cannot connect to it.
    NoBalancer,
    /// The sidecars of [`layout::restarted_services`] cannot connect to it.
    NoRestartedSidecars,
}

struct CombinedFaults<'a> {
    hits: &'a [PlacedFault],
    cuts: BTreeSet<(usize, usize)>,
}

impl<'a> CombinedFaults<'a> {
    fn new(topology: &Topology, hits: &'a [PlacedFault]) -> Self {
        let cuts = hits
            .iter()
            .flat_map(|hit| hit.cuts(topology.hosts()))
            .collect();
        CombinedFaults { hits, cuts }
    }

    fn has(&self, host: usize, harm: NodeHarm) -> bool {
        self.hits
            .iter()
            .any(|hit| hit.includes(host) && hit.fault.kind.harm(hit) == harm)
    }

    fn is_sound(&self, host: usize) -> bool {
        !self.has(host, NodeHarm::Unfit) && !self.has(host, NodeHarm::MaybeUnfit)
    }

    fn is_linked(&self, a: usize, b: usize) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    /// The sound nodes of `site` that have a link to `host`, which may be one of them.
    fn sound_peers(&self, site: &Site, host: usize) -> usize {
        let peers = site.hosts.clone();
        peers
            .filter(|&peer| self.is_sound(peer) && self.is_linked(host, peer))
            .count()
    }

    /// The nodes that can certainly lead.
    fn electable(&self, site: &Site) -> Vec<usize> {
        let hosts = site.hosts.clone();
        hosts
            .filter(|&host| self.is_sound(host) && self.sound_peers(site, host) >= site.quorum())
            .collect()
    }

    fn has_reachable_fit_node(&self, site: &Site) -> bool {
        let unreachable = site
            .hosts
            .clone()
            .filter(|&host| self.has(host, NodeHarm::Unreachable));
        !self.electable(site).is_empty() && unreachable.count() < site.quorum()
    }

    fn is_degraded(&self, site: &Site) -> bool {
        site.hosts.clone().any(|host| {
            self.has(host, NodeHarm::Unfit)
                || site.hosts.clone().any(|peer| !self.is_linked(host, peer))
        })
    }

    fn certainly_syncs(&self, zone: &Site, global: &Site) -> bool {
        let servers = self.electable(global);
        self.has_reachable_fit_node(global)
            && self
                .electable(zone)
                .iter()
                .all(|&a| servers.iter().all(|&b| self.is_linked(a, b)))
    }

    fn cannot_sync(&self, zone: &Site, global: &Site) -> bool {
        zone.hosts
            .clone()
            .all(|a| global.hosts.clone().all(|b| !self.is_linked(a, b)))
    }
}

/// Returns what these faults take away together.
pub fn in_force(topology: &Topology, hits: &[PlacedFault]) -> ActiveFaults {
    let combined = CombinedFaults::new(topology, hits);
    let main = &topology.main;
    let mut faults = ActiveFaults {
        names: hits.iter().map(PlacedFault::to_string).collect(),
        ..ActiveFaults::default()
    };

    for site in topology.sites() {
        if combined.is_degraded(site) {
            faults.degraded.push(site.name.to_owned());
        }
        if combined.has(site.hosts.start, NodeHarm::NoBalancer) {
            faults.impaired.push(site.name.to_owned());
            // Another fault can keep a node from recording when its proxies left.
            if hits.len() == 1 {
                faults.without_proxies.push(site.name.to_owned());
            }
        }
        if site != main && combined.cannot_sync(site, main) {
            faults
                .impaired
                .extend([site.name, main.name].map(str::to_owned));
        }
    }

    let restarted = layout::restarted_services(topology);
    for service in layout::services(topology) {
        let zone = &topology.mesh_zones()[service.zone];
        let is_cut_off = restarted.contains(&service)
            && combined.has(zone.hosts.start, NodeHarm::NoRestartedSidecars);
        let gets_changes = combined.has_reachable_fit_node(zone)
            && !is_cut_off
            && (zone == main || combined.certainly_syncs(zone, main))
            && !(service.uses_balancer && combined.has(zone.hosts.start, NodeHarm::NoBalancer));
        if !gets_changes {
            faults.stranded.push(service.name.to_owned());
        }
    }

    for hit in hits {
        if let Some(fault) = hit.fault.kind.as_traffic_fault() {
            let mut flows = layout::flows(topology);
            flows.retain(|flow| fault.disturbs(flow));
            faults.disturbed = flows.iter().map(layout::CallFlow::path).collect();
            faults.traffic_fault = Some(hit.fault.name().to_owned());
        }
    }
    if topology.has_closed_zones {
        faults.disturbed = tunnels::disturbed_paths(topology, hits);
        faults.blocked = tunnels::blocked_paths(topology, hits);
    }
    faults
}

/// Returns the node whose loss would hurt a cluster most under these faults. `turn` decides among
/// equals.
pub fn most_needed_node(
    topology: &Topology,
    hits: &[PlacedFault],
    site: &Site,
    turn: usize,
) -> usize {
    let combined = CombinedFaults::new(topology, hits);
    (0..site.hosts.len())
        .map(|place| site.after(site.hosts.start, place + turn))
        .max_by_key(|&host| (combined.is_sound(host), combined.sound_peers(site, host)))
        .unwrap_or(site.hosts.start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{Fault, Target, named};

    fn hit(topology: &Topology, name: &str, hosts: &[usize]) -> PlacedFault {
        PlacedFault {
            site: topology.site_of(hosts[0]).clone(),
            fault: Fault {
                kind: named(name).unwrap(),
                target: Target::One(hosts[0]),
                variant: 0,
            },
            hosts: hosts.to_vec(),
        }
    }

    #[test]
    fn one_lost_node_degrades_its_cluster_and_excuses_no_proxy() {
        let topology = Topology::with_zones(3);
        for name in [
            "kill",
            "partition",
            "broken-link",
            "hung-disk",
            "clock-jump",
        ] {
            for (host, cluster) in [(0, "global"), (3, "east")] {
                let faults = in_force(&topology, &[hit(&topology, name, &[host])]);

                assert_eq!(faults.degraded, [cluster], "{name}");
                assert!(faults.stranded.is_empty(), "{name}");
            }
        }
    }

    #[test]
    fn two_faults_can_take_the_quorum_of_one_zone() {
        let topology = Topology::with_zones(3);
        let hits = [
            hit(&topology, "kill", &[3]),
            hit(&topology, "hung-disk", &[4]),
        ];

        assert_eq!(
            in_force(&topology, &hits).stranded,
            ["web", "db", "api", "cache", "ledger"]
        );
    }

    #[test]
    fn a_restart_from_the_saved_configuration_strands_only_the_restarted_sidecars() {
        let topology = Topology::with_zones(3);
        let faults = in_force(&topology, &[hit(&topology, "saved-restart", &[3, 4, 5])]);

        assert_eq!(faults.stranded, ["web", "db", "ledger"]);
    }

    #[test]
    fn a_cut_zone_impairs_both_ends_and_strands_only_its_proxies() {
        let topology = Topology::with_zones(3);
        let faults = in_force(&topology, &[hit(&topology, "link", &[6])]);

        assert!(faults.degraded.is_empty());
        assert_eq!(faults.impaired, ["west", "global"]);
        assert_eq!(faults.stranded, ["shop"]);
    }

    #[test]
    fn the_node_between_the_ends_of_a_broken_link_is_needed_most() {
        let topology = Topology::alone(3);
        let hits = [hit(&topology, "broken-link", &[0])];

        for turn in 0..3 {
            assert_eq!(most_needed_node(&topology, &hits, &topology.main, turn), 2);
        }
    }
}
