//! A selector by labels, as kinds with `spec` have it.

use crate::{labels::Labels, schema::Describe};
use serde::{Deserialize, Serialize};

/// What it selects has all of these labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct LabelSelector {
    /// The labels that a resource must have. An empty set selects everything.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub match_labels: Labels,
}

impl LabelSelector {
    /// Whether something with these labels is selected.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.match_labels
            .iter()
            .all(|(k, v)| labels.get(k) == Some(v))
    }
}
