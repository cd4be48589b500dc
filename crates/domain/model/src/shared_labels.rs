//! Labels that several resources have in common.

use crate::labels::Labels;
use serde::{Serialize, Serializer};
use std::{collections::btree_map, fmt, ops::Deref, sync::Arc};

/// The labels of a stored resource. A map of four takes 800 bytes, and most resources have the same
/// ones as their neighbours.
///
/// It is not `Clone`: `clone()` gives [`Labels`] that can be changed, [`SharedLabels::share`] the
/// same map once more.
#[derive(Default, PartialEq, Eq, Hash)]
pub struct SharedLabels(Arc<Labels>);

impl SharedLabels {
    /// The same map, not a copy.
    pub fn share(&self) -> Self {
        SharedLabels(self.0.clone())
    }
}

impl From<Labels> for SharedLabels {
    fn from(labels: Labels) -> Self {
        SharedLabels(Arc::new(labels))
    }
}

impl Deref for SharedLabels {
    type Target = Labels;

    fn deref(&self) -> &Labels {
        &self.0
    }
}

impl<'a> IntoIterator for &'a SharedLabels {
    type Item = (&'a String, &'a String);
    type IntoIter = btree_map::Iter<'a, String, String>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl PartialEq<Labels> for SharedLabels {
    fn eq(&self, other: &Labels) -> bool {
        *self.0 == *other
    }
}

impl Serialize for SharedLabels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Labels::serialize(self, serializer)
    }
}

impl fmt::Debug for SharedLabels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
