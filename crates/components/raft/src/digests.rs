//! What the state of this node came to at certain entries. All nodes have the same there, or one of
//! them has applied an entry by other rules than the others, or has not what it was given.

use parking_lot::Mutex;
use std::collections::VecDeque;

/// Entries between two digests.
const EVERY: u64 = 256;
/// So many are kept: members may be that much behind each other.
const KEPT: usize = 64;

/// Index of an entry, and the digest of the world after it.
pub type Mark = (u64, u64);

#[derive(Default)]
pub(crate) struct Digests {
    recent: Mutex<VecDeque<Mark>>,
    /// What a comparison found, for people.
    difference: Mutex<Option<String>>,
}

/// Whether the world after this entry is compared.
pub(crate) fn is_marked(index: u64) -> bool {
    index.is_multiple_of(EVERY)
}

impl Digests {
    pub(crate) fn extend(&self, new: impl IntoIterator<Item = Mark>) {
        let mut recent = self.recent.lock();
        recent.extend(new);
        let surplus = recent.len().saturating_sub(KEPT);
        recent.drain(..surplus);
    }
    /// The state came from elsewhere.
    pub(crate) fn clear(&self) {
        self.recent.lock().clear();
    }
    pub(crate) fn recent(&self) -> Vec<Mark> {
        self.recent.lock().iter().copied().collect()
    }
    pub(crate) fn difference(&self) -> Option<String> {
        self.difference.lock().clone()
    }
    /// Whether that is news.
    pub(crate) fn found(&self, difference: Option<String>) -> bool {
        let mut known = self.difference.lock();
        let news = *known != difference;
        *known = difference;
        news
    }
}
