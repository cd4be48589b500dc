//! The faults, their names, and what they make true in each second.

use super::{
    Second,
    layout::{InstanceSet, MAX_INSTANCES, STANDBY},
};
use crate::mesh::ApplicationState;
use anyhow::{Context, Error, Result, ensure};
use http::StatusCode;
use std::{fmt, ops::Range, str::FromStr};

/// In a rolling restart, each application is down for this long.
const DOWN_SECONDS: Second = 6;
/// The next one stops this long after it is back.
const GAP_SECONDS: Second = 1;
const LONGEST_SECONDS: Second = 3600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HarmFaultKind {
    Stopped,
    /// The sidecar restarts too, so it has never seen the port listen.
    LateStart,
    /// The application completes its requests, and is soon back.
    Restart,
    RollingRestart,
    Frozen,
    Deadlocked,
    Failing,
    Shedding,
    Closing,
    SilentMachine,
    SlowLink,
    /// The instance loses only its path to the nodes.
    LostNodes,
    NodesDown,
    CutStandby,
}

/// A name for `--faults`.
#[derive(Clone, Copy, Debug)]
pub struct FaultName {
    pub name: &'static str,
    pub kind: HarmFaultKind,
    /// What it always hits.
    pub target: Option<&'static str>,
}

/// The first name of each kind is the one that is printed.
pub const FAULT_NAMES: [FaultName; 17] = {
    use HarmFaultKind::*;
    const fn named(
        name: &'static str,
        kind: HarmFaultKind,
        target: Option<&'static str>,
    ) -> FaultName {
        FaultName { name, kind, target }
    }
    [
        named("stopped", Stopped, None),
        named("late-start", LateStart, None),
        named("restart", Restart, None),
        named("rolling-restart", RollingRestart, None),
        named("frozen", Frozen, None),
        named("deadlocked", Deadlocked, None),
        named("failing", Failing, None),
        named("shedding", Shedding, None),
        named("closing", Closing, None),
        named("silent-machine", SilentMachine, None),
        named("slow-link", SlowLink, None),
        named("lost-nodes", LostNodes, None),
        named("nodes-down", NodesDown, None),
        named("cut-standby", CutStandby, Some(STANDBY)),
        named("dead-standby", SilentMachine, Some(STANDBY)),
        named("database-outage", Stopped, Some("db")),
        named("database-stall", Deadlocked, Some("db")),
    ]
};

impl HarmFaultKind {
    pub fn closes_ports(self) -> bool {
        use HarmFaultKind::*;
        matches!(self, Stopped | LateStart | Restart | RollingRestart)
    }

    /// Whether the instances that it hits cannot serve calls.
    pub fn breaks_instances(self) -> bool {
        use HarmFaultKind::*;
        !matches!(self, SlowLink | LostNodes | NodesDown)
    }
}

/// A fault with its place and time.
#[derive(Clone, Debug)]
pub struct HarmFault {
    pub kind: HarmFaultKind,
    /// The name of a service or an instance. A fault of the nodes has none.
    pub target: Option<String>,
    pub instances: InstanceSet,
    pub seconds: Range<Second>,
}

/// What is broken in one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultConditions {
    pub applications: [ApplicationState; MAX_INSTANCES],
    /// Their sidecars restart when they enter this set.
    pub booting: InstanceSet,
    pub silent: InstanceSet,
    pub slow: InstanceSet,
    pub without_nodes: InstanceSet,
    pub are_nodes_down: bool,
    pub is_standby_cut: bool,
}

impl FaultConditions {
    pub const HEALTHY: FaultConditions = FaultConditions {
        applications: [ApplicationState::Healthy; MAX_INSTANCES],
        booting: InstanceSet::EMPTY,
        silent: InstanceSet::EMPTY,
        slow: InstanceSet::EMPTY,
        without_nodes: InstanceSet::EMPTY,
        are_nodes_down: false,
        is_standby_cut: false,
    };

    pub fn is_port_closed(&self, instance: usize) -> bool {
        matches!(
            self.applications[instance],
            ApplicationState::Exited | ApplicationState::Stopping
        )
    }

    fn set_state(&mut self, instances: InstanceSet, state: ApplicationState) {
        for instance in instances.iter() {
            self.applications[instance] = state;
        }
    }
}

impl HarmFault {
    /// Adds its effect in a second of its time.
    pub fn apply(&self, second: Second, conditions: &mut FaultConditions) {
        use ApplicationState::*;
        let hit = self.instances;
        match self.kind {
            HarmFaultKind::Stopped => conditions.set_state(hit, Exited),
            HarmFaultKind::LateStart => {
                conditions.set_state(hit, Exited);
                conditions.booting = conditions.booting.union(hit);
            }
            HarmFaultKind::Restart => conditions.set_state(hit, Stopping),
            HarmFaultKind::RollingRestart => {
                let elapsed = second - self.seconds.start;
                let turn = elapsed / (DOWN_SECONDS + GAP_SECONDS);
                if elapsed % (DOWN_SECONDS + GAP_SECONDS) < DOWN_SECONDS
                    && let Some(instance) = hit.iter().nth(turn % hit.len())
                {
                    conditions.applications[instance] = Stopping;
                }
            }
            HarmFaultKind::Frozen => conditions.set_state(hit, Frozen),
            HarmFaultKind::Deadlocked => conditions.set_state(hit, Deadlocked),
            HarmFaultKind::Failing => {
                conditions.set_state(hit, Failing(StatusCode::INTERNAL_SERVER_ERROR));
            }
            HarmFaultKind::Shedding => {
                conditions.set_state(hit, Failing(StatusCode::SERVICE_UNAVAILABLE));
            }
            HarmFaultKind::Closing => conditions.set_state(hit, ClosingAfterRequest),
            HarmFaultKind::SilentMachine => conditions.silent = conditions.silent.union(hit),
            HarmFaultKind::SlowLink => conditions.slow = conditions.slow.union(hit),
            HarmFaultKind::LostNodes => {
                conditions.without_nodes = conditions.without_nodes.union(hit);
            }
            HarmFaultKind::NodesDown => conditions.are_nodes_down = true,
            HarmFaultKind::CutStandby => conditions.is_standby_cut = true,
        }
    }
}

/// It prints as `--faults` takes it.
impl fmt::Display for HarmFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = FAULT_NAMES.iter().find(|name| name.kind == self.kind);
        f.write_str(name.map_or("", |name| name.name))?;
        if let Some(target) = &self.target {
            write!(f, "@{target}")?;
        }
        write!(f, ":{}-{}", self.seconds.start, self.seconds.end)
    }
}

/// One fault of `--faults`. The seed chooses what it leaves open.
#[derive(Clone, Debug)]
pub struct FaultRequest {
    pub name: FaultName,
    pub target: Option<String>,
    pub start: Option<Second>,
    pub length: Option<Second>,
}

impl From<FaultName> for FaultRequest {
    fn from(name: FaultName) -> FaultRequest {
        FaultRequest {
            name,
            target: name.target.map(str::to_owned),
            start: None,
            length: None,
        }
    }
}

impl FromStr for FaultRequest {
    type Err = Error;

    fn from_str(text: &str) -> Result<FaultRequest> {
        let (fault, time) = split_off(text, ':');
        let (name, target) = split_off(fault, '@');
        let found = FAULT_NAMES.iter().find(|known| known.name == name);
        let mut request = FaultRequest::from(*found.with_context(|| {
            let names = FAULT_NAMES.map(|known| known.name).join(", ");
            format!("there is no fault {name:?}: choose from none, {names}")
        })?);

        if let Some(target) = target {
            ensure!(
                request.name.kind != HarmFaultKind::NodesDown
                    && request.name.target.is_none_or(|fixed| fixed == target),
                "{name} cannot hit {target}"
            );
            request.target = Some(target.to_owned());
        }

        match time.map(|time| split_off(time, '-')) {
            Some((start, Some(end))) => {
                let start = parse_seconds(start)?;
                request.start = Some(start);
                request.length = Some(parse_seconds(end)?.saturating_sub(start));
            }
            Some((length, None)) => request.length = Some(parse_seconds(length)?),
            None => {}
        }
        ensure!(request.length != Some(0), "{text} must end after it begins");
        Ok(request)
    }
}

/// One step of `--faults`.
#[derive(Clone, Debug)]
pub struct HarmStepRequest(pub Vec<FaultRequest>);

impl FromStr for HarmStepRequest {
    type Err = Error;

    fn from_str(text: &str) -> Result<HarmStepRequest> {
        if text == "none" {
            return Ok(HarmStepRequest(Vec::new()));
        }
        let faults = text.split('+').map(str::parse).collect::<Result<_>>()?;
        Ok(HarmStepRequest(faults))
    }
}

fn split_off(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((head, tail)) => (head, Some(tail)),
        None => (text, None),
    }
}

fn parse_seconds(text: &str) -> Result<Second> {
    let seconds = text.parse().ok().filter(|it| *it <= LONGEST_SECONDS);
    seconds.with_context(|| format!("{text:?} is not a number of seconds up to {LONGEST_SECONDS}"))
}
