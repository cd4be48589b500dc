//! The sets and maps of the scope `mesh`. With them a packet meets the same number of rules,
//! however many workloads a machine has.

use super::{Cgroup, Machine, workloads::ActiveWorkload};
use crate::{
    config::{Config, SidecarPorts},
    connections::OpenConnection,
};
use ikada_dp_common::host::Family;
use std::net::SocketAddr;

/// Names a workload in chains and sets. It is the sidecar's outbound port, which no other has.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct WorkloadKey(pub u16);

/// A set of ports, in which any port of a packet or of its connection can be looked up.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum PortSet {
    /// The enrolled ports of all workloads.
    Enrolled,
    EnrolledBy(WorkloadKey),
    SidecarInbound,
    SidecarOutbound,
    SidecarDns,
    /// The three sets above together.
    Sidecar,
    /// The sidecar ports whose last caller met a listener with `IP_TRANSPARENT`. The rules fill it.
    Transparent,
}

/// A set or a map that is looked up by its own fields of a packet.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Set {
    /// By the destination port.
    Ports(PortSet),
    /// Maps each enrolled port to its sidecar's inbound port.
    Inbounds,
    /// The destination addresses and ports that a sidecar lists.
    Destinations(WorkloadKey),
    /// See [`OpenConnection`].
    OpenConnections,
    /// The destinations that the proxy has called from a foreign address. The rules fill it.
    Called,
    /// The containers that have called an enrolled port, each with its bridge. The rules fill it.
    Containers,
    /// Maps a cgroup to a chain. It belongs to the dispatching chain of this name.
    Cgroups(&'static str),
    /// The same for a user.
    Users(&'static str),
    /// The keys of [`Set::Cgroups`].
    CgroupKeys(&'static str),
    /// The keys of [`Set::Users`].
    UserKeys(&'static str),
    /// The own addresses and ports of containers that accept no plain text.
    ContainerPorts,
    ContainerPortsOf(WorkloadKey),
    /// Maps the tag of a container's link to a chain.
    LinkTags,
    /// The same outside the NAT chains.
    LinkOwners,
    /// The same for a SYN that has missed the NAT chains.
    MissedLinkTags,
    /// Each such tag with the outbound and the DNS port of its sidecar.
    TaggedPorts,
}

/// A key of a set, or a key and its value.
#[derive(Debug, Clone, PartialEq)]
pub enum Element {
    Port(u16),
    Inbound {
        enrolled: u16,
        sidecar: u16,
    },
    Address(SocketAddr),
    Connection(OpenConnection),
    Cgroup(Box<Cgroup>),
    User(u32),
    LinkTag(WorkloadKey),
    TaggedPort(WorkloadKey, u16),
    /// A key that leads to the chain of this name.
    Goto(Box<Element>, String),
}

impl Element {
    pub(super) fn leading_to(self, chain: String) -> Element {
        Element::Goto(Box::new(self), chain)
    }
}

#[derive(Debug)]
pub struct FilledSet {
    pub set: Set,
    pub elements: Vec<Element>,
}

impl FilledSet {
    pub(super) fn new(set: Set, elements: impl IntoIterator<Item = Element>) -> FilledSet {
        FilledSet {
            set,
            elements: elements.into_iter().collect(),
        }
    }

    fn of_ports(set: PortSet, ports: impl IntoIterator<Item = u16>) -> FilledSet {
        FilledSet::new(Set::Ports(set), ports.into_iter().map(Element::Port))
    }
}

/// Returns the sets that do not change with the members.
pub(super) fn sets(
    config: &Config,
    machine: &Machine,
    workloads: &[ActiveWorkload<'_>],
    family: Family,
) -> Vec<FilledSet> {
    let is_own = |address: &SocketAddr| Family::of(address.ip()) == family;
    let mut sets = sidecar_ports(config);
    let mut inbounds = Vec::new();
    let mut tagged_ports = Vec::new();

    for workload in workloads {
        let ports = workload.enrolled_ports.iter().copied();
        let destinations = workload.interception.destinations.iter().copied();
        inbounds.extend(ports.clone().map(|enrolled| Element::Inbound {
            enrolled,
            sidecar: workload.config.ports.inbound,
        }));
        let SidecarPorts { outbound, dns, .. } = workload.config.ports;
        tagged_ports.extend([outbound, dns].map(|it| Element::TaggedPort(workload.key(), it)));
        sets.extend([
            FilledSet::of_ports(PortSet::EnrolledBy(workload.key()), ports),
            FilledSet::new(
                Set::Destinations(workload.key()),
                destinations.filter(is_own).map(Element::Address),
            ),
        ]);
    }

    let enrolled = workloads.iter().flat_map(|it| &it.enrolled_ports).copied();
    let connections = machine.open_connections.iter().copied();
    let connections = connections.filter(|it| is_own(&it.client));
    let called = machine.called.iter().copied().filter(is_own);
    sets.extend([
        FilledSet::of_ports(PortSet::Enrolled, enrolled),
        FilledSet::of_ports(PortSet::Transparent, []),
        FilledSet::new(Set::Inbounds, inbounds),
        FilledSet::new(Set::TaggedPorts, tagged_ports),
        FilledSet::new(Set::OpenConnections, connections.map(Element::Connection)),
        FilledSet::new(Set::Called, called.map(Element::Address)),
        FilledSet::new(Set::Containers, []),
    ]);
    sets
}

/// A workload without a list counts too, because its connections may still be open.
fn sidecar_ports(config: &Config) -> Vec<FilledSet> {
    let ports = |is_enabled: bool, port: fn(SidecarPorts) -> u16| {
        let workloads = if is_enabled {
            &config.workloads[..]
        } else {
            &[]
        };
        Vec::from_iter(workloads.iter().map(|it| port(it.ports)))
    };
    let inbound = ports(config.redirect.inbound.enabled, |it| it.inbound);
    let outbound = ports(config.redirect.outbound.enabled, |it| it.outbound);
    let dns = ports(config.redirect.dns.enabled, |it| it.dns);

    vec![
        FilledSet::of_ports(PortSet::Sidecar, [&inbound[..], &outbound, &dns].concat()),
        FilledSet::of_ports(PortSet::SidecarInbound, inbound),
        FilledSet::of_ports(PortSet::SidecarOutbound, outbound),
        FilledSet::of_ports(PortSet::SidecarDns, dns),
    ]
}
