//! The sockets of passthrough listeners on which Envoy's workers accept connections.
//!
//! Each worker has its own descriptor for a listener, so only one thread uses a slot that is taken.
//! Each slot has its own descriptor for the queue, because an epoll instance can watch a descriptor
//! only once, and a worker has two listeners while one replaces the other.

use crate::sys::Fd;
use core::{
    ffi::c_int,
    sync::atomic::{AtomicI32, AtomicUsize, Ordering::SeqCst},
};

/// No listener has the descriptor of the standard input.
const FREE: c_int = 0;
/// This is enough for 2,048 workers that replace the listeners of both address families.
const MAX_SLOTS: usize = 8192;

struct Slot {
    listener: AtomicI32,
    queue: AtomicI32,
}

static SLOTS: [Slot; MAX_SLOTS] = [const {
    Slot {
        listener: AtomicI32::new(FREE),
        queue: AtomicI32::new(FREE),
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
    END.fetch_max(index + 1, SeqCst);
    Some(queue.into_raw())
}

pub fn queue_of(listener: c_int) -> Option<c_int> {
    Some(slot_of(listener)?.queue.load(SeqCst))
}

/// Returns the queue, if the listener had one.
pub fn remove(listener: c_int) -> Option<Fd> {
    let slot = slot_of(listener)?;
    let queue = Fd(slot.queue.load(SeqCst));
    slot.listener.store(FREE, SeqCst);
    Some(queue)
}
