//! The numbers of a service's instances in one zone, and their form in a label.

use crate::{Resource, labels};
use std::{fmt, ops::AddAssign};

/// How many instances a service has in one zone, and how many it should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstanceCounts {
    /// These get calls.
    pub ready: u32,
    /// This includes those that are not ready.
    pub total: u32,
}

impl InstanceCounts {
    /// Reads a text such as `1-of-2`.
    pub fn parse(text: &str) -> Option<InstanceCounts> {
        let (ready, total) = text.split_once("-of-")?;
        let counts = InstanceCounts {
            ready: ready.parse().ok()?,
            total: total.parse().ok()?,
        };
        (counts.ready <= counts.total).then_some(counts)
    }

    /// What the global has sent with the MeshService of another zone.
    pub fn of_synced(service: &Resource) -> Option<InstanceCounts> {
        InstanceCounts::parse(service.label(labels::INSTANCES)?)
    }
}

impl fmt::Display for InstanceCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-of-{}", self.ready, self.total)
    }
}

impl AddAssign for InstanceCounts {
    fn add_assign(&mut self, other: InstanceCounts) {
        self.ready = self.ready.saturating_add(other.ready);
        self.total = self.total.saturating_add(other.total);
    }
}
