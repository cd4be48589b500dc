//! Room in the log that entries were promised before Raft accepted them.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// How much there is, as the writer saw it last, and how much of it is promised to entries that are
/// not written yet.
#[derive(Default)]
pub(crate) struct Room {
    available: AtomicU64,
    promised: AtomicU64,
}

/// Room for one entry. It ends when the entry is written, or given up.
pub(crate) struct Promise {
    room: Arc<Room>,
    bytes: AtomicU64,
}

impl Room {
    /// What there is now. Before the promises for what was written since are taken back: in between
    /// there is less, never more.
    pub(crate) fn set(&self, available: u64) {
        self.available.store(available, Ordering::SeqCst);
    }

    pub(crate) fn promised(&self) -> u64 {
        self.promised.load(Ordering::SeqCst)
    }

    pub(crate) fn take(self: &Arc<Self>, bytes: u64) -> Option<Promise> {
        let before = self.promised.fetch_add(bytes, Ordering::SeqCst);
        let promise = Promise {
            room: self.clone(),
            bytes: AtomicU64::new(bytes),
        };
        (before.saturating_add(bytes) <= self.available.load(Ordering::SeqCst)).then_some(promise)
    }
}

impl Promise {
    /// The entry is in the log.
    pub(crate) fn kept(&self) {
        let bytes = self.bytes.swap(0, Ordering::SeqCst);
        self.room.promised.fetch_sub(bytes, Ordering::SeqCst);
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        self.kept();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_promised_than_there_is() {
        let room = Arc::new(Room::default());
        assert!(room.take(1).is_none());
        room.set(10);
        let a = room.take(6).unwrap();
        let b = room.take(4).unwrap();
        assert!(room.take(1).is_none());
        // Written, and then dropped: its room is given back once.
        room.set(4);
        a.kept();
        drop(a);
        assert_eq!(room.promised(), 4);
        assert!(room.take(1).is_none());
        // Never written.
        drop(b);
        assert!(room.take(4).is_some());
        assert_eq!(room.promised(), 0);
    }
}
