//! Measures the parts of one plan, for the metrics.

use ikada_metrics::{Component, Metrics};
use std::time::{Duration, Instant};

/// The time that each component took, if it had work, and the services that got no virtual IP.
#[derive(Debug, Default)]
pub struct Effort {
    durations: Vec<(Component, Duration)>,
    pub exhaustions: u64,
}

impl Effort {
    /// Adds the time since `began` to a component.
    pub fn add(&mut self, component: Component, began: Instant) {
        self.add_duration(component, began.elapsed());
    }

    fn add_duration(&mut self, component: Component, took: Duration) {
        match self
            .durations
            .iter_mut()
            .find(|(known, _)| *known == component)
        {
            Some((_, total)) => *total += took,
            None => self.durations.push((component, took)),
        }
    }

    pub fn merge(&mut self, other: Effort) {
        other
            .durations
            .into_iter()
            .for_each(|(component, took)| self.add_duration(component, took));
        self.exhaustions += other.exhaustions;
    }

    pub fn report(&self, mesh: &str, metrics: &Metrics) {
        self.durations
            .iter()
            .for_each(|(component, took)| metrics.components.ran(*component, *took));
        metrics.vips_exhausted(mesh, self.exhaustions);
    }
}
