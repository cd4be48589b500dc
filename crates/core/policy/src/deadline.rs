//! Interrupts work about a whole mesh, which the [budget](crate::budget) of one proxy does not
//! bound. As there, the stack unwinds without the panic hook.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Instant,
};

thread_local! {
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

struct Passed;

/// Does `work`. It returns `None` if that was still evaluating a whole mesh at the deadline.
pub fn run<T>(deadline: Instant, work: impl FnOnce() -> T) -> Option<T> {
    let outer = DEADLINE.get();
    DEADLINE.set(Some(outer.map_or(deadline, |outer| outer.min(deadline))));
    let result = catch_unwind(AssertUnwindSafe(work));
    DEADLINE.set(outer);
    match result {
        Ok(done) => Some(done),
        Err(cause) if cause.is::<Passed>() => None,
        Err(panic) => resume_unwind(panic),
    }
}

/// Ends the work of [`run`] if its time is up. Outside of that it has no effect.
pub(crate) fn check() {
    if DEADLINE.get().is_some_and(|end| Instant::now() >= end) {
        resume_unwind(Box::new(Passed));
    }
}
