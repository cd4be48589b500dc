//! What the client and the applications of one side count during a step.

use super::{
    Second,
    layout::{ChainLayout, MAX_INSTANCES, SERVICES},
    scenario::HarmStep,
};
use std::ops::Range;

/// What became of some calls of the client, and of the calls that they caused down the chain.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallTally {
    /// The client's calls that got an error or no answer, or waited for a repair.
    pub failed: usize,
    /// The calls that callers made to each service.
    pub sent: [usize; SERVICES.len()],
    /// The calls that each application read. Probes do not count.
    pub arrivals: [usize; MAX_INSTANCES],
}

#[derive(Clone, Debug, Default)]
pub struct LongCallResult {
    pub arrivals: usize,
    pub has_succeeded: bool,
}

/// One side of a step.
#[derive(Clone, Debug)]
pub struct StepObservations {
    /// By the second in which the client began the call.
    pub seconds: Vec<CallTally>,
    /// In the order of [`HarmStep::long_calls`].
    pub long_calls: Vec<LongCallResult>,
}

/// Both sides of a step.
pub struct StepComparison {
    pub mesh: StepObservations,
    pub plain: StepObservations,
}

impl StepObservations {
    pub fn new(step: &HarmStep) -> StepObservations {
        StepObservations {
            seconds: vec![CallTally::default(); step.seconds()],
            long_calls: vec![LongCallResult::default(); step.long_calls.len()],
        }
    }

    pub fn sum(&self, seconds: &Range<Second>, count: impl Fn(&CallTally) -> usize) -> usize {
        let mut sum = 0;
        for tally in &self.seconds[seconds.clone()] {
            sum += count(tally);
        }
        sum
    }
}

impl StepComparison {
    /// Returns a table with the failures and each instance's arrivals in each second.
    pub fn describe_seconds(&self, layout: &ChainLayout) -> String {
        let mut text = "second   failed".to_owned();
        for instance in &layout.instances {
            text += &format!("{:>9}", instance.name);
        }
        text += "   (in the mesh/without it)\n";

        let seconds = self.mesh.seconds.iter().zip(&self.plain.seconds);
        for (second, (mesh, plain)) in seconds.enumerate() {
            text += &format!("{second:>6}{:>6}/{:<2}", mesh.failed, plain.failed);
            let arrivals = mesh.arrivals.iter().zip(plain.arrivals);
            for (mesh, plain) in arrivals.take(layout.instances.len()) {
                text += &format!("{mesh:>6}/{plain:<2}");
            }
            text.push('\n');
        }
        text
    }
}
