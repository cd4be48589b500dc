//! Which hosts make up which Raft cluster.

use std::ops::Range;

pub const PROXY_PORT: u16 = 5678;
pub const DIAGNOSTICS_PORT: u16 = 5680;
pub const KDS_PORT: u16 = 5685;
pub const PEER_PORT: u16 = 5690;
pub const INGRESS_PORT: u16 = 10001;

/// The hosts of one Raft cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// `global`, or the name of a zone. Empty for a cluster that is alone.
    pub name: &'static str,
    /// Its hosts.
    pub hosts: Range<usize>,
}

impl Site {
    pub fn quorum(&self) -> usize {
        self.hosts.len() / 2 + 1
    }
    /// The port to which its proxies connect, or on a global its zones.
    pub fn serving_port(&self) -> u16 {
        if self.name == "global" {
            KDS_PORT
        } else {
            PROXY_PORT
        }
    }
    /// The host that comes so many places after another one, round and round.
    pub fn after(&self, host: usize, places: usize) -> usize {
        self.hosts.start + (host - self.hosts.start + places) % self.hosts.len()
    }
}

/// All clusters of a run.
#[derive(Clone, Debug)]
pub struct Topology {
    /// Where registers and the set are kept: the global, when there are zones.
    pub main: Site,
    /// Its zones.
    pub zones: Vec<Site>,
    /// The mesh has the replicated services that faults on the path of calls need.
    pub tests_failover: bool,
    /// It also has a database, and clients whose tally can be compared with the tools'.
    pub tests_incidents: bool,
    /// Two of its three zones are behind NAT.
    pub has_closed_zones: bool,
}

impl Topology {
    /// One standalone cluster.
    pub fn alone(nodes: usize) -> Topology {
        Topology {
            main: Site {
                name: "",
                hosts: 0..nodes,
            },
            zones: Vec::new(),
            tests_failover: false,
            tests_incidents: false,
            has_closed_zones: false,
        }
    }
    /// A global and a zone of so many nodes each, and a zone of one.
    pub fn with_zones(nodes: usize) -> Topology {
        let zones = vec![
            Site {
                name: "east",
                hosts: nodes..2 * nodes,
            },
            Site {
                name: "west",
                hosts: 2 * nodes..2 * nodes + 1,
            },
        ];
        Topology {
            main: Site {
                name: "global",
                hosts: 0..nodes,
            },
            zones,
            tests_failover: false,
            tests_incidents: false,
            has_closed_zones: false,
        }
    }
    /// Adds a third zone of one node. Its client has no local instance, so it uses both others.
    pub fn for_failover(nodes: usize) -> Topology {
        let mut topology = Topology::with_zones(nodes);
        let host = topology.hosts();
        topology.zones.push(Site {
            name: "north",
            hosts: host..host + 1,
        });
        topology.tests_failover = true;
        topology
    }
    /// Two zones. No call enters the second one until the first has a fault.
    pub fn for_incidents(nodes: usize) -> Topology {
        Topology {
            tests_failover: true,
            tests_incidents: true,
            ..Topology::with_zones(nodes)
        }
    }
    /// Three zones, of which only the second accepts connections.
    pub fn with_closed_zones(nodes: usize) -> Topology {
        Topology {
            tests_failover: false,
            has_closed_zones: true,
            ..Topology::for_failover(nodes)
        }
    }
    /// Returns false if the faults are on the path of calls, which then get all of the CPU.
    pub fn tests_store(&self) -> bool {
        !self.tests_failover && !self.has_closed_zones
    }
    /// All clusters, the main one first.
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        std::iter::once(&self.main).chain(&self.zones)
    }
    /// The cluster that a host belongs to.
    pub fn site_of(&self, host: usize) -> &Site {
        self.zones
            .iter()
            .find(|zone| zone.hosts.contains(&host))
            .unwrap_or(&self.main)
    }
    /// The clusters that can have proxies.
    pub fn mesh_zones(&self) -> &[Site] {
        if self.zones.is_empty() {
            std::slice::from_ref(&self.main)
        } else {
            &self.zones
        }
    }
    /// How many hosts have a node.
    pub fn hosts(&self) -> usize {
        self.sites().map(|site| site.hosts.len()).sum()
    }
}
