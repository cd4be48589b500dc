//! The time and the memory that one evaluation may take.
//!
//! regorus looks at the clock between its steps, and at nothing else. So built-ins that can return
//! much more than they get are charged before they run, and [`Metered`] holds a thread that has too
//! much memory until its time is up.

use ikada_shares::{Holder, Pool};
use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

/// The time of one evaluation. It leaves room for a thread that waits for a busy CPU.
pub const MAX_TIME: Duration = Duration::from_millis(500);
/// The bytes of one evaluation, beside its input.
pub const MAX_MEMORY: usize = 32 << 20;
/// The stack of a thread that compiles or evaluates. Only the pages in use take memory.
pub const STACK_BYTES: usize = 32 << 20;

/// How long [`isolated`] waits.
const PATIENCE: Duration = Duration::from_secs(10);
/// The threads of [`isolated`].
static THREADS: Pool = Pool::new(16);

#[derive(Clone, Copy)]
struct Budget {
    deadline: Instant,
    /// What the allocator may still hand out.
    left: isize,
}

thread_local! {
    static BUDGET: Cell<Option<Budget>> = const { Cell::new(None) };
    static IS_EXCEEDED: Cell<bool> = const { Cell::new(false) };
}

/// Runs an evaluation that ends by itself at the deadline. It returns `None` if that took too much
/// memory.
#[cfg(feature = "evaluator")]
pub(crate) fn metered<T>(deadline: Instant, evaluate: impl FnOnce() -> T) -> Option<T> {
    struct End;
    impl Drop for End {
        fn drop(&mut self) {
            BUDGET.set(None);
        }
    }
    let _end = End;
    IS_EXCEEDED.set(false);
    BUDGET.set(Some(Budget {
        deadline,
        left: MAX_MEMORY as isize,
    }));
    Some(evaluate()).filter(|_| !IS_EXCEEDED.get())
}

/// Marks the current evaluation as too large.
#[cfg(feature = "evaluator")]
pub(crate) fn exceed() {
    IS_EXCEEDED.set(true);
}

fn charge(bytes: isize) {
    let Some(Budget { deadline, left }) = BUDGET.get() else {
        return;
    };
    let left = left.saturating_sub(bytes);
    BUDGET.set((left >= 0).then_some(Budget { deadline, left }));
    if left < 0 {
        IS_EXCEEDED.set(true);
        thread::sleep(
            deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(5),
        );
    }
}

/// The system's allocator, which also enforces [`MAX_MEMORY`]. Without it, only the time limit
/// bounds what comprehensions collect.
pub struct Metered;

// SAFETY: every call is passed to `System` unchanged, and `charge` neither allocates nor unwinds.
#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
unsafe impl GlobalAlloc for Metered {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        charge(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        charge(layout.size() as isize);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        charge(-(layout.size() as isize));
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        charge(size as isize - layout.size() as isize);
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Why work on a thread of its own has given no result.
#[derive(Debug, thiserror::Error)]
pub enum IsolationError {
    #[error("too many modules are being compiled or evaluated; try again")]
    Busy,
    #[error("cannot start a thread: {cause}")]
    Spawn { cause: std::io::Error },
    #[error("the Rego evaluator has failed, or has not finished in {PATIENCE:?}")]
    Unfinished,
}

/// Compiles or evaluates on a thread of its own, and waits a limited time for it. Work that does
/// not end keeps one of a few threads.
///
/// # Errors
/// The work took too long or panicked, or the current [`Holder`] may have no further thread.
pub fn isolated<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, IsolationError> {
    let turn = THREADS
        .try_acquire(Holder::current())
        .map_err(|_| IsolationError::Busy)?;
    let (sender, result) = mpsc::channel();
    let run = move || {
        let outcome = work();
        // The caller's next work must find this thread free.
        drop(turn);
        drop(sender.send(outcome));
    };
    thread::Builder::new()
        .name("rego".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(run)
        .map_err(|cause| IsolationError::Spawn { cause })?;
    result
        .recv_timeout(PATIENCE)
        .map_err(|_| IsolationError::Unfinished)
}
