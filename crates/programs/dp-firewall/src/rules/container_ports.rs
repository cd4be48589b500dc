//! Closes a container's own address where its enrolled port accepts no plain text.
//!
//! A sidecar serves the port that a container publishes on the machine. A call to the port behind
//! that passes no sidecar, so it counts as plain text. The container's own workload may make it.

use super::{
    Action, Element, FilledSet, ROOT, Rule, Set, Test, WorkloadKey,
    workloads::{ActiveWorkload, has_containers},
};
use crate::{config::Config, values::Protocol};
use ikada_dp_common::host::Family;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// A running container that does not have the host's network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BridgedContainer {
    /// The interface index of the host's end of each veth pair.
    pub links: Vec<u32>,
    pub addresses: Vec<IpAddr>,
    pub published_ports: Vec<PublishedPort>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PublishedPort {
    pub on_machine: u16,
    pub in_container: u16,
}

/// A port that a bridge closes, because a neighbour's packets need not pass the IP hooks.
#[derive(Debug, PartialEq)]
pub struct ClosedLinkPort {
    pub link: u32,
    pub port: u16,
    pub owner: WorkloadKey,
}

fn closed_ports<'a>(
    workload: &'a ActiveWorkload<'_>,
) -> impl Iterator<Item = (&'a BridgedContainer, u16)> {
    workload.containers().iter().flat_map(|container| {
        let published = container.published_ports.iter();
        published
            .filter(|it| workload.interception.strict_ports.contains(&it.on_machine))
            .map(move |it| (container, it.in_container))
    })
}

pub(super) fn closed_link_ports(workloads: &[ActiveWorkload<'_>]) -> Vec<ClosedLinkPort> {
    let mut closed = Vec::new();
    for workload in workloads {
        let owner = workload.key();
        for (container, port) in closed_ports(workload) {
            let links = container.links.iter().copied();
            closed.extend(links.map(|link| ClosedLinkPort { link, port, owner }));
        }
    }
    closed
}

pub(super) fn sets(workloads: &[ActiveWorkload<'_>], family: Family) -> Vec<FilledSet> {
    let mut sets = Vec::new();
    let mut all = Vec::new();

    for workload in workloads {
        let mut own = Vec::new();
        for (container, port) in closed_ports(workload) {
            let addresses = container.addresses.iter();
            let addresses = addresses.filter(|it| Family::of(**it) == family);
            own.extend(addresses.map(|ip| Element::Address(SocketAddr::new(*ip, port))));
        }
        all.extend(own.clone());
        sets.push(FilledSet::new(Set::ContainerPortsOf(workload.key()), own));
    }

    sets.push(FilledSet::new(Set::ContainerPorts, all));
    sets
}

/// Who may call a closed port, besides the sidecars.
#[derive(Default)]
pub(super) struct ExemptCallers {
    /// The members of this workload may call its own containers.
    pub workload: Option<WorkloadKey>,
    /// Docker's proxy runs as root, and forwards a published port to the container's own address.
    pub root: bool,
}

pub(super) fn refusal(config: &Config, exempt: ExemptCallers) -> Option<Rule> {
    let mut tests = vec![
        Test::Carries(Protocol::Tcp),
        Test::Syn,
        Test::Listed(Set::ContainerPorts),
    ];
    let own = exempt.workload.map(Set::ContainerPortsOf);
    tests.extend(own.map(Test::NotListed));
    tests.extend(exempt.root.then_some(Test::NotUser(ROOT)));

    has_containers(config).then_some(Rule(tests, Action::Reset))
}
