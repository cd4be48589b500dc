//! The sockets of passthrough listeners on which Envoy's workers accept connections.
//!
//! Each worker has its own descriptor for a listener, so only one thread uses a slot that is taken.
//! Each slot has its own descriptor for the queue, because an epoll instance can watch a descriptor
//! only once, and a worker has two listeners while one replaces the other.

use crate::{protocol::Stamp, sys::Fd};
use core::{
    ffi::c_int,
    sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering::SeqCst},
};

/// No listener has the descriptor of the standard input.
const FREE: c_int = 0;
/// This is enough for 2,048 workers that replace the listeners of both address families.
const MAX_SLOTS: usize = 8192;

struct Slot {
    listener: AtomicI32,
    queue: AtomicI32,
    /// The stamp of the last list of loaded services that the worker has seen.
    stamp: AtomicU64,
}

static SLOTS: [Slot; MAX_SLOTS] = [const {
    Slot {
        listener: AtomicI32::new(FREE),
        queue: AtomicI32::new(FREE),
        stamp: AtomicU64::new(0),
    }
}; MAX_SLOTS];
/// No slot from this index on was ever taken.
static END: AtomicUsize = AtomicUsize::new(0);

fn slot_of(listener: c_int) -> Option<&'static Slot> {
    let mut used = SLOTS.iter().take(END.load(SeqCst));
    used.find(|slot| listener != FREE && slot.listener.load(SeqCst) == listener)
}

/// Returns the descriptor of the queue, or `None` if no slot is free.
pub fn insert(listener: c_int, queue: Fd) -> Option<c_int> {
    let (index, slot) = SLOTS.iter().enumerate().find(|(_, slot)| {
        let taken = slot
            .listener
            .compare_exchange(FREE, listener, SeqCst, SeqCst);
        taken.is_ok()
    })?;
    slot.queue.store(queue.0, SeqCst);
    slot.stamp.store(0, SeqCst);
    END.fetch_max(index + 1, SeqCst);
    Some(queue.into_raw())
}

pub fn queue_of(listener: c_int) -> Option<c_int> {
    Some(slot_of(listener)?.queue.load(SeqCst))
}

/// Returns whether the listener's worker sees this stamp for the first time.
pub fn note_stamp(listener: c_int, stamp: Stamp) -> bool {
    let stamp = u64::from_ne_bytes(stamp);
    slot_of(listener).is_some_and(|slot| slot.stamp.swap(stamp, SeqCst) != stamp)
}

/// Returns the queue, if the listener had one.
pub fn remove(listener: c_int) -> Option<Fd> {
    let slot = slot_of(listener)?;
    let queue = Fd(slot.queue.load(SeqCst));
    slot.listener.store(FREE, SeqCst);
    Some(queue)
}
