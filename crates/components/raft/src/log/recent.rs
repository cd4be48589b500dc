//! Entries in memory: those that the writer has not written yet, and some older ones.

use crate::types::Entry;
use std::collections::VecDeque;

/// Bytes of entries that stay in memory after they were written.
const RECENT_BYTES: usize = 8 << 20;
/// A small entry takes several times its encoded size in memory, so their number is limited too.
const RECENT_ENTRIES: usize = 1024;

#[derive(Default)]
pub(super) struct Recent {
    pub(super) entries: VecDeque<(Entry, usize)>,
    pub(super) bytes: usize,
    /// Entries below this index are in the log.
    pub(super) written: u64,
}

impl Recent {
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|(e, _)| e.log_id.index)
    }
    pub(super) fn get(&self, index: u64) -> Option<&(Entry, usize)> {
        self.entries
            .get(usize::try_from(index.checked_sub(self.first()?)?).ok()?)
    }
    pub(super) fn push(&mut self, entry: Entry, size: usize) {
        // After a snapshot took the place of the log, entries begin behind it.
        if self
            .entries
            .back()
            .is_some_and(|(last, _)| last.log_id.index + 1 != entry.log_id.index)
        {
            self.entries.clear();
            self.bytes = 0;
        }
        self.bytes += size;
        self.entries.push_back((entry, size));
    }
    pub(super) fn shrink(&mut self) {
        while (self.bytes > RECENT_BYTES || self.entries.len() > RECENT_ENTRIES)
            && self.first().is_some_and(|f| f < self.written)
        {
            let Some((_, size)) = self.entries.pop_front() else {
                break;
            };
            self.bytes -= size;
        }
    }
    pub(super) fn truncate_from(&mut self, index: u64) {
        while self
            .entries
            .back()
            .is_some_and(|(e, _)| e.log_id.index >= index)
        {
            let Some((_, size)) = self.entries.pop_back() else {
                break;
            };
            self.bytes -= size;
        }
        self.written = self.written.min(index);
    }
    pub(super) fn purge_to(&mut self, index: u64) {
        while self.first().is_some_and(|f| f <= index) {
            let Some((_, size)) = self.entries.pop_front() else {
                break;
            };
            self.bytes -= size;
        }
    }
}
