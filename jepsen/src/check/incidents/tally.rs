//! Compares the rates of `top` with the calls that the clients have recorded.
//!
//! `top` prints only the average of its proxies' windows. An answer is therefore compared if the
//! client's own rates are nearly the same in every window that its proxy may have used. Whether an
//! answer is compared never depends on its rates.

use crate::{
    facts::{CallPath, CallRates, ClientCall, DiagnosisReport, Seconds, ToolDiagnosis},
    timeline::{IncidentPeriod, MeshTimeline, TimedEvent},
};
use std::fmt;

/// The allowed difference, as a share of the client's calls.
const TOLERANCE: f64 = 0.05;
/// Rates are steady if they differ by at most this share of the calls between possible windows.
const STEADY_SPREAD: f64 = 0.04;
const USUAL_WINDOW: Seconds = 15.0;
const LONGEST_WINDOW: Seconds = 17.0;
/// A proxy's window ends up to this long before the time of the answer.
const LONGEST_LAG: Seconds = 2.0;

/// The comparisons of one step.
#[derive(Default)]
pub struct IncidentTally {
    /// The largest difference of each path.
    compared: Vec<RateComparison>,
    pub uncompared: Vec<CallPath>,
}

struct RateComparison {
    path: CallPath,
    /// The seconds since the step began.
    after: Seconds,
    own: CallRates,
    top: CallRates,
}

impl RateComparison {
    fn difference(&self) -> f64 {
        let calls = (self.top.calls - self.own.calls).abs();
        let failed = (self.top.failed - self.own.failed).abs();
        calls.max(failed) / self.own.calls
    }
}

impl IncidentTally {
    pub fn of(
        timeline: &MeshTimeline,
        period: &IncidentPeriod,
        answers: &[&TimedEvent<ToolDiagnosis>],
    ) -> IncidentTally {
        let mut tally = IncidentTally::default();
        for path in &period.truth.tallied {
            let needs_row = !period.truth.unreadable.contains(&path.client);
            let calls: Vec<&TimedEvent<ClientCall>> = timeline
                .calls
                .iter()
                .filter(|call| (period.from..=period.until).contains(&call.at))
                .filter(|call| call.path == *path)
                .collect();

            let comparisons = answers.iter().filter_map(|answer| {
                let report = &answer.report;
                let at = report.time as f64 / 1e3 - timeline.layout.unix_time + timeline.layout.at;
                let after = at - period.from;
                let top = reported_rates(report, path);
                if after < LONGEST_WINDOW + LONGEST_LAG || (top.is_none() && !needs_row) {
                    return None;
                }
                Some(RateComparison {
                    path: path.clone(),
                    after,
                    own: steady_rates(&calls, at, report.window_seconds)?,
                    top: top.unwrap_or_default(),
                })
            });

            match comparisons.max_by(|a, b| a.difference().total_cmp(&b.difference())) {
                Some(worst) => tally.compared.push(worst),
                None if needs_row => tally.uncompared.push(path.clone()),
                None => {}
            }
        }
        tally
    }

    pub fn differs(&self) -> bool {
        self.largest_difference() > TOLERANCE
    }

    fn largest_difference(&self) -> f64 {
        self.compared
            .iter()
            .map(RateComparison::difference)
            .fold(0.0, f64::max)
    }
}

/// Lists only the paths that fail, differ or were not compared.
impl fmt::Display for IncidentTally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * self.largest_difference();
        if self.compared.is_empty() {
            f.write_str("no tally")?;
        } else if self.differs() {
            write!(f, "tally DIFFERS by {percent:.1}%")?;
        } else {
            write!(f, "tally within {percent:.1}%")?;
        }

        for comparison in &self.compared {
            let RateComparison {
                path,
                after,
                own,
                top,
            } = comparison;
            if own.failed > 0.0 || comparison.difference() > TOLERANCE {
                write!(
                    f,
                    "; {path} failed {:.1} of {:.1}/s, top {:.1} of {:.1} after {after:.0} s",
                    own.failed, own.calls, top.failed, top.calls
                )?;
            }
        }
        self.uncompared
            .iter()
            .try_for_each(|path| write!(f, "; {path} NOT COMPARED"))
    }
}

/// Adds up the rows of a path, so that calls which are listed twice count twice.
fn reported_rates(report: &DiagnosisReport, path: &CallPath) -> Option<CallRates> {
    // A call whose lookup fails is listed under its host name.
    let unresolved = format!("unresolved//{}.", path.service);
    report
        .clients
        .iter()
        .filter(|row| row.client.name == path.client)
        .filter(|row| {
            let id = row.service.id.as_deref().unwrap_or_default();
            row.service.name == path.service || id == path.service || id.starts_with(&unresolved)
        })
        .map(|row| row.rates)
        .reduce(|a, b| CallRates {
            calls: a.calls + b.calls,
            failed: a.failed + b.failed,
        })
}

/// Returns the client's rates before `at`, unless they depend on the choice of the window, or on
/// when a call counts. Envoy counts a TCP connection at its start, and a request at its end.
fn steady_rates(
    calls: &[&TimedEvent<ClientCall>],
    at: Seconds,
    reported_window: Seconds,
) -> Option<CallRates> {
    let mut all = Vec::new();
    let mut failed = Vec::new();
    let mut begun = Vec::new();
    for length in [reported_window.max(1.0), USUAL_WINDOW, LONGEST_WINDOW] {
        for end in [at, at - LONGEST_LAG / 2.0, at - LONGEST_LAG] {
            let first = calls.partition_point(|call| call.at <= end - length);
            let window = &calls[first..calls.partition_point(|call| call.at <= end)];
            all.push(window.len() as f64 / length);
            failed.push(window.iter().filter(|call| call.error.is_some()).count() as f64 / length);

            let starts = calls.iter().map(|call| call.began);
            let count = starts.filter(|&start| end - length < start && start <= end);
            begun.push(count.count() as f64 / length);
        }
    }

    let spread = STEADY_SPREAD * all[0];
    midpoint(&[all.as_slice(), &begun].concat(), spread)?;

    let rates = CallRates {
        calls: midpoint(&all, spread)?,
        failed: midpoint(&failed, spread)?,
    };
    (rates.calls > 0.0).then_some(rates)
}

/// Returns `None` if the rates are further apart than `spread`.
fn midpoint(rates: &[f64], spread: f64) -> Option<f64> {
    let low = rates.iter().copied().reduce(f64::min)?;
    let high = rates.iter().copied().reduce(f64::max)?;
    (high - low <= spread).then_some(low.midpoint(high))
}
