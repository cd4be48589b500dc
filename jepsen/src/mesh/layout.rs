//! The services of the mesh, and their clients. Under faults of the control plane each service has
//! one instance, so a Dataplane that is wrongly deleted fails calls. A failover run has other
//! services, with instances in two zones.

pub mod closed_zones;

pub use crate::facts::ServiceProtocol;

use crate::{
    facts::{CallPath, CallRoute, FailoverPaths},
    topology::Topology,
};
use std::time::Duration;

/// The port of every service and application.
pub const PORT: u16 = 8080;

/// The zone that the faults of a failover run hit.
pub const PRIMARY_ZONE: usize = 0;
/// The zone that calls fail over to.
pub const STANDBY_ZONE: usize = 1;
/// The zone that has only a client.
const CLIENT_ZONE: usize = 2;

/// The service whose instances die.
pub const FAILOVER_SERVICE: &str = "orders";
/// Its busy client in the primary zone.
pub const LOCAL_CLIENT: &str = "reports";
/// Its busy client in another zone.
pub const REMOTE_CLIENT: &str = "shop";
/// The TCP service of a run with `--incidents`.
pub const DATABASE: &str = "stock";
/// The HTTP service at the end of that run's chain.
pub const VAULT: &str = "vault";
/// The first service of the chain, which calls [`BILLING`] for each of its own calls.
pub const CHECKOUT: &str = "checkout";
/// The second service of the chain, which calls both [`VAULT`] and [`DATABASE`].
pub const BILLING: &str = "billing";
pub const STANDBY_INGRESS: &str = "ingress-west";

/// An application and its sidecar, on a host of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceInstance {
    /// The name of its service.
    pub name: &'static str,
    pub dataplane: &'static str,
    pub protocol: ServiceProtocol,
    /// The index in [`Topology::mesh_zones`].
    pub zone: usize,
    /// Its sidecar knows only the load balancer, and not the nodes.
    pub uses_balancer: bool,
    pub host: usize,
}

/// An ingress on a host of its own.
pub struct IngressInstance {
    pub name: &'static str,
    /// The index in [`Topology::zones`].
    pub zone: usize,
    pub host: usize,
    pub is_closed: bool,
}

/// Which calls a client keeps open to a MeshMultiZoneService.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConcurrentLoad {
    /// Many calls of a second each.
    Busy,
    Slow,
    /// The client cancels most polls before there is an answer.
    LongPoll,
}

/// When a client may call a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessSchedule {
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
    /// The client calls the MeshMultiZoneService, and not the MeshService of that instance.
    pub is_multi_zone: bool,
    /// The client begins calls at a fixed rate.
    pub is_steady: bool,
    /// Without it, a client that is not steady makes one call at a time.
    pub load: Option<ConcurrentLoad>,
    /// With it, the client's application makes one such call for each that it gets, waits this
    /// long for the answer, and passes a failure on.
    pub forwarding_timeout: Option<Duration>,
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
const SERVICES: [(&str, ServiceProtocol, usize, bool); 6] = [
    ("web", ServiceProtocol::Http, 0, false),
    ("db", ServiceProtocol::Tcp, 0, false),
    ("api", ServiceProtocol::Http, 0, true),
    ("cache", ServiceProtocol::Tcp, 0, true),
    ("ledger", ServiceProtocol::Grpc, 0, false),
    ("shop", ServiceProtocol::Http, 1, false),
];

/// In each round, every service with changing permissions gets one new denial. It also has a client
/// that is always allowed, whose streams must stay open.
const FLOWS: [(&str, &str, AccessSchedule); 19] = [
    ("web", "api", AccessSchedule::Always),
    ("web", "cache", AccessSchedule::Always),
    ("db", "web", AccessSchedule::InEvenRounds),
    ("cache", "web", AccessSchedule::InOddRounds),
    ("api", "web", AccessSchedule::Never),
    ("ledger", "web", AccessSchedule::Always),
    ("web", "db", AccessSchedule::InOddRounds),
    ("api", "db", AccessSchedule::InEvenRounds),
    ("cache", "db", AccessSchedule::Never),
    ("ledger", "db", AccessSchedule::Always),
    ("api", "ledger", AccessSchedule::InOddRounds),
    ("db", "ledger", AccessSchedule::InEvenRounds),
    ("web", "ledger", AccessSchedule::Never),
    ("cache", "ledger", AccessSchedule::Always),
    ("shop", "api", AccessSchedule::Always),
    ("shop", "cache", AccessSchedule::Always),
    ("web", "shop", AccessSchedule::InEvenRounds),
    ("db", "shop", AccessSchedule::InOddRounds),
    ("api", "shop", AccessSchedule::Always),
];

/// The Dataplane, service and zone of each instance of a failover run.
const FAILOVER_INSTANCES: [(&str, &str, usize); 6] = [
    ("orders-1", FAILOVER_SERVICE, PRIMARY_ZONE),
    ("orders-2", FAILOVER_SERVICE, PRIMARY_ZONE),
    ("orders-3", FAILOVER_SERVICE, STANDBY_ZONE),
    (LOCAL_CLIENT, LOCAL_CLIENT, PRIMARY_ZONE),
    ("events", "events", PRIMARY_ZONE),
    (REMOTE_CLIENT, REMOTE_CLIENT, CLIENT_ZONE),
];

/// The flows to MeshMultiZoneServices, each with an instance in the primary zone.
const FAILOVER_LOADS: [(&str, &str, ConcurrentLoad); 4] = [
    (LOCAL_CLIENT, "orders-1", ConcurrentLoad::Busy),
    (REMOTE_CLIENT, "orders-1", ConcurrentLoad::Busy),
    ("events", LOCAL_CLIENT, ConcurrentLoad::Slow),
    (LOCAL_CLIENT, "events", ConcurrentLoad::LongPoll),
];

/// The primary zone's own calls to another zone, and calls that no failover may let through.
const FAILOVER_FLOWS: [(&str, &str, AccessSchedule); 2] = [
    ("events", "orders-3", AccessSchedule::Always),
    ("orders-3", "orders-1", AccessSchedule::Never),
];

/// The steady flows of a run with `--incidents`, and whether each can fail over. They replace all
/// flows but the slow and the long-polling one.
const STEADY_FLOWS: [(&str, &str, bool); 4] = [
    (LOCAL_CLIENT, "orders-1", true),
    (REMOTE_CLIENT, "orders-1", false),
    (LOCAL_CLIENT, DATABASE, false),
    (LOCAL_CLIENT, CHECKOUT, false),
];

/// The flows within the chain, with their timeouts in milliseconds. Each application gives up
/// before its own client does, so it answers with an error if the next one hangs.
const FORWARDED_FLOWS: [(&str, &str, u64); 3] = [
    (CHECKOUT, BILLING, 2500),
    (BILLING, VAULT, 2000),
    (BILLING, DATABASE, 2000),
];

/// Only a failover run has the last one.
const INGRESSES: [(&str, usize); 3] = [
    ("ingress-east", PRIMARY_ZONE),
    (STANDBY_INGRESS, STANDBY_ZONE),
    ("ingress-east-2", PRIMARY_ZONE),
];

/// Whether a run denies this client's calls in some rounds.
pub fn is_ever_denied(client: &str, service: &str) -> bool {
    // The failover flows name the instances of their one service.
    let of_failover = FAILOVER_FLOWS.map(|(from, _, access)| (from, FAILOVER_SERVICE, access));

    let mut flows = FLOWS
        .into_iter()
        .chain(of_failover)
        .chain(closed_zones::service_flows());
    flows.any(|(from, to, access)| {
        (from, to) == (client, service) && access != AccessSchedule::Always
    })
}

/// Their hosts follow those of the nodes.
pub fn services(topology: &Topology) -> Vec<ServiceInstance> {
    if topology.has_closed_zones {
        return closed_zones::INSTANCES
            .into_iter()
            .zip(topology.hosts()..)
            .map(
                |((dataplane, name, protocol, zone), host)| ServiceInstance {
                    name,
                    dataplane,
                    protocol,
                    zone,
                    uses_balancer: false,
                    host,
                },
            )
            .collect();
    }
    if topology.tests_failover {
        let mut instances = FAILOVER_INSTANCES.to_vec();
        if topology.tests_incidents {
            instances.retain(|&(_, _, zone)| zone != CLIENT_ZONE);
            instances.push((REMOTE_CLIENT, REMOTE_CLIENT, STANDBY_ZONE));
            for name in [DATABASE, CHECKOUT, BILLING, VAULT] {
                instances.push((name, name, PRIMARY_ZONE));
            }
        }
        return instances
            .into_iter()
            .zip(topology.hosts()..)
            .map(|((dataplane, name, zone), host)| ServiceInstance {
                name,
                dataplane,
                protocol: if name == DATABASE {
                    ServiceProtocol::Tcp
                } else {
                    ServiceProtocol::Http
                },
                zone,
                uses_balancer: false,
                host,
            })
            .collect();
    }

    SERVICES
        .into_iter()
        .zip(topology.hosts()..)
        .map(
            |((name, protocol, zone, uses_balancer), host)| ServiceInstance {
                name,
                dataplane: name,
                protocol,
                zone,
                uses_balancer,
                host,
            },
        )
        .filter(|service| service.zone < topology.mesh_zones().len())
        .collect()
}

/// Lists the flows whose two ends exist in this topology.
pub fn flows(topology: &Topology) -> Vec<CallFlow> {
    let services = services(topology);
    let named = |name| {
        services
            .iter()
            .copied()
            .find(|service| service.dataplane == name)
    };

    let concurrent = FAILOVER_LOADS
        .into_iter()
        .map(|(client, service, load)| (client, service, AccessSchedule::Always, Some(load)));
    let sequential = if topology.has_closed_zones {
        closed_zones::FLOWS.to_vec()
    } else {
        [&FLOWS[..], &FAILOVER_FLOWS].concat()
    };
    let sequential = sequential
        .into_iter()
        .map(|(client, service, access)| (client, service, access, None));
    let flows = concurrent
        .chain(sequential)
        .filter_map(|(client, service, access, load)| {
            Some(CallFlow {
                client: named(client)?,
                service: named(service)?,
                access,
                is_multi_zone: load.is_some() && !topology.tests_incidents,
                is_steady: false,
                load,
                forwarding_timeout: None,
            })
        });
    if !topology.tests_incidents {
        return flows.collect();
    }

    let steady = STEADY_FLOWS
        .into_iter()
        .filter_map(|(client, service, is_multi_zone)| {
            Some(CallFlow {
                client: named(client)?,
                service: named(service)?,
                access: AccessSchedule::Always,
                is_multi_zone,
                is_steady: true,
                load: None,
                forwarding_timeout: None,
            })
        });
    let forwarded = FORWARDED_FLOWS
        .into_iter()
        .filter_map(|(client, service, millis)| {
            Some(CallFlow {
                client: named(client)?,
                service: named(service)?,
                access: AccessSchedule::Always,
                is_multi_zone: false,
                is_steady: false,
                load: None,
                forwarding_timeout: Some(Duration::from_millis(millis)),
            })
        });
    let slow = flows.filter(|flow| flow.load.is_some_and(|load| load != ConcurrentLoad::Busy));
    steady.chain(forwarded).chain(slow).collect()
}

/// Lists the services whose permissions change.
pub fn changing_services(topology: &Topology) -> Vec<ServiceInstance> {
    let flows = flows(topology);
    let mut services = services(topology);
    services.retain(|service| {
        flows
            .iter()
            .any(|flow| flow.service == *service && flow.access.changes())
    });
    services
}

/// Lists the services whose sidecars are reloaded and restarted: one of each protocol.
pub fn restarted_services(topology: &Topology) -> Vec<ServiceInstance> {
    let mut services = changing_services(topology);
    services.retain(|service| service.zone == 0);
    services
}

/// Returns `None` unless the topology is that of a failover run.
pub fn failover_paths(topology: &Topology) -> Option<FailoverPaths> {
    let (busy, slow): (Vec<CallFlow>, Vec<CallFlow>) = flows(topology)
        .into_iter()
        .filter(|flow| flow.load.is_some())
        .partition(|flow| flow.load == Some(ConcurrentLoad::Busy));
    let busy_flow = |client| busy.iter().find(|flow| flow.client.name == client);

    Some(FailoverPaths {
        local: busy_flow(LOCAL_CLIENT)?.path(),
        remote: busy_flow(REMOTE_CLIENT)?.path(),
        slow: slow.iter().map(CallFlow::path).collect(),
    })
}

/// Lists nothing unless the topology has closed zones.
pub fn routes(topology: &Topology) -> Vec<CallRoute> {
    if !topology.has_closed_zones {
        return Vec::new();
    }
    flows(topology)
        .iter()
        .map(|flow| CallRoute {
            path: flow.path(),
            instance: flow.service.dataplane.to_owned(),
            is_pooled: flow.service.protocol != ServiceProtocol::Tcp,
        })
        .collect()
}

/// Their hosts follow those of the services.
pub fn ingresses(topology: &Topology) -> Vec<IngressInstance> {
    let listed = if topology.has_closed_zones {
        &closed_zones::INGRESSES[..]
    } else if topology.tests_failover {
        &INGRESSES[..]
    } else {
        &INGRESSES[..topology.zones.len()]
    };
    listed
        .iter()
        .zip(topology.hosts() + services(topology).len()..)
        .map(|(&(name, zone), host)| IngressInstance {
            name,
            zone,
            host,
            is_closed: topology.has_closed_zones && zone != closed_zones::OPEN_ZONE,
        })
        .collect()
}

/// Lists the hosts of a zone's nodes, services and ingresses.
pub fn zone_hosts(topology: &Topology, zone: usize) -> Vec<usize> {
    let mut hosts: Vec<usize> = topology.zones[zone].hosts.clone().collect();
    hosts.extend(
        services(topology)
            .iter()
            .filter(|service| service.zone == zone)
            .map(|service| service.host),
    );
    hosts.extend(
        ingresses(topology)
            .iter()
            .filter(|ingress| ingress.zone == zone)
            .map(|ingress| ingress.host),
    );
    hosts
}

/// Finds the host of a sidecar or an ingress.
pub fn proxy_host(topology: &Topology, name: &str) -> Option<usize> {
    if let Some(service) = services(topology)
        .iter()
        .find(|service| service.dataplane == name)
    {
        return Some(service.host);
    }
    ingresses(topology)
        .iter()
        .find(|ingress| ingress.name == name)
        .map(|ingress| ingress.host)
}

/// Counts the hosts of nodes, services and ingresses.
pub fn host_count(topology: &Topology) -> usize {
    topology.hosts() + services(topology).len() + ingresses(topology).len()
}
