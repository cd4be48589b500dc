//! Keeps the destinations that a change removes, so that the calls to them can still be named.

use super::{Directory, Target};

impl Directory {
    /// Adds the destinations that only an earlier directory of the mesh has. They have no inbounds.
    #[must_use]
    pub fn with_destinations_of(mut self, earlier: Directory) -> Directory {
        for (destination, target) in earlier.targets {
            let called = &earlier.nodes[target.node];
            let node = *self.by_id.entry(called.id.clone()).or_insert_with(|| {
                self.nodes.push(called.clone());
                self.nodes.len() - 1
            });
            self.targets.entry(destination).or_insert(Target {
                node,
                services: target.services,
                ..Target::default()
            });
        }
        self.destinations.add_missing(earlier.destinations);
        self
    }
}
