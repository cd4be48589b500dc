//! What a step brought.

use crate::{scenario::ClientKind, usage::Usage};
use serde::Serialize;
use std::{collections::BTreeMap, net::SocketAddr};

/// Times in milliseconds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Spread {
    /// How many.
    pub count: usize,
    /// Half are not longer.
    pub p50: f64,
    /// 99 of 100 are not longer.
    pub p99: f64,
    /// The longest.
    pub max: f64,
}

impl Spread {
    /// Of some times.
    pub fn of(mut times: Vec<f64>) -> Spread {
        times.sort_unstable_by(f64::total_cmp);
        let at = |p: f64| {
            let n = (times.len() as f64 * p).ceil() as usize;
            times.get(n.saturating_sub(1)).copied().unwrap_or(0.0)
        };
        Spread {
            count: times.len(),
            p50: at(0.5),
            p99: at(0.99),
            max: times.last().copied().unwrap_or(0.0),
        }
    }
}

/// From a change to its acknowledgement by each proxy that it concerns.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Propagation {
    /// Changes.
    pub changes: usize,
    /// Since the answer to the write: it was committed a moment before.
    pub answer: Spread,
    /// Since before the request of the write.
    pub request: Spread,
    /// Until the last proxy of each change, since the answer.
    pub all: Spread,
    /// Acknowledgements that did not come in time.
    pub missed: usize,
    /// Some of the proxies that they are missing of.
    pub missing: Vec<String>,
}

/// A step.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// Its name in the scenario.
    pub step: String,
    /// How long what is measured took, seconds.
    pub seconds: f64,
    /// Streams open at its end.
    pub streams: usize,
    /// Proxies configured at its end.
    pub configured: usize,
    /// The same for each node that has any.
    pub configured_by_node: BTreeMap<SocketAddr, usize>,
    /// The proxies of the installed mesh that should be configured at its end, and are not.
    pub waiting: BTreeMap<ClientKind, usize>,
    /// Proxies that hold a catalogue at its end.
    pub catalogues: usize,
    /// The open streams that each node has lost, in all steps so far.
    pub lost: BTreeMap<SocketAddr, usize>,
    /// Those of them whose proxies were configured, and no longer waited.
    pub lost_configured: BTreeMap<SocketAddr, usize>,
    /// Instances that have come or gone in the background, in all steps so far.
    pub total_churn: u64,
    /// Bytes of responses, in and between all steps so far.
    pub total_bytes: u64,
    /// Until each proxy was configured, since all began to connect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connect: Option<Spread>,
    /// Of changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub propagation: Option<Propagation>,
    /// Bytes of responses, TLS and HTTP/2 not counted.
    pub bytes: u64,
    /// Responses.
    pub responses: u64,
    /// Resources in them.
    pub resources: u64,
    /// CPU seconds of the control plane during the step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<f64>,
    /// Its memory at the end; the peak is that of the step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// CPU seconds of the generator.
    pub own_cpu: f64,
    /// What else is to be known.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

const MIB: f64 = 1_048_576.0;

impl Report {
    /// One line or a few, for people.
    pub fn text(&self) -> String {
        let mut line = format!(
            "{}: {:.2} s, {} streams, {} configured",
            self.step, self.seconds, self.streams, self.configured
        );
        line += &format!(
            "; {} responses, {} resources, {:.2} MiB",
            self.responses,
            self.resources,
            self.bytes as f64 / MIB
        );
        if let (Some(cpu), Some(u)) = (self.cpu, self.usage) {
            line += &format!(
                "; control plane: {cpu:.2} s CPU, {:.1} MiB, peak {:.1} MiB",
                u.resident as f64 / MIB,
                u.peak as f64 / MIB
            );
        }
        line += &format!("; own CPU {:.2} s", self.own_cpu);
        if let Some(c) = &self.connect {
            line += &format!(
                "\n  configured after p50 {:.0} ms, p99 {:.0} ms, all {:.0} ms",
                c.p50, c.p99, c.max
            );
        }
        if let Some(p) = &self.propagation {
            let spread =
                |s: &Spread| format!("p50 {:.1} p99 {:.1} max {:.1} ms", s.p50, s.p99, s.max);
            line += &format!(
                "\n  {} changes, {} acknowledgements: {} since the answer, {} since the request",
                p.changes,
                p.answer.count,
                spread(&p.answer),
                spread(&p.request)
            );
            line += &format!("; all: {}", spread(&p.all));
            if p.missed > 0 {
                line += &format!(
                    "\n  {} acknowledgements are missing, of {}",
                    p.missed,
                    p.missing.join(", ")
                );
            }
        }
        for note in &self.notes {
            line += &format!("\n  {note}");
        }
        if let Some(why) = &self.failed {
            line += &format!("\n  FAILED: {why}");
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_of_the_times() {
        let s = Spread::of((1..=100).rev().map(f64::from).collect());
        assert_eq!((s.count, s.p50, s.p99, s.max), (100, 50.0, 99.0, 100.0));
        assert_eq!(Spread::of(vec![]).max, 0.0);
        assert_eq!(Spread::of(vec![3.0]).p50, 3.0);
    }
}
