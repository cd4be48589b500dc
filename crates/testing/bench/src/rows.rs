//! From the figures of a step to rows of the table.

use crate::report::Row;
use ikada_loadgen::report::{Propagation, Report};

/// 1 MiB.
pub const MIB: f64 = 1_048_576.0;

/// A row with a target of its own.
pub fn row(what: String, ours: String, target: &str, met: bool) -> Row {
    Row {
        what,
        ours,
        peer: String::new(),
        ratio: String::new(),
        target: target.to_owned(),
        met,
    }
}

/// Why a step gives no figures.
fn why(report: &Report) -> Option<String> {
    report
        .failed
        .clone()
        .or_else(|| report.propagation.as_ref().and_then(missed))
}

fn missed(p: &Propagation) -> Option<String> {
    (p.missed > 0).then(|| {
        format!(
            "{} of {} acknowledgements did not come, of {}",
            p.missed,
            p.missed + p.answer.count,
            p.missing.join(", ")
        )
    })
}

/// The propagation of a step as a text, and whether its percentiles are within the limits
/// (milliseconds). Judged from before the request, which is the stricter of the two.
pub fn propagation(what: String, report: &Report, p50: Option<f64>, p99: f64, target: &str) -> Row {
    let Some(p) = report
        .propagation
        .as_ref()
        .filter(|_| why(report).is_none())
    else {
        return Row::missing(
            &what,
            target,
            &why(report).unwrap_or_else(|| "no changes".into()),
        );
    };
    let met = p.request.count > 0
        && p.request.p99 <= p99
        && p50.is_none_or(|limit| p.request.p50 <= limit);
    row(what, times(p), target, met)
}

/// Both percentiles, from before the request and from its answer.
pub fn times(p: &Propagation) -> String {
    let r = &p.request;
    let a = &p.answer;
    format!(
        "p50 {:.1} ms, p99 {:.1} ms, worst {:.1} ms after the request ({:.1}, {:.1}, {:.1} after \
         its answer)",
        r.p50, r.p99, r.max, a.p50, a.p99, a.max
    )
}

/// CPU seconds of the control plane in a step; more than any limit when unknown.
pub fn cpu(report: &Report) -> f64 {
    report.cpu.unwrap_or(f64::INFINITY)
}

/// Memory of the control plane at the end of a step, and its peak, in bytes.
pub fn memory(report: &Report) -> (f64, f64) {
    report.usage.map_or((f64::INFINITY, f64::INFINITY), |u| {
        (u.resident as f64, u.peak as f64)
    })
}

/// A step that failed, as a row.
pub fn failure(what: &str, report: &Report, target: &str) -> Option<Row> {
    why(report).map(|w| Row::missing(what, target, &w))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_loadgen::report::Spread;

    #[test]
    fn a_missed_acknowledgement_meets_no_target() {
        let mut report = Report {
            propagation: Some(Propagation {
                request: Spread::of(vec![1.0, 2.0]),
                ..Propagation::default()
            }),
            ..Report::default()
        };
        assert!(propagation("x".into(), &report, Some(2.0), 2.0, "t").met);
        assert!(!propagation("x".into(), &report, Some(0.5), 2.0, "t").met);
        assert!(!propagation("x".into(), &report, None, 1.0, "t").met);
        report.propagation.as_mut().unwrap().missed = 1;
        let row = propagation("x".into(), &report, Some(2.0), 2.0, "t");
        assert!(!row.met && row.ours.starts_with("not measured"), "{row:?}");
        assert!(!propagation("x".into(), &Report::default(), None, 1.0, "t").met);
    }
}
