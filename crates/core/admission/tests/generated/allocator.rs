//! Counts what the current thread allocates.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

/// Bytes since the last reset.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// What was allocated, less what was freed.
    pub held: isize,
    /// The most that was held at one time.
    pub peak: usize,
    /// The sum of all allocations.
    pub total: usize,
}

const NOTHING: Usage = Usage {
    held: 0,
    peak: 0,
    total: 0,
};

thread_local! {
    static USAGE: Cell<Usage> = const { Cell::new(NOTHING) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: both calls go to the system's allocator unchanged, and the counter does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Usage { held, peak, total } = USAGE.get();
        let held = held + layout.size() as isize;
        USAGE.set(Usage {
            held,
            peak: peak.max(held.max(0) as usize),
            total: total + layout.size(),
        });
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        let usage = USAGE.get();
        USAGE.set(Usage {
            held: usage.held - layout.size() as isize,
            ..usage
        });
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Does `work` and tells what it allocated.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, Usage) {
    USAGE.set(NOTHING);
    let result = work();
    (result, USAGE.get())
}
