//! Room that is reserved ahead, so that what was accepted does not meet a full disk.

use super::{FileLog, file::Inner};
use crate::{
    disk::{DiskFile, OpenMode},
    error::{Result, StoreError},
};
use std::{path::Path, sync::Arc};

pub(super) const SPARE: &str = "spare.tmp";
/// More than a segment begins with: its header, how it is sealed, and three records.
const HEAD_BYTES: u64 = 512;

/// The file that becomes the next segment.
pub(super) struct Spare {
    pub(super) file: Arc<dyn DiskFile>,
    /// Reserved for it.
    pub(super) bytes: u64,
}

impl FileLog {
    /// What entries leave to votes, purges and marks: these are small, and a node without them
    /// cannot follow anybody.
    fn kept_back(&self) -> u64 {
        (self.options.segment_bytes / 8).min(1 << 20)
    }

    fn left(&self, inner: &Inner) -> u64 {
        let current = inner.segments.back().is_some_and(|s| self.is_current(s));
        if current {
            inner
                .capacity
                .saturating_sub(inner.tail)
                .saturating_sub(self.kept_back())
        } else {
            0
        }
    }

    /// Makes a file with reserved space. Nothing is left behind when there is none.
    pub(super) fn reserve(&self, path: &Path, capacity: u64) -> Result<Arc<dyn DiskFile>> {
        let made = self.disk.open(path, OpenMode::Create).and_then(|file| {
            file.allocate(capacity)?;
            file.sync_data()?;
            Ok(file)
        });
        made.map_err(|e| {
            self.disk.remove_file(path).ok();
            StoreError::io("write to", path, e)
        })
    }

    /// The file for a segment of at least so many bytes, and how many it has.
    pub(super) fn next_file(
        &self,
        inner: &mut Inner,
        needed: u64,
    ) -> Result<(Arc<dyn DiskFile>, u64)> {
        match inner.spare.take() {
            Some(spare) if spare.bytes >= needed => Ok((spare.file, spare.bytes)),
            _ => {
                let bytes = self.options.segment_bytes.max(needed);
                Ok((self.reserve(&self.dir.join(SPARE), bytes)?, bytes))
            }
        }
    }

    /// See [`super::LogStore::prepare`].
    pub(super) fn prepare_for(&self, bytes: u64) -> Result<()> {
        let wanted = self
            .options
            .segment_bytes
            .max(bytes.saturating_add(HEAD_BYTES + self.kept_back()));
        let path = self.dir.join(SPARE);
        let (enough, spare) = {
            let inner = self.inner.lock();
            (
                self.left(&inner) >= bytes,
                inner
                    .spare
                    .as_ref()
                    .map(|spare| (spare.file.clone(), spare.bytes)),
            )
        };
        let file = match spare {
            Some((_, has)) if enough || has >= wanted => return Ok(()),
            Some((file, _)) => {
                file.allocate(wanted)
                    .and_then(|()| file.sync_data())
                    .map_err(|e| StoreError::io("write to", &path, e))?;
                file
            }
            None => self.reserve(&path, wanted)?,
        };
        self.inner.lock().spare = Some(Spare {
            file,
            bytes: wanted,
        });
        Ok(())
    }

    /// See [`super::LogStore::room`]. What does not fit into the rest of a segment goes into the
    /// next one as a whole.
    pub(super) fn reserved(&self) -> u64 {
        let inner = self.inner.lock();
        let next = inner.spare.as_ref().map_or(0, |spare| {
            spare.bytes.saturating_sub(HEAD_BYTES + self.kept_back())
        });
        self.left(&inner).max(next)
    }
}
