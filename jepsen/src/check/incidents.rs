//! Within a minute, `top` and `check` name the cause and the place of 95% of the injected faults.
//! They never name a wrong one, `check` does not say OK, and they report nothing without a fault.
//! The rates of `top` are within 5% of the clients' own.

mod causes;
mod tally;

use super::Verdict;
use crate::{
    facts::{DiagnosisCommand, InjectedIncident, Seconds, ToolDiagnosis},
    timeline::{IncidentPeriod, MeshTimeline, REACTION_SECONDS, TimedEvent},
};
use std::{collections::BTreeMap, fmt};
use tally::IncidentTally;

const REQUIRED_PERCENT: usize = 95;

/// How the tools did in one step.
pub struct IncidentScore<'a> {
    truth: &'a InjectedIncident,
    /// The seconds until each tool named the cause and its place.
    top_named: Option<Seconds>,
    check_named: Option<Seconds>,
    has_both_tools: bool,
    /// Each wrong report, with the tool that made it first, and when.
    wrong: BTreeMap<String, String>,
    says_ok: bool,
    tally: IncidentTally,
}

impl<'a> IncidentScore<'a> {
    /// Evaluates the answers of a step, which need not have ended.
    pub fn of(timeline: &MeshTimeline, period: &'a IncidentPeriod) -> Self {
        let truth = &period.truth;
        let answers: Vec<&TimedEvent<ToolDiagnosis>> = timeline
            .diagnoses
            .iter()
            .filter(|answer| answer.began >= period.from && answer.at <= period.until)
            .collect();

        let mut wrong = BTreeMap::new();
        for answer in &answers {
            for incident in &answer.report.incidents {
                if causes::is_wrong(truth, incident) {
                    let source = format!("{} after {:.0} s", answer.tool, answer.at - period.from);
                    wrong.entry(incident.to_string()).or_insert(source);
                }
            }
        }

        let (tops, checks): (Vec<_>, Vec<_>) = answers
            .into_iter()
            .partition(|answer| answer.tool == DiagnosisCommand::Top);
        let naming_top = first_naming(period, &tops);
        let naming_check = first_naming(period, &checks);

        let mut must_report = Vec::from_iter(naming_check);
        if naming_check.is_none() || period.until - period.from >= REACTION_SECONDS {
            must_report.extend(checks.last());
        }
        let before = timeline.last_diagnosis(DiagnosisCommand::Check, period.from);
        let old_findings = before
            .map(|answer| answer.findings.clone())
            .unwrap_or_default();
        let has_nothing_new = must_report
            .iter()
            .any(|answer| answer.findings.is_subset(&old_findings));

        IncidentScore {
            truth,
            top_named: naming_top.map(|answer| answer.at - period.from),
            check_named: naming_check.map(|answer| answer.at - period.from),
            has_both_tools: !tops.is_empty() && !checks.is_empty(),
            wrong,
            says_ok: has_nothing_new && !truth.causes.is_empty(),
            tally: IncidentTally::of(timeline, period, &tops),
        }
    }

    /// Returns true if the fault need not last any longer.
    pub fn is_complete(&self) -> bool {
        self.is_named() && self.tally.uncompared.is_empty()
    }

    fn has_fault(&self) -> bool {
        !self.truth.causes.is_empty()
    }

    fn is_named(&self) -> bool {
        self.top_named.is_some() && self.check_named.is_some()
    }

    fn is_violation(&self) -> bool {
        !self.wrong.is_empty() || self.says_ok || self.tally.differs()
    }
}

impl fmt::Display for IncidentScore<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.truth.fault)?;
        if self.has_fault() {
            for (tool, named) in [("top", self.top_named), ("check", self.check_named)] {
                match named {
                    Some(seconds) => write!(f, "{tool} named it in {seconds:.0} s; ")?,
                    None => write!(f, "{tool} MISSED it; ")?,
                }
            }
        }

        if self.says_ok {
            f.write_str("check SAYS OK; ")?;
        }
        for (report, source) in &self.wrong {
            write!(f, "WRONG: {report} ({source}); ")?;
        }
        self.tally.fmt(f)
    }
}

fn first_naming<'a>(
    period: &IncidentPeriod,
    answers: &[&'a TimedEvent<ToolDiagnosis>],
) -> Option<&'a TimedEvent<ToolDiagnosis>> {
    answers.iter().copied().find(|answer| {
        answer.at - period.from <= REACTION_SECONDS
            && causes::names(&period.truth, &answer.report.incidents)
    })
}

/// Returns the verdict, and the score.
pub fn check(timeline: &MeshTimeline) -> (Verdict, String) {
    let scores: Vec<IncidentScore<'_>> = timeline
        .incidents
        .iter()
        .map(|period| IncidentScore::of(timeline, period))
        .collect();
    let count = |test: fn(&IncidentScore<'_>) -> bool| scores.iter().filter(|s| test(s)).count();

    let faults = count(|score| score.has_fault());
    let named = count(|score| score.is_named());
    let uncompared = count(|score| score.has_fault() && !score.tally.uncompared.is_empty());
    let looked_at = format!(
        "{named} of {faults} named, {} with a wrong cause, {} said OK, {} with a wrong tally, \
         {uncompared} not compared, {} of {} calm steps with a report",
        count(|score| score.has_fault() && !score.wrong.is_empty()),
        count(|score| score.says_ok),
        count(|score| score.tally.differs()),
        count(|score| !score.has_fault() && !score.wrong.is_empty()),
        scores.len() - faults,
    );

    let misses_too_many = 100 * named < REQUIRED_PERCENT * faults;
    let mut findings = Vec::new();
    for (score, period) in scores.iter().zip(&timeline.incidents) {
        if score.is_violation() || (misses_too_many && score.has_fault() && !score.is_named()) {
            findings.push(format!("at {:.1} s, {score}", period.from));
        }
    }

    let evidence = if faults == 0 {
        Verdict::Unknown("no fault was injected".to_owned())
    } else if uncompared > 0 {
        Verdict::Unknown(format!(
            "the tally of {uncompared} incidents could not be compared"
        ))
    } else if count(|score| !score.has_fault() && score.has_both_tools) == 0 {
        Verdict::Unknown("no tool was asked without a fault; begin --faults with none:10".into())
    } else {
        Verdict::Valid
    };
    (Verdict::of(findings).and(evidence), looked_at)
}
