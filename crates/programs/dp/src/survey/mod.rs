//! `ikada-dp survey`: who listens and calls on this machine, and the commands that would enroll
//! them.
//!
//! It changes nothing, and opens no connection. It may read sockets, `/proc` and the proxies'
//! files, and ask systemd and the container engines. `snapshot` and `enrolled` read the machine,
//! and the report is a function of those two. Any user can choose the name of a process, so each
//! name is escaped or quoted on its way out.

mod activation;
mod callers;
mod calls;
mod cgroup;
mod containers;
mod enrolled;
mod owner;
mod processes;
mod proposals;
mod report;
mod snapshot;
#[cfg(test)]
mod tests;
mod text;

pub use callers::{CallerPlace, PortUsage, SeenCaller};

use anyhow::Context;
use clap::{Args, ValueEnum};
use enrolled::MachineEnrollment;
use ikada_dp_firewall::config::Workload;
use ikada_text::escape::{escape, escape_json};
use owner::SocketOwner;
use report::SurveyReport;
use snapshot::{MachineSnapshot, SnapshotDepth};
use std::{
    io::{self, Write},
    path::Path,
};

pub const PROXY_DIRECTORY: &str = "/etc/ikada/dp";
pub const REDIRECT_FILE: &str = "/etc/ikada/redirect.yaml";

#[derive(Debug, Args)]
#[command(
    after_help = "It changes nothing. Peers are the TCP connections that are open now, so it \
                  misses a job that is not running. Only root sees the processes of other users.

Examples:
  ikada-dp survey
  ikada-dp survey -o json | jq -r '.proposals[].enroll'"
)]
pub struct SurveyArgs {
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum OutputFormat {
    #[default]
    Table,
    Json,
}

pub fn run(args: &SurveyArgs) -> anyhow::Result<()> {
    let snapshot = MachineSnapshot::take(SnapshotDepth::Connections)?;
    let report = SurveyReport::new(&snapshot, &MachineEnrollment::read(Path::new("/")));

    let text = match args.output {
        OutputFormat::Table => text::render(&report),
        OutputFormat::Json => format!("{}\n", escape_json(&serde_json::to_string_pretty(&report)?)),
    };

    let mut stdout = io::stdout().lock();
    match stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

/// Returns a sentence for each port, with the flag of `join` that fits its owner.
pub fn advise_selectors(ports: &[u16]) -> Vec<String> {
    let snapshot = MachineSnapshot::take(SnapshotDepth::Listeners);

    let advise = |port: &u16| match &snapshot {
        Ok(snapshot) => advise_selector(snapshot, *port),
        Err(error) => format!("The owner of port {port} is unknown: {error:#}"),
    };
    ports.iter().map(advise).collect()
}

/// The same for those ports whose owner is known, and is no member of the workload.
pub fn advise_missing_selectors(ports: &[u16], workload: &Workload) -> Vec<String> {
    let Ok(snapshot) = MachineSnapshot::take(SnapshotDepth::Listeners) else {
        return Vec::new();
    };

    let is_missing =
        |owner: &SocketOwner| owner.selector().is_some() && !is_member(owner, workload);
    let ports = ports.iter().copied();
    let ports = ports.filter(|port| owner_of(&snapshot, *port).is_some_and(is_missing));
    ports.map(|port| advise_selector(&snapshot, port)).collect()
}

fn is_member(owner: &SocketOwner, workload: &Workload) -> bool {
    owner.is_in_units(&workload.units)
        || owner.is_in_users(&workload.users)
        || owner.is_in_containers(&workload.containers)
}

fn owner_of(snapshot: &MachineSnapshot, port: u16) -> Option<&SocketOwner> {
    let listeners = snapshot.listeners.iter();
    listeners
        .filter(|it| it.address.port() == port && !snapshot.owners[it.owner].is_sidecar())
        .min_by_key(|it| it.address.ip().is_loopback())
        .map(|it| &snapshot.owners[it.owner])
}

fn advise_selector(snapshot: &MachineSnapshot, port: u16) -> String {
    let Some(owner) = owner_of(snapshot, port) else {
        return format!("Nothing listens on port {port}");
    };

    match (owner.selector(), &owner.process) {
        (Some(selector), _) => format!(
            "Port {port} belongs to the {} {}: give {}",
            selector.kind(),
            selector.name(),
            selector.flag()
        ),
        (None, Some(process)) => format!(
            "Port {port} belongs to the process {} of {}, which no flag selects",
            escape(process),
            escape(&owner.label())
        ),
        (None, None) => format!("The owner of port {port} is unknown"),
    }
}
