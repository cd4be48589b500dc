//! Returns the memory of a large message to the kernel.

/// A message with fewer resources, removals or addresses leaves little behind.
const MANY_ITEMS: usize = 32;

/// Call it when a message is handled. glibc keeps all free pages that lie below a live allocation.
pub fn release_after(items: usize) {
    if items >= MANY_ITEMS {
        // SAFETY: the function has no preconditions, and locks the heaps itself.
        #[cfg(target_env = "gnu")]
        #[allow(unsafe_code)]
        unsafe {
            nix::libc::malloc_trim(0);
        }
    }
}
