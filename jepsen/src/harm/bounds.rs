//! Compares the two sides of each step against the four bounds.

use super::{
    CALL_TIMEOUT_SECONDS, Second,
    fault::FaultConditions,
    known,
    layout::{InstanceSet, SERVICES},
    observations::{StepComparison, StepObservations},
    scenario::{AFTERMATH_SECONDS, HarmStep},
};
use crate::{check::Verdict, mesh::ApplicationState, run::ReportRow};
use std::ops::Range;

/// The mesh may fail the calls of this many seconds more, and repeat as many once too often.
const TOLERATED_SECONDS: Second = 1;
/// It may also fail this share of a period's calls more.
const TOLERATED_PERCENT: usize = 2;
/// An application that works again has its share after this time.
const RETURN_SECONDS: Second = 30;
/// Shares are compared over periods of this length.
const SHARE_SECONDS: Second = 10;
/// A share of fewer calls than this shows nothing.
const MIN_SHARE_CALLS: f64 = 6.0;
/// An instance must get this part of its share.
const SHARE_FRACTION: f64 = 0.5;
const LOAD_FACTOR: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HarmBound {
    Failures,
    Share,
    Load,
    LongCalls,
}

impl HarmBound {
    pub const ALL: [HarmBound; 4] = [
        HarmBound::Failures,
        HarmBound::Share,
        HarmBound::Load,
        HarmBound::LongCalls,
    ];

    pub fn name(self) -> &'static str {
        ["failures", "share", "load", "long-calls"][self as usize]
    }

    fn evidence(self) -> &'static str {
        match self {
            HarmBound::Failures => "faults, each with the minute after it",
            HarmBound::Share => "applications that worked again",
            HarmBound::Load => "failing services that got calls",
            HarmBound::LongCalls => "slow, silent or large calls",
        }
    }
}

/// The violations and the evidence of any number of steps.
#[derive(Default)]
pub struct HarmFindings {
    /// A step has at most one for each bound.
    pub violations: Vec<(HarmBound, String)>,
    evidence: [usize; HarmBound::ALL.len()],
}

impl HarmFindings {
    /// Evaluates one step. Its violations begin with `label`.
    pub fn of_step(label: &str, step: &HarmStep, sides: &StepComparison) -> HarmFindings {
        let mut findings = HarmFindings::default();
        findings.compare_failures(step, sides);
        findings.compare_shares(step, sides);
        findings.limit_load(step, &sides.mesh);
        findings.compare_long_calls(step, sides);

        findings.violations.dedup_by_key(|(bound, _)| *bound);
        for (_, text) in &mut findings.violations {
            *text = format!("{label}, {step}: {text}");
        }
        findings
    }

    pub fn merge(&mut self, other: HarmFindings) {
        self.violations.extend(other.violations);
        for (sum, count) in self.evidence.iter_mut().zip(other.evidence) {
            *sum += count;
        }
    }

    pub fn verdict(&self, bound: HarmBound) -> Verdict {
        let found = self.violations.iter().filter(|(it, _)| *it == bound);
        match Verdict::of(found.map(|(_, text)| text.clone()).collect()) {
            Verdict::Valid if self.evidence[bound as usize] == 0 => {
                Verdict::Unknown(format!("the run had no {}", bound.evidence()))
            }
            verdict => verdict,
        }
    }

    pub fn rows(&self) -> Vec<ReportRow> {
        let rows = HarmBound::ALL.map(|bound| {
            let looked_at = format!("{} {}", self.evidence[bound as usize], bound.evidence());
            (bound.name().to_owned(), self.verdict(bound), looked_at)
        });
        rows.to_vec()
    }

    fn compare_failures(&mut self, step: &HarmStep, sides: &StepComparison) {
        let rate = step.layout.calls_per_second;
        // If plain clients fail all the time, the mesh cannot do worse.
        let whole = 0..step.seconds();
        if sides.plain.sum(&whole, |it| it.failed) < sides.plain.sum(&whole, |it| it.sent[0]) {
            self.evidence[HarmBound::Failures as usize] += step.faults.len();
        }

        for period in periods(step) {
            let calls = sides.mesh.sum(&period, |it| it.sent[0]);
            let mesh = sides.mesh.sum(&period, |it| it.failed);
            let plain = sides.plain.sum(&period, |it| it.failed);
            if mesh > plain + TOLERATED_SECONDS * rate + calls * TOLERATED_PERCENT / 100 {
                let text = format!(
                    "in the seconds {period:?}, {mesh} of {calls} calls failed, and {plain} \
                     without the mesh"
                );
                self.violations.push((HarmBound::Failures, text));
            }
        }
    }

    fn compare_shares(&mut self, step: &HarmStep, sides: &StepComparison) {
        let working = working_instances(step);
        for (instance, it) in step.layout.instances.iter().enumerate() {
            let mut due = 0;
            let mut is_back = false;
            for (second, working) in working.iter().enumerate() {
                if !working.contains(instance) {
                    due = second + 1 + RETURN_SECONDS;
                    is_back = true;
                } else if second + 1 == due + SHARE_SECONDS {
                    let period = due..second + 1;
                    due = period.end;
                    let Some(expected) = expected_calls(step, sides, instance, &period) else {
                        continue;
                    };

                    self.evidence[HarmBound::Share as usize] += usize::from(is_back);
                    is_back = false;
                    let got = sides.mesh.sum(&period, |it| it.arrivals[instance]);
                    if (got as f64) < SHARE_FRACTION * expected {
                        let text = format!(
                            "in the seconds {period:?}, {} worked and got {got} calls instead of \
                             {expected:.0}",
                            it.name
                        );
                        self.violations.push((HarmBound::Share, text));
                    }
                }
            }
        }
    }

    fn limit_load(&mut self, step: &HarmStep, mesh: &StepObservations) {
        let tolerance = TOLERATED_SECONDS * step.layout.calls_per_second;
        for (service, name) in SERVICES.iter().enumerate() {
            let instances = step.layout.local[service].union(step.layout.standby_of(service));
            for period in periods(step) {
                let sent = mesh.sum(&period, |it| it.sent[service]);
                let arrivals: usize = instances
                    .iter()
                    .map(|instance| mesh.sum(&period, |it| it.arrivals[instance]))
                    .sum();

                let is_failing = step.faults.iter().any(|fault| {
                    fault.seconds == period
                        && fault.kind.breaks_instances()
                        && step.layout.instances[fault.instances.next_from(0)].service >= service
                });
                self.evidence[HarmBound::Load as usize] += usize::from(is_failing && arrivals > 0);
                if arrivals > LOAD_FACTOR * sent + tolerance {
                    let text = format!(
                        "in the seconds {period:?}, {sent} calls to {name} became {arrivals}"
                    );
                    self.violations.push((HarmBound::Load, text));
                }
            }
        }
    }

    fn compare_long_calls(&mut self, step: &HarmStep, sides: &StepComparison) {
        for (index, call) in step.long_calls.iter().enumerate() {
            if !sides.plain.long_calls[index].has_succeeded {
                continue;
            }
            self.evidence[HarmBound::LongCalls as usize] += 1;

            let result = &sides.mesh.long_calls[index];
            let what = match (result.has_succeeded, result.arrivals) {
                (true, 0 | 1) => continue,
                (true, count) => format!("ran {count} times"),
                (false, count) => format!("failed after {count} run(s)"),
            };
            let zone = if call.is_to_standby { "standby " } else { "" };
            let service = SERVICES[call.service];
            let text = format!("the call {:?} to {zone}{service} {what}", call.kind);
            self.violations.push((HarmBound::LongCalls, text));
        }
    }
}

/// Lists the time before the faults, that of each fault, and the minute after each.
pub fn periods(step: &HarmStep) -> Vec<Range<Second>> {
    let first = step.faults.iter().map(|fault| fault.seconds.start).min();
    let mut periods = Vec::new();
    periods.push(0..first.unwrap_or(step.seconds()));
    for fault in &step.faults {
        let repair = fault.seconds.end;
        for period in [fault.seconds.clone(), repair..repair + AFTERMATH_SECONDS] {
            if !periods.contains(&period) {
                periods.push(period);
            }
        }
    }
    periods
}

/// Returns an instance's share of the calls that were sent in the mesh. That is its share without
/// the mesh, but at most an equal one.
fn expected_calls(
    step: &HarmStep,
    sides: &StepComparison,
    instance: usize,
    period: &Range<Second>,
) -> Option<f64> {
    let service = step.layout.instances[instance].service;
    if is_delayed_by_callers(step, service, period) {
        return None;
    }

    let plain_sent = sides.plain.sum(period, |it| it.sent[service]).max(1);
    let plain_arrivals = sides.plain.sum(period, |it| it.arrivals[instance]);
    let equal_share = 1.0 / step.layout.local[service].len() as f64;

    let share = equal_share.min(plain_arrivals as f64 / plain_sent as f64);
    let expected = share * sides.mesh.sum(period, |it| it.sent[service]) as f64;
    (expected >= MIN_SHARE_CALLS).then_some(expected)
}

/// Whether calls of this period may wait in a broken caller until its repair. They then reach the
/// service among the calls of a later period, and so not in turn.
fn is_delayed_by_callers(step: &HarmStep, service: usize, period: &Range<Second>) -> bool {
    let repairs = period.start..period.end + CALL_TIMEOUT_SECONDS;
    step.faults.iter().any(|fault| {
        let mut instances = fault.instances.iter();
        fault.kind.breaks_instances()
            && repairs.contains(&fault.seconds.end)
            && instances.any(|it| step.layout.instances[it].service < service)
    })
}

/// Lists for each second the instances that could serve a call.
fn working_instances(step: &HarmStep) -> Vec<InstanceSet> {
    let mut lost = InstanceSet::EMPTY;
    for fault in &step.faults {
        if !fault.kind.breaks_instances() {
            lost = lost.union(known::lost_instances(&step.layout, fault));
        }
    }

    let mut working = Vec::new();
    for seconds in step.conditions.chunk_by(|a, b| a == b) {
        let instances = working_under(step, &seconds[0], lost);
        working.resize(working.len() + seconds.len(), instances);
    }
    working
}

/// An application works if its dependency does: some instance works, and no other takes calls and
/// fails them. `deletable` are those that count as lost machines while they do not reach the nodes.
fn working_under(
    step: &HarmStep,
    conditions: &FaultConditions,
    deletable: InstanceSet,
) -> InstanceSet {
    let layout = &step.layout;
    let mut working = InstanceSet::EMPTY;
    for instance in (0..layout.instances.len()).rev() {
        let has_dependency = layout.dependency(instance).is_none_or(|service| {
            let broken = layout.local[service].without(working);
            broken != layout.local[service]
                && broken.intersection(conditions.silent).is_empty()
                && broken.iter().all(|it| conditions.is_port_closed(it))
        });
        let is_cut = conditions.is_standby_cut && layout.standby.contains(instance);
        if conditions.applications[instance] == ApplicationState::Healthy
            && !conditions.silent.contains(instance)
            && !is_cut
            && has_dependency
        {
            working.insert(instance);
        }
    }
    working.without(conditions.without_nodes.intersection(deletable))
}
