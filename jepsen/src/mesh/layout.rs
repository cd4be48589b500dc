//! The services of the mesh, and who calls whom. Each service has one instance, so a Dataplane that
//! is wrongly deleted fails calls.

use crate::{facts::CallPath, topology::Topology};

/// The port of every service and application.
pub const PORT: u16 = 8080;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Tcp,
}

/// An application and its sidecar, on a host of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Service {
    pub name: &'static str,
    pub protocol: Protocol,
    /// The index in [`Topology::mesh_zones`].
    pub zone: usize,
    /// Its sidecar knows only the load balancer, and not the nodes.
    pub uses_balancer: bool,
    pub host: usize,
}

/// When a client may call a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The client also holds a connection. No permission of such a service changes, because that
    /// may drain the connections of its other clients.
    Always,
    Never,
    InEvenRounds,
    InOddRounds,
}

impl Access {
    pub fn allows(self, round: u64) -> bool {
        match self {
            Access::Always => true,
            Access::Never => false,
            Access::InEvenRounds => round.is_multiple_of(2),
            Access::InOddRounds => !round.is_multiple_of(2),
        }
    }

    pub fn changes(self) -> bool {
        self.allows(0) != self.allows(1)
    }
}

/// The calls of one client to one service.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    pub client: Service,
    pub service: Service,
    pub access: Access,
}

impl Flow {
    pub fn path(&self) -> CallPath {
        CallPath {
            client: self.client.name.to_owned(),
            service: self.service.name.to_owned(),
        }
    }
}

/// The name, protocol and zone of each service, and whether it uses the load balancer.
const SERVICES: [(&str, Protocol, usize, bool); 5] = [
    ("web", Protocol::Http, 0, false),
    ("db", Protocol::Tcp, 0, false),
    ("api", Protocol::Http, 0, true),
    ("cache", Protocol::Tcp, 0, true),
    ("shop", Protocol::Http, 1, false),
];

/// In each round, every service with changing permissions gets one new denial.
const FLOWS: [(&str, &str, Access); 12] = [
    ("web", "api", Access::Always),
    ("web", "cache", Access::Always),
    ("db", "web", Access::InEvenRounds),
    ("cache", "web", Access::InOddRounds),
    ("api", "web", Access::Never),
    ("web", "db", Access::InOddRounds),
    ("api", "db", Access::InEvenRounds),
    ("cache", "db", Access::Never),
    ("shop", "api", Access::Always),
    ("shop", "cache", Access::Always),
    ("web", "shop", Access::InEvenRounds),
    ("db", "shop", Access::InOddRounds),
];

/// Their hosts follow those of the nodes.
pub fn services(topology: &Topology) -> Vec<Service> {
    SERVICES
        .into_iter()
        .zip(topology.hosts()..)
        .map(|((name, protocol, zone, uses_balancer), host)| Service {
            name,
            protocol,
            zone,
            uses_balancer,
            host,
        })
        .filter(|service| service.zone < topology.mesh_zones().len())
        .collect()
}

pub fn flows(topology: &Topology) -> Vec<Flow> {
    let services = services(topology);
    let named = |name| {
        services
            .iter()
            .copied()
            .find(|service| service.name == name)
    };
    FLOWS
        .into_iter()
        .filter_map(|(client, service, access)| {
            Some(Flow {
                client: named(client)?,
                service: named(service)?,
                access,
            })
        })
        .collect()
}

/// The hosts of the zones' ingresses, which are the last of all hosts.
pub fn ingress_hosts(topology: &Topology) -> std::ops::Range<usize> {
    let first = topology.hosts() + services(topology).len();
    first..first + topology.zones.len()
}
