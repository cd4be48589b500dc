//! Formats a report for a terminal. Only its commands are meant for a shell.

use super::{
    enrolled::EnrolledWorkload,
    proposals::{EnrollProposal, ProposalWarning},
    report::{PeerSource, PortStatus, SurveyReport, SurveyedCaller, SurveyedPort},
};
use ikada_cli::render_table;
use ikada_text::escape::escape;
use std::collections::BTreeSet;

const MAX_IN_CELL: usize = 3;
const COMMANDS_HEADING: &str = "\
To enroll a service, run its first command as an administrator, and the second here as root.
Machines with the same name become replicas of one service, so rename it if they are not.
";

pub fn render(report: &SurveyReport) -> String {
    let mut sections = vec![ports_table(&report.ports)];

    if !report.callers.is_empty() {
        sections.push(format!(
            "These only call:\n{}",
            callers_table(&report.callers)
        ));
    }
    if !report.workloads.is_empty() {
        sections.push(format!(
            "These are enrolled:\n{}",
            workloads_table(&report.workloads)
        ));
    }
    if !report.proposals.is_empty() {
        sections.push(COMMANDS_HEADING.to_owned());
        sections.extend(report.proposals.iter().map(commands));
    }
    if !report.notes.is_empty() {
        let notes = report.notes.iter();
        sections.push(notes.map(|it| format!("Note: {}\n", escape(it))).collect());
    }
    sections.join("\n")
}

fn or_dash(text: Option<String>) -> String {
    text.filter(|it| !it.is_empty())
        .unwrap_or_else(|| "-".to_owned())
}

/// Joins the first items, and counts the others.
fn first_few(items: impl ExactSizeIterator<Item = String>, omitted: usize) -> String {
    let more = items.len().saturating_sub(MAX_IN_CELL) + omitted;
    let text = Vec::from_iter(items.take(MAX_IN_CELL)).join(", ");

    if more > 0 {
        format!("{text} and {more} more")
    } else {
        or_dash(Some(text))
    }
}

fn ports_table(ports: &[SurveyedPort]) -> String {
    if ports.is_empty() {
        return "No TCP port listens.\n".to_owned();
    }

    // Each sidecar has several ports, which would bury those of the applications.
    let (own, listed): (Vec<_>, Vec<_>) = ports
        .iter()
        .partition(|it| it.owner.is_installed_ikada() && it.peers.is_empty());

    let header = [
        "PORT",
        "ADDRESSES",
        "PROCESS",
        "USER",
        "UNIT",
        "STATUS",
        "PEERS",
    ];
    let rows: Vec<_> = listed.into_iter().map(port_row).collect();
    let mut text = render_table(&header, &rows);

    if !own.is_empty() {
        let numbers: BTreeSet<u16> = own.iter().map(|it| it.port).collect();
        let numbers: Vec<String> = numbers.iter().map(u16::to_string).collect();
        text += &format!(
            "Ikada's own programs also listen on {}.\n",
            numbers.join(", ")
        );
    }
    text
}

fn port_row(port: &SurveyedPort) -> Vec<String> {
    let peers = port.peers.iter().map(|peer| {
        let name = match &peer.source {
            PeerSource::Local(owner) => owner.label(),
            PeerSource::Workload(name) => format!("workload {name}"),
            PeerSource::Address(ip) => ip.to_string(),
        };
        format!("{name} ({})", peer.connections)
    });

    vec![
        port.port.to_string(),
        first_few(port.addresses.iter().map(ToString::to_string), 0),
        or_dash(port.owner.process.clone()),
        or_dash(port.owner.user_text()),
        or_dash(port.owner.place()),
        status(port),
        first_few(peers, port.omitted_peers),
    ]
}

fn status(port: &SurveyedPort) -> String {
    let workload = port.workload.as_deref().unwrap_or_default();
    let owner = &port.owner;
    let is_unknown = owner.process.is_none() && owner.unit.is_none();

    match port.status {
        PortStatus::Enrolled => format!("enrolled as {workload}"),
        PortStatus::Proposed => format!("can be {workload}"),
        PortStatus::OwnerEnrolled => format!("not a port of {workload}"),
        PortStatus::OnlyLocal => "only local".to_owned(),
        PortStatus::Unavailable => "port unavailable".to_owned(),
        PortStatus::TooManyPorts => "too many ports".to_owned(),
        PortStatus::NoSelector if owner.is_engine() || owner.container_id.is_some() => {
            "container unknown".to_owned()
        }
        PortStatus::NoSelector if is_unknown => "process unknown".to_owned(),
        PortStatus::NoSelector => "needs its own unit".to_owned(),
        PortStatus::Ssh => "SSH".to_owned(),
        PortStatus::Resolver => "resolver".to_owned(),
        PortStatus::Ikada => "Ikada".to_owned(),
    }
}

fn callers_table(callers: &[SurveyedCaller]) -> String {
    let row = |caller: &SurveyedCaller| {
        let destinations = caller.destinations.iter();
        let destinations = destinations.map(|it| format!("{} ({})", it.address, it.connections));
        vec![
            or_dash(caller.owner.process.clone()),
            or_dash(caller.owner.user_text()),
            or_dash(caller.owner.place()),
            or_dash(caller.workload.clone()),
            first_few(destinations, caller.omitted_destinations),
        ]
    };

    let header = ["PROCESS", "USER", "UNIT", "WORKLOAD", "CALLS"];
    render_table(&header, &Vec::from_iter(callers.iter().map(row)))
}

fn workloads_table(workloads: &[EnrolledWorkload]) -> String {
    let row = |workload: &EnrolledWorkload| {
        let ports = workload.ports.iter().map(|it| it.port.to_string());
        vec![
            workload.name.clone(),
            or_dash(Some(Vec::from_iter(ports).join(", "))),
            workload
                .processes
                .as_deref()
                .unwrap_or("no transparent proxy")
                .to_owned(),
        ]
    };

    let header = ["WORKLOAD", "PORTS", "PROCESSES"];
    render_table(&header, &Vec::from_iter(workloads.iter().map(row)))
}

fn commands(proposal: &EnrollProposal) -> String {
    let mut text = String::new();
    for warning in &proposal.warnings {
        text += &format!("  # {}\n", escape(&describe_warning(warning)));
    }
    text + &format!("  {}\n  {}\n", proposal.enroll, proposal.join)
}

fn describe_warning(warning: &ProposalWarning) -> String {
    match warning {
        ProposalWarning::HasPeers => {
            "Its peers need a sidecar or a permission before it becomes strict.".to_owned()
        }
        ProposalWarning::OpensLoopback => {
            "Today only this machine can reach it. Afterwards the mesh can.".to_owned()
        }
        ProposalWarning::SharesUser { units } => format!(
            "This user also runs {}. Enroll those units first, or they get its identity.",
            first_few(units.iter().cloned(), 0)
        ),
        ProposalWarning::LeavesWorkload { workload } => {
            format!("It calls as {workload} today, and then needs permissions of its own.")
        }
    }
}
