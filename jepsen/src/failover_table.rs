//! The manual's table: for each way of dying, the seconds until calls work and the calls lost.

use crate::{
    check::failover::CallOutcomes,
    facts::{CallPath, Seconds},
    faults::{FaultKind, traffic},
    timeline::{MeshTimeline, TrafficFaultPeriod},
};
use anyhow::{Context, Result};
use std::{collections::BTreeMap, fmt};

const HEADER: &str = "| Fault | Same zone: seconds | Calls lost | Another zone: seconds | Calls \
                      lost |\n|---|--:|--:|--:|--:|";

/// The worst figures of each fault, by its name. It prints as Markdown.
#[derive(Default)]
pub struct FailoverTable(BTreeMap<String, TableRow>);

#[derive(Default)]
struct TableRow {
    local: FailoverCost,
    remote: FailoverCost,
}

/// What a fault cost one client.
#[derive(Default)]
struct FailoverCost {
    /// From the start of the fault until the last lost call had ended.
    seconds: Seconds,
    lost_calls: usize,
    missed_bound: bool,
    /// The share of the calls that still failed after the bound.
    lasting_loss_percent: Option<usize>,
}

impl FailoverTable {
    /// Adds the faults of a run that were alone, and lasted long enough to be checked.
    pub fn add_run(&mut self, timeline: &MeshTimeline) -> Result<()> {
        let paths = timeline.layout.failover.as_ref();
        let paths = paths.context("the run was made without --failover")?;

        for fault in timeline.traffic_faults() {
            if fault.is_alone && fault.outlasts_bound() {
                let row = self.0.entry(fault.name.to_owned()).or_default();
                row.local.add(timeline, &paths.local, &fault);
                row.remote.add(timeline, &paths.remote, &fault);
            }
        }
        Ok(())
    }
}

impl FailoverCost {
    fn add(&mut self, timeline: &MeshTimeline, path: &CallPath, fault: &TrafficFaultPeriod<'_>) {
        let mut lost_calls = 0;
        for call in timeline.calls.iter().filter(|call| call.error.is_some()) {
            if call.path == *path && call.at >= fault.from && call.began < fault.until {
                lost_calls += 1;
                self.seconds = self.seconds.max(call.at - fault.from);
            }
        }

        self.lost_calls = self.lost_calls.max(lost_calls);
        let outcomes = CallOutcomes::under_fault(timeline, path, fault);
        self.missed_bound |= !outcomes.show_success();
        self.lasting_loss_percent = self
            .lasting_loss_percent
            .max(outcomes.lasting_loss_percent());
    }
}

impl fmt::Display for FailoverCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.missed_bound {
            write!(f, "not in time | {}", self.lost_calls)
        } else if let Some(percent) = self.lasting_loss_percent {
            write!(f, "keeps losing {percent}% | {}", self.lost_calls)
        } else {
            write!(f, "{} | {}", self.seconds.ceil(), self.lost_calls)
        }
    }
}

impl fmt::Display for FailoverTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        for fault in traffic::all() {
            let description = fault.description;
            match self.0.get(fault.name()) {
                Some(row) => writeln!(f, "| {description} | {} | {} |", row.local, row.remote)?,
                None => writeln!(f, "| {description} | not measured | | not measured | |")?,
            }
        }
        Ok(())
    }
}
