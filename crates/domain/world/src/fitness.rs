//! A node's one verdict on itself.

/// Why a node is unfit, in one line for each cause. The default is a fit node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// No recent linearizable read has succeeded, so the node may be missing changes.
    pub stale: Option<String>,
    /// A sync of the node's disk has not returned in time.
    pub overdue_sync: Option<String>,
    /// Most voters contradict the node's clock. It then signs nothing and deletes nothing by age.
    pub doubtful_clock: Option<String>,
}

impl Fitness {
    /// Whether nothing is wrong with the node.
    pub fn is_fit(&self) -> bool {
        self.reason().is_none()
    }

    /// The cause to repair first. A hung disk or a wrong clock can also make reads fail.
    pub fn reason(&self) -> Option<&str> {
        [&self.overdue_sync, &self.doubtful_clock, &self.stale]
            .into_iter()
            .find_map(Option::as_deref)
    }
}
