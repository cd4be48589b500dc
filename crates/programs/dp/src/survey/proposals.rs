//! Works out the commands that would enroll what is not enrolled yet.

use super::{
    enrolled::MachineEnrollment,
    owner::{SocketOwner, WorkloadSelector},
    report::{PeerSource, PortStatus, SurveyedCaller, SurveyedPort},
    snapshot::MachineSnapshot,
};
use ikada_model::dataplane::PLACEHOLDER_PORT;
use serde::Serialize;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

/// A proxy's name is the service's and the host's together, so this leaves room for the host's.
const MAX_NAME_BYTES: usize = 30;
/// `ikadactl enroll` accepts the first port and 32 more.
const MAX_PORTS: usize = 33;
/// The sidecar of a service cannot have the files of a zone proxy.
const RESERVED_NAMES: [&str; 2] = ["egress", "ingress"];
/// The beginnings of units that call only to maintain the machine.
const SYSTEM_UNITS: [&str; 6] = [
    "apt-",
    "dnf-",
    "packagekit",
    "snapd",
    "systemd-",
    "unattended-",
];

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrollProposal {
    pub service: String,
    pub ports: Vec<u16>,
    pub warnings: Vec<ProposalWarning>,
    /// The command for an administrator.
    pub enroll: String,
    /// The command for root on this machine, with `TOKEN` for the output of the first.
    pub join: String,
}

/// What the commands would change for others.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum ProposalWarning {
    /// Strict mTLS would reject those of its present peers that have no sidecar.
    HasPeers,
    /// Only this machine can reach its ports today, and the mesh could afterwards.
    OpensLoopback,
    /// Its user also runs these units, which would get the same identity.
    SharesUser { units: Vec<String> },
    /// It calls as this whole-machine workload today, and would lose its permissions.
    LeavesWorkload { workload: String },
}

/// Gives each service a name of its own.
struct ServiceNames {
    taken: HashSet<String>,
    next_number: HashMap<String, usize>,
}

/// Also sets the status of each port whose owner has a selector.
pub fn propose(
    ports: &mut [SurveyedPort],
    callers: &[SurveyedCaller],
    snapshot: &MachineSnapshot,
    enrollment: &MachineEnrollment,
) -> Vec<EnrollProposal> {
    let mut names = ServiceNames::new(enrollment);
    let mut taken_ports = HashSet::from([PLACEHOLDER_PORT as u16]);
    let mut proposals = Vec::new();

    for (selector, mut own_ports) in group_by_selector(ports) {
        // A token for the other ports would replace the workload's labels and tags.
        if let Some(enrolled) = own_ports
            .iter()
            .find(|it| it.status == PortStatus::Enrolled)
        {
            let workload = enrolled.workload.clone();
            own_ports.retain(|it| it.status == PortStatus::NoSelector);
            for port in own_ports {
                port.status = PortStatus::OwnerEnrolled;
                port.workload = workload.clone();
            }
            continue;
        }

        own_ports.retain(|it| it.status == PortStatus::NoSelector);
        let chosen = choose_ports(&selector, own_ports, &mut taken_ports);
        let Some(first) = chosen.first() else {
            continue;
        };
        let service = names.choose(&selector, &first.owner);
        let address = service_address(&chosen);

        let mut warnings = identity_warnings(&selector, &first.owner, snapshot, enrollment);
        warnings.extend(
            first
                .is_on_loopback()
                .then_some(ProposalWarning::OpensLoopback),
        );
        if chosen.iter().any(|port| has_other_peers(port, &selector)) {
            warnings.push(ProposalWarning::HasPeers);
        }

        let mut numbers = BTreeSet::new();
        for port in chosen {
            port.status = PortStatus::Proposed;
            port.workload = Some(service.clone());
            numbers.insert(port.port);
        }
        proposals.push(EnrollProposal::new(
            service, &selector, numbers, address, warnings,
        ));
    }

    let mut proposed_callers = HashSet::new();
    for SurveyedCaller { owner, .. } in callers {
        if is_application(owner)
            && enrollment.selecting(owner).is_none()
            && let Some(selector) = owner.selector()
            && proposed_callers.insert(selector.clone())
        {
            let service = names.choose(&selector, owner);
            let warnings = identity_warnings(&selector, owner, snapshot, enrollment);
            proposals.push(EnrollProposal::new(
                service,
                &selector,
                BTreeSet::new(),
                None,
                warnings,
            ));
        }
    }
    proposals
}

fn is_application(caller: &SocketOwner) -> bool {
    let stem = caller.unit_stem().unwrap_or_default();
    let is_of_system = SYSTEM_UNITS.iter().any(|it| stem.starts_with(it));

    !(is_of_system || caller.is_interactive() || caller.is_ssh_server() || caller.is_resolver())
}

fn has_other_peers(port: &SurveyedPort, selector: &WorkloadSelector) -> bool {
    port.peers.iter().any(|peer| match &peer.source {
        PeerSource::Local(owner) => owner.selector().as_ref() != Some(selector),
        PeerSource::Workload(_) => false,
        PeerSource::Address(_) => true,
    })
}

fn identity_warnings(
    selector: &WorkloadSelector,
    owner: &SocketOwner,
    snapshot: &MachineSnapshot,
    enrollment: &MachineEnrollment,
) -> Vec<ProposalWarning> {
    let mut warnings = Vec::new();

    if matches!(selector, WorkloadSelector::User(_))
        && let Some(units) = owner.uid.and_then(|uid| snapshot.units_by_user.get(&uid))
    {
        let units = units.iter().cloned().collect();
        warnings.push(ProposalWarning::SharesUser { units });
    }
    if let Some(present) = enrollment.identity_of(owner) {
        let workload = present.name.clone();
        warnings.push(ProposalWarning::LeavesWorkload { workload });
    }
    warnings
}

/// The address to which the sidecar must forward, if the ports accept only one. It may not be the
/// one that `join` chooses for the machine.
fn service_address(ports: &[&mut SurveyedPort]) -> Option<IpAddr> {
    if ports[0].is_on_loopback() {
        return Some(ports[0].addresses[0]);
    }

    let bound: BTreeSet<IpAddr> = ports
        .iter()
        .filter(|port| !port.addresses.iter().any(IpAddr::is_unspecified))
        .flat_map(|port| port.addresses.iter().copied())
        .filter(|ip| !ip.is_loopback())
        .collect();
    if bound.len() == 1 {
        bound.first().copied()
    } else {
        None
    }
}

/// Owners with a port for other machines come first, and then those with the lowest port.
fn group_by_selector(
    ports: &mut [SurveyedPort],
) -> Vec<(WorkloadSelector, Vec<&mut SurveyedPort>)> {
    let mut groups: HashMap<WorkloadSelector, Vec<&mut SurveyedPort>> = HashMap::new();
    for port in ports {
        if let Some(selector) = port.owner.selector() {
            groups.entry(selector).or_default().push(port);
        }
    }

    let mut groups = Vec::from_iter(groups);
    groups.sort_by_cached_key(|(selector, ports)| {
        let is_local = ports.iter().all(|port| port.is_on_loopback());
        (is_local, ports[0].port, selector.flag())
    });
    groups
}

/// Returns the ports to enroll, and gives each other one its reason.
///
/// A port on loopback beside others is usually for administration, and stays closed. A sidecar has
/// one address for its application, and cannot reach a port that is published on loopback.
fn choose_ports<'a>(
    selector: &WorkloadSelector,
    ports: Vec<&'a mut SurveyedPort>,
    taken_ports: &mut HashSet<u16>,
) -> Vec<&'a mut SurveyedPort> {
    let is_container = matches!(selector, WorkloadSelector::Container(_));
    let is_published = is_container && ports.iter().any(|port| port.owner.process.is_none());
    let loopback = if is_published || ports.iter().any(|port| !port.is_on_loopback()) {
        None
    } else {
        ports.iter().map(|port| port.addresses[0]).min()
    };

    let mut own_numbers = HashSet::new();
    let mut chosen = Vec::new();
    for port in ports {
        if port.is_on_loopback() && loopback != Some(port.addresses[0]) {
            port.status = PortStatus::OnlyLocal;
        } else if own_numbers.contains(&port.port) {
            chosen.push(port);
        } else if own_numbers.len() == MAX_PORTS {
            port.status = PortStatus::TooManyPorts;
        } else if taken_ports.insert(port.port) {
            own_numbers.insert(port.port);
            chosen.push(port);
        } else {
            port.status = PortStatus::Unavailable;
        }
    }
    chosen
}

impl EnrollProposal {
    fn new(
        service: String,
        selector: &WorkloadSelector,
        ports: BTreeSet<u16>,
        service_address: Option<IpAddr>,
        warnings: Vec<ProposalWarning>,
    ) -> EnrollProposal {
        let mut enroll = format!("ikadactl enroll {service}");
        enroll.extend(ports.iter().map(|port| format!(" --port {port}")));
        // Software that runs has callers, of which the survey sees only those that call now.
        if !ports.is_empty() {
            enroll.push_str(" --adopt");
        }

        let mut join = format!(
            "ikada-dp join TOKEN --transparent-proxy {}",
            selector.flag()
        );
        join.extend(service_address.map(|ip| format!(" --service-address {ip}")));

        EnrollProposal {
            service,
            ports: ports.into_iter().collect(),
            warnings,
            enroll,
            join,
        }
    }
}

impl ServiceNames {
    fn new(enrollment: &MachineEnrollment) -> ServiceNames {
        let enrolled = enrollment.workloads.iter().map(|it| it.name.as_str());
        ServiceNames {
            taken: enrolled.chain(RESERVED_NAMES).map(str::to_owned).collect(),
            next_number: HashMap::new(),
        }
    }

    fn choose(&mut self, selector: &WorkloadSelector, owner: &SocketOwner) -> String {
        let base = match selector {
            WorkloadSelector::Unit(_) => dns_label(owner.unit_stem().unwrap_or_default()),
            _ => dns_label(selector.name()),
        };

        let mut name = base.clone();
        while !self.taken.insert(name.clone()) {
            let number = self.next_number.entry(base.clone()).or_insert(2);
            name = format!("{base}-{number}");
            *number += 1;
        }
        name
    }
}

/// A service gets a name in DNS only if its own is a label of RFC 1035.
fn dns_label(text: &str) -> String {
    let text = text.replace("\\x2d", "-").to_ascii_lowercase();
    let mut words: Vec<&str> = text
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    if !words
        .first()
        .is_some_and(|word| word.starts_with(char::is_alphabetic))
    {
        words.insert(0, "app");
    }

    let mut label = words.join("-");
    label.truncate(MAX_NAME_BYTES);
    label.trim_end_matches('-').to_owned()
}
