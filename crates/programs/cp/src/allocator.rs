//! The program's allocator: jemalloc, with a separate arena for buffers that stay almost empty.
//!
//! h2 gives every connection a write buffer of 16 KiB, and uses a few hundred bytes of it. An
//! ordinary arena hands out pages that something else has used, and those are resident. In an arena
//! of their own, the pages that h2 never writes take no memory.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ffi::c_int,
    ptr::null_mut,
    sync::LazyLock,
};
use tikv_jemalloc_sys::{MALLOCX_ARENA, MALLOCX_TCACHE_NONE, mallctl, mallocx};
use tikv_jemallocator::Jemalloc;

/// jemalloc gives an allocation of this size pages of its own.
const LARGE: usize = 16 << 10;
/// The alignment that jemalloc gives every large allocation without being asked.
const NATURAL_ALIGNMENT: usize = 16;

thread_local! {
    /// The flags for large allocations inside [`with_sparse_buffers`], and 0 outside. A constant
    /// without a destructor never allocates.
    static LARGE_FLAGS: Cell<c_int> = const { Cell::new(0) };
}

/// The global allocator of `ikada-cp`.
pub struct Allocator;

#[expect(unsafe_code, reason = "an allocator is unsafe to implement")]
// SAFETY: all memory comes from jemalloc, which frees and resizes an allocation of any arena.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() >= LARGE && layout.align() <= NATURAL_ALIGNMENT && LARGE_FLAGS.get() != 0 {
            // SAFETY: the size is not zero, and the flags name an arena that is never destroyed.
            return unsafe { mallocx(layout.size(), LARGE_FLAGS.get()) }.cast();
        }
        // SAFETY: the caller keeps the contract of this method.
        unsafe { Jemalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of this method.
        unsafe { Jemalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the contract of this method.
        unsafe { Jemalloc.dealloc(pointer, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller keeps the contract of this method.
        unsafe { Jemalloc.realloc(pointer, layout, size) }
    }
}

/// Returns the number of a new arena, which is never destroyed.
#[expect(unsafe_code, reason = "the allocator's controls are untyped")]
pub fn create_arena() -> Option<usize> {
    // SAFETY: the type of this control is `unsigned`.
    let arena: u32 = unsafe { tikv_jemalloc_ctl::raw::read(b"arenas.create\0") }.ok()?;
    usize::try_from(arena).ok()
}

/// Takes the later allocations of this thread from an arena.
#[expect(unsafe_code, reason = "the allocator's controls are untyped")]
pub fn use_arena(arena: usize) {
    let Ok(arena) = u32::try_from(arena) else {
        return;
    };
    // SAFETY: the type of this control is `unsigned`.
    let result = unsafe { tikv_jemalloc_ctl::raw::write(b"thread.arena\0", arena) };
    if let Err(error) = result {
        tracing::debug!(%error, arena, "a thread keeps the allocator's default arena");
    }
}

/// Has jemalloc return free pages from threads of its own. Otherwise an arena does so only while it
/// is used, and those of ended generation threads keep theirs.
pub fn return_free_pages_in_background() {
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        tracing::debug!(%error, "the allocator has no background threads on this platform");
    }
}

/// Has jemalloc return its free pages now, and not within ten seconds.
#[expect(unsafe_code, reason = "the allocator's controls are untyped")]
pub fn return_free_pages() {
    // The number stands for all arenas.
    let name = c"arena.4096.purge";
    // SAFETY: this control reads and writes no value.
    unsafe { mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}

/// Runs `create`, and takes its large allocations from the arena for almost empty buffers.
pub fn with_sparse_buffers<T>(create: impl FnOnce() -> T) -> T {
    // The thread's cache would hand out used pages again.
    static FLAGS: LazyLock<c_int> = LazyLock::new(|| {
        create_arena().map_or(0, |arena| MALLOCX_ARENA(arena) | MALLOCX_TCACHE_NONE)
    });
    struct Restore(c_int);
    impl Drop for Restore {
        fn drop(&mut self) {
            LARGE_FLAGS.set(self.0);
        }
    }
    let _restore = Restore(LARGE_FLAGS.replace(*FLAGS));
    create()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparse_buffer_does_not_reuse_the_pages_of_other_allocations() {
        let used: Vec<Vec<u8>> = (0..64).map(|_| vec![7; LARGE]).collect();
        let addresses: Vec<usize> = used.iter().map(|buffer| buffer.as_ptr().addr()).collect();
        drop(used);
        let mut sparse: Vec<Vec<u8>> = (0..64)
            .map(|_| with_sparse_buffers(|| Vec::with_capacity(LARGE)))
            .collect();
        assert!(
            sparse
                .iter()
                .all(|buffer| !addresses.contains(&buffer.as_ptr().addr()))
        );
        assert_eq!(LARGE_FLAGS.get(), 0);

        sparse[0].resize(4 * LARGE, 1);
        assert!(
            sparse[0].iter().all(|byte| *byte == 1),
            "such a buffer can be filled and can grow"
        );
    }
}
