//! The recent changes of a page, for sidecars that have an earlier version of it.

use super::page::{Change, Update};
use bytes::Bytes;
use prost::Message;

#[derive(Debug)]
pub(super) struct LogEntry {
    /// The rows bring each of these versions to the first version of the next entry.
    pub(super) versions: Vec<u64>,
    /// The rows that have changed, compressed together.
    pub(super) rows: Vec<u8>,
}

/// Where the first entry is that a sidecar with this version lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    version: u64,
    start: u32,
    end: u32,
}

/// Consecutive entries, of which the last one leads to the page's current version. They are kept
/// as they are sent, because each batch reads them for every sidecar.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeLog {
    /// An encoded [`Update`] for each entry.
    encoded: Vec<u8>,
    positions: Vec<Position>,
}

pub(super) fn update_of(entries: &[&LogEntry]) -> Update {
    let changes = entries.iter().map(|entry| Change {
        from: entry.versions[0],
        rows: entry.rows.clone(),
    });
    Update {
        whole: None,
        changes: changes.collect(),
    }
}

impl ChangeLog {
    /// Adds an entry, and drops the oldest ones until at most `limit` bytes would be sent.
    pub(super) fn push(&mut self, entry: &LogEntry, limit: usize) {
        let start = self.encoded.len() as u32;
        self.encoded.extend(update_of(&[entry]).encode_to_vec());
        let end = self.encoded.len() as u32;
        let added = entry.versions.iter().map(|&version| Position {
            version,
            start,
            end,
        });
        self.positions.extend(added);

        self.positions
            .retain(|position| (end - position.start) as usize <= limit);
        let dropped = self.positions.first().map_or(end, |oldest| oldest.start);
        self.encoded.drain(..dropped as usize);
        for position in &mut self.positions {
            position.start -= dropped;
            position.end -= dropped;
        }

        self.encoded.shrink_to_fit();
        self.positions.shrink_to_fit();
    }

    pub(super) fn drop_newest(&mut self) {
        let start = self.positions.last().map_or(0, |newest| newest.start);
        self.encoded.truncate(start as usize);
        self.positions.retain(|position| position.start < start);
    }

    /// The bytes that it holds.
    pub(super) fn size(&self) -> usize {
        self.encoded.len() + size_of_val(&*self.positions)
    }

    pub(super) fn position(&self, version: u64) -> Option<Position> {
        let mut positions = self.positions.iter().copied();
        positions.rfind(|position| position.version == version)
    }

    /// The length of [`ChangeLog::encode_from`].
    pub(super) fn length_from(&self, position: Position) -> usize {
        self.encoded.len() - position.start as usize
    }

    /// The encoded [`Update`] for a sidecar that has the version of this position.
    pub(super) fn encode_from(&self, position: Position) -> Option<Bytes> {
        let (earlier, later) = self.encoded.split_at(position.end as usize);
        let mut first = Update::decode(&earlier[position.start as usize..]).ok()?;
        first.changes.first_mut()?.from = position.version;

        let mut encoded = Vec::with_capacity(self.length_from(position));
        first.encode(&mut encoded).ok()?;
        encoded.extend_from_slice(later);
        Some(encoded.into())
    }
}
