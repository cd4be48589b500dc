//! What `survey` prints. With `-o json` these types are its output.

use super::{
    calls::{CallSource, CalledPort, MachineCalls},
    enrolled::{EnrolledWorkload, MachineEnrollment},
    owner::SocketOwner,
    proposals::{self, EnrollProposal},
    snapshot::MachineSnapshot,
};
use serde::Serialize;
use std::{
    cmp::Reverse,
    collections::HashSet,
    net::{IpAddr, SocketAddr},
};

/// The limit of a port's peers, and of a caller's destinations.
pub const MAX_PEERS: usize = 100;
const SSH_PORT: u16 = 22;
const DNS_PORT: u16 = 53;

#[derive(Debug, Serialize)]
pub struct SurveyReport {
    pub ports: Vec<SurveyedPort>,
    pub callers: Vec<SurveyedCaller>,
    pub workloads: Vec<EnrolledWorkload>,
    pub proposals: Vec<EnrollProposal>,
    /// What could not be found out.
    pub notes: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SurveyedPort {
    pub port: u16,
    pub addresses: Vec<IpAddr>,
    pub owner: SocketOwner,
    pub status: PortStatus,
    /// The workload that has the port or its owner, or the proposed one.
    pub workload: Option<String>,
    /// Those with the most connections come first.
    pub peers: Vec<PortPeer>,
    pub omitted_peers: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum PortStatus {
    Enrolled,
    Proposed,
    /// Its owner belongs to a workload that lacks the port.
    OwnerEnrolled,
    /// It is on loopback, and its owner has other ports or is a container.
    OnlyLocal,
    /// Another owner has it at another address, or it is 49151, which stands for no port.
    Unavailable,
    /// Its owner has more ports than one token can have.
    TooManyPorts,
    /// No flag of `join` selects its owner, or that is unknown.
    NoSelector,
    Ssh,
    Resolver,
    Ikada,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct PortPeer {
    #[serde(flatten)]
    pub source: PeerSource,
    pub connections: usize,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerSource {
    /// A process of this machine.
    Local(SocketOwner),
    /// The sidecar of another workload of this machine.
    Workload(String),
    Address(IpAddr),
}

/// An owner that has connections and no port.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SurveyedCaller {
    pub owner: SocketOwner,
    /// The workload as which it calls the mesh today.
    pub workload: Option<String>,
    pub destinations: Vec<CallDestination>,
    pub omitted_destinations: usize,
}

#[derive(Debug, Serialize)]
pub struct CallDestination {
    pub address: SocketAddr,
    pub connections: usize,
}

impl SurveyReport {
    pub fn new(snapshot: &MachineSnapshot, enrollment: &MachineEnrollment) -> SurveyReport {
        let calls = MachineCalls::count(snapshot, enrollment);

        let mut ports: Vec<SurveyedPort> = calls
            .ports
            .iter()
            .map(|port| SurveyedPort::new(port, snapshot, enrollment))
            .collect();
        let callers = callers(&calls, snapshot, enrollment);
        let proposals = proposals::propose(&mut ports, &callers, snapshot, enrollment);

        SurveyReport {
            ports,
            callers,
            workloads: enrollment.workloads.clone(),
            proposals,
            notes: [&snapshot.notes[..], &enrollment.notes].concat(),
        }
    }
}

impl SurveyedPort {
    /// A port that could be proposed has the status [`PortStatus::NoSelector`] until it is.
    fn new(
        called: &CalledPort,
        snapshot: &MachineSnapshot,
        enrollment: &MachineEnrollment,
    ) -> SurveyedPort {
        let port = called.port;
        let owner = &snapshot.owners[called.owner];
        let enrolled = enrollment.workloads.iter().find(|workload| {
            let mut ports = workload.ports.iter();
            ports.any(|it| it.application_port == port || it.port == port)
        });

        let (status, workload) = if owner.is_ikada() {
            (PortStatus::Ikada, owner.sidecar_name())
        } else if let Some(workload) = enrolled {
            (PortStatus::Enrolled, Some(workload.name.as_str()))
        } else if port == SSH_PORT || owner.is_ssh_server() {
            (PortStatus::Ssh, None)
        } else if port == DNS_PORT || owner.is_resolver() {
            (PortStatus::Resolver, None)
        } else if let Some(workload) = enrollment.selecting(owner) {
            (PortStatus::OwnerEnrolled, Some(workload.name.as_str()))
        } else {
            (PortStatus::NoSelector, None)
        };

        let mut peers = peers(called, workload, snapshot, enrollment);
        peers.sort_by(|a, b| (b.connections, &a.source).cmp(&(a.connections, &b.source)));
        let omitted_peers = peers.len().saturating_sub(MAX_PEERS);
        peers.truncate(MAX_PEERS);

        SurveyedPort {
            port,
            addresses: called.addresses.iter().copied().collect(),
            owner: owner.clone(),
            status,
            workload: workload.map(str::to_owned),
            peers,
            omitted_peers,
        }
    }

    pub fn is_on_loopback(&self) -> bool {
        self.addresses.iter().all(IpAddr::is_loopback)
    }
}

/// A sidecar only passes calls on. It is a peer if nothing else shows its workload as one, as after
/// a call by a service's name.
fn peers(
    called: &CalledPort,
    own_workload: Option<&str>,
    snapshot: &MachineSnapshot,
    enrollment: &MachineEnrollment,
) -> Vec<PortPeer> {
    let mut shown: HashSet<&str> = own_workload.into_iter().collect();
    let mut sidecars = Vec::new();
    let mut peers = Vec::new();

    for (source, &connections) in &called.sources {
        let source = match *source {
            CallSource::Remote(ip) => PeerSource::Address(ip),
            CallSource::Local(id) => {
                let owner = &snapshot.owners[id];
                if owner.is_sidecar() {
                    sidecars.extend(owner.sidecar_name().map(|name| (name, connections)));
                    continue;
                }
                shown.extend(enrollment.identity_of(owner).map(|it| it.name.as_str()));
                PeerSource::Local(owner.clone())
            }
        };
        peers.push(PortPeer {
            source,
            connections,
        });
    }

    for (name, connections) in sidecars {
        if shown.insert(name) {
            let source = PeerSource::Workload(name.to_owned());
            peers.push(PortPeer {
                source,
                connections,
            });
        }
    }
    peers
}

fn callers(
    calls: &MachineCalls,
    snapshot: &MachineSnapshot,
    enrollment: &MachineEnrollment,
) -> Vec<SurveyedCaller> {
    let serving: HashSet<_> = calls.ports.iter().map(|port| port.owner).collect();
    let serving_selectors: HashSet<_> = serving
        .iter()
        .filter_map(|id| snapshot.owners[*id].selector())
        .collect();

    let mut callers = Vec::new();
    for (id, counts) in &calls.outgoing {
        let owner = &snapshot.owners[*id];
        let serves = serving.contains(id)
            || owner
                .selector()
                .is_some_and(|it| serving_selectors.contains(&it));
        if serves || owner.is_sidecar() || owner.is_installed_ikada() {
            continue;
        }

        let mut destinations: Vec<CallDestination> = counts
            .iter()
            .map(|(&address, &connections)| CallDestination {
                address,
                connections,
            })
            .collect();
        destinations.sort_by_key(|it| (Reverse(it.connections), it.address));
        destinations.truncate(MAX_PEERS);

        callers.push(SurveyedCaller {
            owner: owner.clone(),
            workload: enrollment.identity_of(owner).map(|it| it.name.clone()),
            omitted_destinations: counts.len() - destinations.len(),
            destinations,
        });
    }
    callers.sort_by(|a, b| a.owner.cmp(&b.owner));
    callers
}
