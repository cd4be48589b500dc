//! A snapshot that cannot be read counts as absent. What it had is in memory, or in an older one
//! and the log, or lost: that is for the caller to know.

use super::SnapshotStore;
use crate::{
    error::{Result, StoreError},
    types::Mark,
};
use std::io;

impl StoreError {
    /// The file is damaged, gone, or on a part of the disk that fails: nothing that another key or
    /// version would help against.
    pub fn is_unreadable(&self) -> bool {
        match self {
            StoreError::Damaged { .. } | StoreError::Io { op: "read", .. } => true,
            StoreError::Io {
                op: "open", kind, ..
            } => *kind == io::ErrorKind::NotFound,
            _ => false,
        }
    }

    /// What is wrong, without what to do about it: for damage that is mended.
    pub fn cause(&self) -> String {
        match self {
            StoreError::Damaged { path, offset, what } => {
                format!("{} at byte {offset}: {what}", path.display())
            }
            other => other.to_string(),
        }
    }
}

impl SnapshotStore {
    /// Counts a snapshot as absent, and says so in the log. Its file stays until a new one is
    /// durable, or it is removed.
    pub fn forget(&self, mark: Mark, why: &StoreError) {
        let mut marks = self.marks.lock();
        if marks.contains(&mark) {
            tracing::error!(
                "the snapshot at {mark} cannot be read and counts as absent, a new one takes its \
                 place: {}",
                why.cause()
            );
            marks.retain(|m| *m != mark);
            self.unreadable.lock().insert(mark, why.clone());
        }
    }

    /// Forgets the snapshots of which header or description cannot be read. The rest of a file is
    /// looked at when it is needed.
    ///
    /// # Errors
    /// One is of another node, a later version, or under a key that is not there.
    pub fn forget_unreadable(&self) -> Result<()> {
        for mark in self.marks() {
            match self.read(mark) {
                Err(e) if e.is_unreadable() => self.forget(mark, &e),
                read => drop(read?),
            }
        }
        Ok(())
    }

    /// Positions of those that were forgotten and still have their files.
    pub fn unreadable(&self) -> Vec<Mark> {
        self.unreadable.lock().keys().copied().collect()
    }

    /// What is wrong with the newest of them.
    pub fn damage(&self) -> Option<StoreError> {
        self.unreadable.lock().values().next_back().cloned()
    }

    /// Removes the files of those that were forgotten.
    pub fn remove_unreadable(&self) {
        for mark in std::mem::take(&mut *self.unreadable.lock()).into_keys() {
            let path = self.path(mark);
            // One that stays only takes space, and is forgotten again by the next start.
            if let Err(e) = self.disk.remove_file(&path)
                && e.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("cannot remove {}: {e}", path.display());
            }
        }
    }
}
