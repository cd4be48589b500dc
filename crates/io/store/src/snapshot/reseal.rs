//! Rewriting snapshots that are not sealed with the first key.

use super::SnapshotStore;
use crate::{
    error::{Result, StoreError},
    seal::block_id,
    types::Mark,
};
use std::collections::BTreeSet;

impl SnapshotStore {
    /// Which key a snapshot is sealed with; `None` when it is not sealed.
    fn key_id(&self, mark: Mark) -> Result<Option<String>> {
        let (path, _, head, block) = self.head(mark)?;
        block
            .map(|block| block_id(&path, &head, &block))
            .transpose()
    }

    /// Ids of the keys that snapshots are sealed with; `None` stands for those that are not sealed.
    ///
    /// # Errors
    /// A header cannot be read.
    pub fn key_ids(&self) -> Result<BTreeSet<Option<String>>> {
        let marks = self.marks.lock().clone();
        let ids = marks
            .into_iter()
            .filter_map(|mark| match self.key_id(mark) {
                // It was removed in between.
                Err(_) if !self.marks.lock().contains(&mark) => None,
                id => Some(id),
            });
        ids.collect()
    }

    /// Seals the newest snapshot with the first key of the keyring, if it is not, and then removes
    /// older ones that are not. Gives how many were not. Without a keyring there is nothing to do.
    /// One that cannot be read is forgotten.
    ///
    /// # Errors
    /// [`StoreError::Full`] when there is no space for a copy: everything is as it was.
    pub fn reseal(&self) -> Result<usize> {
        let Some(keyring) = &self.keyring else {
            return Ok(0);
        };
        let current = Some(keyring.sealing_id().to_owned());
        let marks = self.marks.lock().clone();
        let mut old = 0;
        for (i, mark) in marks.iter().enumerate().rev() {
            // Writing the newest one again removes those beyond the ones that are kept: more were
            // there after a power loss.
            if !self.marks.lock().contains(mark) || self.key_id(*mark)? == current {
                continue;
            }
            old += 1;
            if i + 1 == marks.len() {
                match self.write_again(*mark) {
                    Err(e) if e.is_unreadable() => self.forget(*mark, &e),
                    done => done?,
                }
            } else if self.unreadable.lock().is_empty() {
                self.remove(*mark)?;
            }
        }
        Ok(old)
    }

    fn write_again(&self, mark: Mark) -> Result<(), StoreError> {
        let mut reader = self.read(mark)?;
        let mut writer = self.create(reader.meta())?;
        while let Some(record) = reader.next_record()? {
            writer.push(&record)?;
        }
        writer.finish()
    }
}
