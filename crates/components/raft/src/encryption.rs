//! Encryption at rest as the store does it: what is on the disk under which key.

use crate::store::RaftStore;
use ikada_store::{DataDir, FileLog, SnapshotStore, StoreError};
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc};

/// How the data of a node is encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encryption {
    /// Ids of the keys that log and snapshots on the disk need. A key that is not among them may be
    /// removed from the file.
    pub in_use: Vec<String>,
    /// Some of it is not encrypted.
    pub plain: bool,
}

/// The files that have a key.
pub(crate) struct Sealed {
    pub log: Arc<FileLog>,
    pub snapshots: Arc<SnapshotStore>,
    /// Ids of the configured keys.
    pub keys: Vec<String>,
    /// Set while something that was there at the start is under another key, or none. What is
    /// written later is under the first.
    alarm: Mutex<Option<String>>,
}

impl Sealed {
    pub(crate) fn new(
        log: Arc<FileLog>,
        snapshots: Arc<SnapshotStore>,
        keys: Vec<String>,
    ) -> Result<Sealed, StoreError> {
        let sealed = Sealed {
            log,
            snapshots,
            keys,
            alarm: Mutex::default(),
        };
        *sealed.alarm.lock() = sealed.read_alarm()?;
        Ok(sealed)
    }

    /// Does not touch the disk, which may hang.
    pub(crate) fn alarm(&self) -> Option<String> {
        self.alarm.lock().clone()
    }

    /// Reads the files again while there is an alarm.
    pub(crate) fn refresh_alarm(&self) {
        if self.alarm().is_some()
            && let Ok(alarm) = self.read_alarm()
        {
            *self.alarm.lock() = alarm;
        }
    }

    fn read_alarm(&self) -> Result<Option<String>, StoreError> {
        let Encryption { in_use, plain } = self.state()?;
        let Some(first) = self.keys.first() else {
            return Ok(None);
        };
        let mut needed: Vec<String> = in_use
            .into_iter()
            .filter(|id| id != first)
            .map(|id| format!("encrypted with the key {id:?}"))
            .collect();
        if plain {
            needed.push("not encrypted".to_owned());
        }
        let what = needed.join(", some is ");
        Ok((!needed.is_empty()).then(|| {
            format!(
                "some data is {what}: make space on the disk and restart this node, keep all keys \
                 until then"
            )
        }))
    }

    fn state(&self) -> Result<Encryption, StoreError> {
        let mut ids: BTreeSet<Option<String>> = self.log.key_ids();
        ids.extend(self.snapshots.key_ids()?);
        let plain = ids.remove(&None);
        Ok(Encryption {
            in_use: ids.into_iter().flatten().collect(),
            plain,
        })
    }
}

/// Seals everything with the first key. A disk without the space for a copy is no reason not to
/// start.
pub(crate) fn reseal(
    dir: &DataDir,
    log: &FileLog,
    snapshots: &SnapshotStore,
) -> Result<(), StoreError> {
    match dir.reseal(log, snapshots) {
        Err(e @ StoreError::Full { .. }) => {
            tracing::warn!(
                "some data is not encrypted with the first key yet, the next start continues the \
                 re-encryption: {e}"
            );
            Ok(())
        }
        Err(e) => Err(e),
        Ok(0) => Ok(()),
        Ok(count) => {
            let id = dir
                .keyring()
                .map(|k| k.sealing_id().to_owned())
                .unwrap_or_default();
            tracing::info!(
                "encrypted {count} files of {} with the key {id:?}; other keys are not needed any \
                 more",
                dir.path().display()
            );
            Ok(())
        }
    }
}

impl RaftStore {
    /// How the data of this node is encrypted at the moment. Reads the headers of the snapshots.
    ///
    /// # Errors
    /// A snapshot cannot be read.
    pub fn encryption(&self) -> Result<Encryption, StoreError> {
        self.sealed.state()
    }
}
