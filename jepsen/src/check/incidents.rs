//! In 90% of the incidents, the first one that `top` and `check` show is a root. Within a minute,
//! they name the cause and the place of 95% of the single faults. They never name a wrong one, they
//! do not say OK, and they report nothing without a fault. The rates of `top` are within 5% of the
//! clients' own.

mod causes;
mod tally;

use super::Verdict;
use crate::{
    facts::{DiagnosisCommand, InjectedIncident, Seconds, ToolDiagnosis},
    timeline::{IncidentPeriod, MeshTimeline, REACTION_SECONDS, TimedEvent},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use tally::IncidentTally;

const NAMED_PERCENT: usize = 95;
const ROOT_FIRST_PERCENT: usize = 90;
/// From this second of an incident on, the usual window of the tools has only its calls.
const SETTLED_SECONDS: Seconds = 15.0;
/// A path is failing if half of its calls in this time have failed.
const FAILING_SECONDS: Seconds = 10.0;

/// How the tools did in one step.
pub struct IncidentScore<'a> {
    truth: &'a InjectedIncident,
    top: ToolScore,
    check: ToolScore,
    /// Each wrong report, with the tool that made it first, and when.
    wrong: BTreeMap<String, String>,
    /// By their clients' tally, healthy services have passed the failure on.
    is_chain: bool,
    tally: IncidentTally,
}

/// How one tool did in one step.
struct ToolScore {
    has_answered: bool,
    /// The seconds until it named a cause and its place.
    named: Option<Seconds>,
    first_shown: FirstIncident,
    says_ok: bool,
}

/// What the settled answers of a tool begin with.
#[derive(PartialEq)]
enum FirstIncident {
    /// None of them has an incident.
    Missing,
    /// Each that has an incident begins with a root.
    Root,
    /// One begins with this.
    Other(String),
}

impl ToolScore {
    fn of(
        timeline: &MeshTimeline,
        period: &IncidentPeriod,
        tool: DiagnosisCommand,
        answers: &[&TimedEvent<ToolDiagnosis>],
    ) -> ToolScore {
        let truth = &period.truth;
        let in_time = answers
            .iter()
            .copied()
            .filter(|answer| answer.at - period.from <= REACTION_SECONDS);
        let naming = in_time
            .clone()
            .find(|answer| causes::names(truth, &answer.report.incidents));
        let settled = in_time.filter(|answer| answer.at - period.from >= SETTLED_SECONDS);

        let mut first_shown = FirstIncident::Missing;
        for first in settled
            .clone()
            .filter_map(|answer| answer.report.incidents.first())
        {
            if !causes::is_root(truth, first) {
                first_shown = FirstIncident::Other(first.to_string());
                break;
            }
            first_shown = FirstIncident::Root;
        }

        // A fault that fails no calls may be found later than one that does.
        let mut must_report = settled
            .filter(|answer| !failing_services(timeline, period, answer.began).is_empty())
            .chain(naming)
            .chain(answers.last().copied());
        let old_findings = timeline
            .last_diagnosis(tool, period.from)
            .map(|answer| answer.findings.clone())
            .unwrap_or_default();
        let has_nothing_new = must_report.any(|answer| match tool {
            DiagnosisCommand::Top => answer.report.incidents.is_empty(),
            DiagnosisCommand::Check => answer.findings.is_subset(&old_findings),
        });

        ToolScore {
            has_answered: !answers.is_empty(),
            named: naming.map(|answer| answer.at - period.from),
            first_shown,
            says_ok: has_nothing_new && !truth.causes.is_empty(),
        }
    }
}

/// Lists the services to which a steady client's calls were failing at this time.
fn failing_services<'a>(
    timeline: &MeshTimeline,
    period: &'a IncidentPeriod,
    at: Seconds,
) -> BTreeSet<&'a str> {
    let calls = &timeline.calls;
    let first = calls.partition_point(|call| call.at <= at - FAILING_SECONDS);
    let recent = &calls[first..calls.partition_point(|call| call.at <= at)];

    let mut services = BTreeSet::new();
    for path in &period.truth.tallied {
        let own = recent.iter().filter(|call| call.path == *path);
        let failed = own.clone().filter(|call| call.error.is_some()).count();
        if failed > 0 && 2 * failed >= own.count() {
            services.insert(path.service.as_str());
        }
    }
    services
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
        let failing = failing_services(timeline, period, period.from + SETTLED_SECONDS);

        IncidentScore {
            truth,
            top: ToolScore::of(timeline, period, DiagnosisCommand::Top, &tops),
            check: ToolScore::of(timeline, period, DiagnosisCommand::Check, &checks),
            wrong,
            is_chain: failing.iter().any(|name| truth.callers.contains(*name)),
            tally: IncidentTally::of(timeline, period, &tops),
        }
    }

    /// Returns true if the incident need not last any longer.
    pub fn is_complete(&self) -> bool {
        let has_settled = |tool: &ToolScore| tool.first_shown != FirstIncident::Missing;
        self.has_fault()
            && has_settled(&self.top)
            && has_settled(&self.check)
            && !self.is_missed()
            && self.tally.uncompared.is_empty()
    }

    fn has_fault(&self) -> bool {
        !self.truth.causes.is_empty()
    }

    fn must_be_named(&self) -> bool {
        self.has_fault() && !self.truth.is_pair
    }

    fn is_missed(&self) -> bool {
        self.must_be_named() && (self.top.named.is_none() || self.check.named.is_none())
    }

    fn has_root_first(&self) -> bool {
        self.top.first_shown == FirstIncident::Root && self.check.first_shown == FirstIncident::Root
    }

    fn says_ok(&self) -> bool {
        self.top.says_ok || self.check.says_ok
    }

    fn is_violation(&self) -> bool {
        !self.wrong.is_empty() || self.says_ok() || self.tally.differs()
    }
}

impl fmt::Display for IncidentScore<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.truth.fault)?;
        if self.is_chain {
            f.write_str("a chain; ")?;
        }
        if self.has_root_first() {
            f.write_str("root first; ")?;
        }

        for (tool, score) in [("top", &self.top), ("check", &self.check)] {
            if !self.has_fault() {
                break;
            }
            match score.named {
                Some(seconds) => write!(f, "{tool} named it in {seconds:.0} s; ")?,
                None if self.must_be_named() => write!(f, "{tool} MISSED it; ")?,
                None => write!(f, "{tool} named no cause; ")?,
            }
            match &score.first_shown {
                FirstIncident::Root => {}
                FirstIncident::Missing => write!(f, "{tool} has NO ROOT FIRST, but nothing; ")?,
                FirstIncident::Other(report) => {
                    write!(f, "{tool} has NO ROOT FIRST, but {report}; ")?;
                }
            }
            if score.says_ok {
                write!(f, "{tool} SAYS OK; ")?;
            }
        }

        for (report, source) in &self.wrong {
            write!(f, "WRONG: {report} ({source}); ")?;
        }
        self.tally.fmt(f)
    }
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
    let root_first = count(|score| score.has_root_first());
    let singles = count(|score| score.must_be_named());
    let named = singles - count(|score| score.is_missed());
    let uncompared = count(|score| score.has_fault() && !score.tally.uncompared.is_empty());
    let looked_at = format!(
        "{root_first} of {faults} with a root first, {} with a wrong cause, {} said OK; {} chains, \
         {} pairs, {named} of {singles} single faults named, {} with a wrong tally, {uncompared} \
         not compared, {} of {} calm steps with a report",
        count(|score| score.has_fault() && !score.wrong.is_empty()),
        count(|score| score.says_ok()),
        count(|score| score.is_chain),
        count(|score| score.truth.is_pair),
        count(|score| score.tally.differs()),
        count(|score| !score.has_fault() && !score.wrong.is_empty()),
        scores.len() - faults,
    );

    let misses_too_many = 100 * named < NAMED_PERCENT * singles;
    let has_too_few_roots = 100 * root_first < ROOT_FIRST_PERCENT * faults;
    let mut findings = Vec::new();
    for (score, period) in scores.iter().zip(&timeline.incidents) {
        if score.is_violation()
            || (misses_too_many && score.is_missed())
            || (has_too_few_roots && score.has_fault() && !score.has_root_first())
        {
            findings.push(format!("at {:.1} s, {score}", period.from));
        }
    }

    let has_calm_answers = scores
        .iter()
        .any(|score| !score.has_fault() && score.top.has_answered && score.check.has_answered);
    let evidence = if faults == 0 {
        Verdict::Unknown("no fault was injected".to_owned())
    } else if uncompared > 0 {
        Verdict::Unknown(format!(
            "the tally of {uncompared} incidents could not be compared"
        ))
    } else if !has_calm_answers {
        Verdict::Unknown("no tool was asked without a fault; begin --faults with none:10".into())
    } else {
        Verdict::Valid
    };
    (Verdict::of(findings).and(evidence), looked_at)
}
