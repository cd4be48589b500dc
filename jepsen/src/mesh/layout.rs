//! The services of the mesh, and their clients. Each service has one instance, so a Dataplane that
//! is wrongly deleted fails calls.

use crate::{facts::CallPath, topology::Topology};

/// The port of every service and application.
pub const PORT: u16 = 8080;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceProtocol {
    Http,
    Tcp,
}

/// An application and its sidecar, on a host of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceInstance {
    pub name: &'static str,
    pub protocol: ServiceProtocol,
    /// The index in [`Topology::mesh_zones`].
    pub zone: usize,
    /// Its sidecar knows only the load balancer, and not the nodes.
    pub uses_balancer: bool,
    pub host: usize,
}

/// When a client may call a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessSchedule {
    /// The client also holds a connection. No permission of such a service changes, because that
    /// may drain the connections of its other clients.
    Always,
    Never,
    InEvenRounds,
    InOddRounds,
}

impl AccessSchedule {
    pub fn allows(self, round: u64) -> bool {
        match self {
            AccessSchedule::Always => true,
            AccessSchedule::Never => false,
            AccessSchedule::InEvenRounds => round.is_multiple_of(2),
            AccessSchedule::InOddRounds => !round.is_multiple_of(2),
        }
    }

    pub fn changes(self) -> bool {
        self.allows(0) != self.allows(1)
    }
}

/// The calls of one client to one service.
#[derive(Clone, Copy, Debug)]
pub struct CallFlow {
    pub client: ServiceInstance,
    pub service: ServiceInstance,
    pub access: AccessSchedule,
}

impl CallFlow {
    pub fn path(&self) -> CallPath {
        CallPath {
            client: self.client.name.to_owned(),
            service: self.service.name.to_owned(),
        }
    }
}

/// The name, protocol and zone of each service, and whether it uses the load balancer.
const SERVICES: [(&str, ServiceProtocol, usize, bool); 5] = [
    ("web", ServiceProtocol::Http, 0, false),
    ("db", ServiceProtocol::Tcp, 0, false),
    ("api", ServiceProtocol::Http, 0, true),
    ("cache", ServiceProtocol::Tcp, 0, true),
    ("shop", ServiceProtocol::Http, 1, false),
];

/// In each round, every service with changing permissions gets one new denial.
const FLOWS: [(&str, &str, AccessSchedule); 12] = [
    ("web", "api", AccessSchedule::Always),
    ("web", "cache", AccessSchedule::Always),
    ("db", "web", AccessSchedule::InEvenRounds),
    ("cache", "web", AccessSchedule::InOddRounds),
    ("api", "web", AccessSchedule::Never),
    ("web", "db", AccessSchedule::InOddRounds),
    ("api", "db", AccessSchedule::InEvenRounds),
    ("cache", "db", AccessSchedule::Never),
    ("shop", "api", AccessSchedule::Always),
    ("shop", "cache", AccessSchedule::Always),
    ("web", "shop", AccessSchedule::InEvenRounds),
    ("db", "shop", AccessSchedule::InOddRounds),
];

/// Their hosts follow those of the nodes.
pub fn services(topology: &Topology) -> Vec<ServiceInstance> {
    SERVICES
        .into_iter()
        .zip(topology.hosts()..)
        .map(
            |((name, protocol, zone, uses_balancer), host)| ServiceInstance {
                name,
                protocol,
                zone,
                uses_balancer,
                host,
            },
        )
        .filter(|service| service.zone < topology.mesh_zones().len())
        .collect()
}

pub fn flows(topology: &Topology) -> Vec<CallFlow> {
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
            Some(CallFlow {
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
