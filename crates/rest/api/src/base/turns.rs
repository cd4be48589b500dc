//! Orders concurrent writes of one resource.

use ikada_model::Key;
use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};
use tokio::sync::{Mutex, MutexGuard};

/// Serializes the writes of one resource that reach this node, so that each is built from the
/// result of the previous one. Of concurrent writes all but one would be rejected, and each
/// rejection takes an entry of the log.
pub(crate) struct Turns(Vec<Mutex<()>>);

impl Turns {
    /// Resources that share a slot wait for each other too, which is rare with so many.
    const SLOTS: usize = 4096;
    /// After this time a write goes ahead without its turn, so that a store that hangs does not
    /// build up a queue.
    const MAX_WAIT: Duration = Duration::from_secs(5);

    pub(crate) fn new() -> Self {
        Turns((0..Self::SLOTS).map(|_| Mutex::new(())).collect())
    }
    /// Waits for the turn, which lasts until the guard is dropped.
    pub(crate) async fn of(&self, key: &Key) -> Option<MutexGuard<'_, ()>> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        let slot = self
            .0
            .get(usize::try_from(hash % Self::SLOTS as u64).ok()?)?;
        match slot.try_lock() {
            Ok(turn) => Some(turn),
            Err(_) => tokio::time::timeout(Self::MAX_WAIT, slot.lock()).await.ok(),
        }
    }
}
