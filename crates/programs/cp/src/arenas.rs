//! Gives each kind of thread its own arenas of jemalloc.
//!
//! By default a new thread takes any of four arenas for each core. Blocking threads come and go, so
//! every arena grows to the peak of a generation or an answer. The stored resources that workers
//! allocate in between then keep those pages resident. With separate arenas, a write also waits for
//! no lock that a generation holds in order to allocate.

use crate::allocator::{create_arena, use_arena};
use std::sync::{
    OnceLock,
    atomic::{AtomicUsize, Ordering::Relaxed},
};
use tokio::runtime::Handle;

/// More threads would contend for an arena's locks, and fewer would leave more pages half empty.
const THREADS_PER_ARENA: usize = 2;

/// The arenas of one kind of thread.
#[derive(Default)]
struct ArenaGroup(OnceLock<Vec<usize>>);

impl ArenaGroup {
    fn arena_of(&self, thread: usize, cores: usize) -> Option<usize> {
        let arenas = self.0.get_or_init(|| {
            std::iter::from_fn(create_arena)
                .take(cores.div_ceil(THREADS_PER_ARENA))
                .collect()
        });
        arenas.get(thread.checked_rem(arenas.len())?).copied()
    }
}

/// The arenas of one tokio runtime.
#[derive(Default)]
struct RuntimeArenas {
    started_threads: AtomicUsize,
    workers: ArenaGroup,
    blocking: ArenaGroup,
}

impl RuntimeArenas {
    /// A runtime starts its workers first. A thread that overtakes one only gets another arena.
    fn arena_of_next_thread(&self, workers: usize) -> Option<usize> {
        let thread = self.started_threads.fetch_add(1, Relaxed);
        let group = if thread < workers {
            &self.workers
        } else {
            &self.blocking
        };
        group.arena_of(thread, workers)
    }
}

/// The function for `on_thread_start` of one runtime.
pub fn assign_to_threads() -> impl Fn() + Send + Sync + 'static {
    let arenas = RuntimeArenas::default();
    move || {
        if let Ok(runtime) = Handle::try_current()
            && let Some(arena) = arenas.arena_of_next_thread(runtime.metrics().num_workers())
        {
            use_arena(arena);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn blocking_threads_reuse_a_few_arenas_that_no_worker_has() {
        let arenas = RuntimeArenas::default();
        let mut assigned = std::iter::from_fn(|| arenas.arena_of_next_thread(4));

        let of_workers: BTreeSet<usize> = assigned.by_ref().take(4).collect();
        let of_blocking: BTreeSet<usize> = assigned.take(100).collect();

        assert_eq!(of_workers.len(), 2);
        assert_eq!(of_blocking.len(), 2);
        assert!(of_workers.is_disjoint(&of_blocking));
    }
}
