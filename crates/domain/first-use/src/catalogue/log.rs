//! The recent changes of a page, for sidecars that have an earlier version of it.

use super::page::{Change, Update};
use bytes::Bytes;
use prost::Message;
use std::{collections::VecDeque, sync::Arc};

/// The most bytes that encoding adds to the rows of an entry.
const FRAMING: usize = 21;

#[derive(Debug)]
pub(super) struct LogEntry {
    /// The rows bring each of these versions to the first version of the next entry.
    pub(super) versions: Vec<u64>,
    /// The rows that have changed, compressed together.
    pub(super) rows: Vec<u8>,
}

/// Consecutive entries, of which the last one leads to the page's current version.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeLog(VecDeque<Arc<LogEntry>>);

impl ChangeLog {
    /// Adds an entry, and drops the oldest ones until at most `limit` bytes would be sent.
    pub(super) fn push(&mut self, entry: Arc<LogEntry>, limit: usize) {
        self.0.push_back(entry);

        while self.length_from(0) > limit {
            self.0.pop_front();
        }
    }

    pub(super) fn drop_newest(&mut self) {
        self.0.pop_back();
    }

    /// The bytes that it holds.
    pub(super) fn size(&self) -> usize {
        let entries = self.0.iter();
        entries
            .map(|it| it.rows.len() + size_of_val(&*it.versions))
            .sum()
    }

    /// The position of the first entry that a sidecar with this version lacks.
    pub(super) fn position(&self, version: u64) -> Option<usize> {
        self.0
            .iter()
            .rposition(|entry| entry.versions.contains(&version))
    }

    /// An upper bound for the length of [`ChangeLog::encode_from`].
    pub(super) fn length_from(&self, position: usize) -> usize {
        self.0
            .range(position..)
            .map(|entry| entry.rows.len() + FRAMING)
            .sum()
    }

    /// The encoded [`Update`] for a sidecar that has this version.
    pub(super) fn encode_from(&self, position: usize, version: u64) -> Bytes {
        let changes = self
            .0
            .range(position..)
            .enumerate()
            .map(|(n, entry)| Change {
                from: if n == 0 { version } else { entry.versions[0] },
                rows: entry.rows.clone(),
            });
        let update = Update {
            whole: None,
            changes: changes.collect(),
        };

        update.encode_to_vec().into()
    }
}
