//! Reports the violations of a mesh's properties: what happened, when, and under which faults.

use super::Verdict;
use crate::{
    facts::{HealthCommand, Seconds},
    timeline::MeshTimeline,
};
use std::collections::BTreeMap;

/// Violations with one subject from the start of a step's faults until the next step.
struct ViolationSeries {
    what: String,
    first: Seconds,
    last: Seconds,
    count: usize,
}

/// Collects violations, so that a thousand failed calls make one finding.
pub struct ViolationCollector<'a> {
    timeline: &'a MeshTimeline,
    /// The key is the index of the step's first period, and the subject.
    series: BTreeMap<(usize, String), ViolationSeries>,
}

impl<'a> ViolationCollector<'a> {
    pub fn new(timeline: &'a MeshTimeline) -> Self {
        ViolationCollector {
            timeline,
            series: BTreeMap::new(),
        }
    }

    /// Adds a violation. Of a series, only the first `what` is shown.
    pub fn add(&mut self, at: Seconds, subject: String, what: String) {
        let step = self
            .timeline
            .periods
            .windows(2)
            .rposition(|pair| pair[0].is_quiet() && pair[1].from <= at)
            .map_or(0, |quiet| quiet + 1);
        let series = self
            .series
            .entry((step, subject))
            .or_insert(ViolationSeries {
                what,
                first: at,
                last: at,
                count: 0,
            });
        series.last = at;
        series.count += 1;
    }

    /// `missing` says what the history lacks to show that the property holds.
    pub fn into_verdict(self, missing: Option<&str>) -> Verdict {
        let findings = self.series.iter().map(|((_, subject), series)| {
            let repeats = match series.count {
                1 => String::new(),
                count => format!(", {count} times until {:.1} s", series.last),
            };
            format!(
                "{subject}: {}\n      at {:.1} s ({} UTC in the logs){repeats}, {}{}",
                series.what,
                series.first,
                self.time_of_day(series.first),
                self.describe_faults(series.first),
                self.describe_nodes(series.first),
            )
        });

        match (Verdict::of(findings.collect()), missing) {
            (Verdict::Valid, Some(missing)) => Verdict::Unknown(missing.to_owned()),
            (verdict, _) => verdict,
        }
    }

    fn time_of_day(&self, at: Seconds) -> String {
        let layout = &self.timeline.layout;
        let seconds = (layout.unix_time + at - layout.at) as u64;
        format!(
            "{:02}:{:02}:{:02}",
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60
        )
    }

    fn describe_faults(&self, at: Seconds) -> String {
        let mut periods = self.timeline.periods.iter();
        let Some(period) = periods.rfind(|period| period.from <= at && !period.is_quiet()) else {
            return "before any fault".to_owned();
        };

        let names = period.faults.names.join(" and ");
        if at < period.until {
            format!("under {names} since {:.1} s", period.from)
        } else {
            format!("after {names}, which ended at {:.1} s", period.until)
        }
    }

    /// Lists what each node last said about its cluster, which shows whose log to read.
    fn describe_nodes(&self, at: Seconds) -> String {
        let mut nodes_by_status: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for node in &self.timeline.layout.nodes {
            let last = self.timeline.readings.iter().rfind(|reading| {
                reading.tool == HealthCommand::Status
                    && reading.node == node.name
                    && reading.began <= at
            });
            if let Some(last) = last {
                nodes_by_status
                    .entry(&last.said)
                    .or_default()
                    .push(&node.name);
            }
        }

        nodes_by_status
            .iter()
            .map(|(said, nodes)| format!("\n      last status on {}: {said}", nodes.join(", ")))
            .collect()
    }
}
