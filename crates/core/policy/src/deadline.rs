//! Interrupts work about a whole mesh, which the [budget](crate::budget) of one proxy does not
//! bound. As there, the stack unwinds without the panic hook.
//!
//! Work ends when its time is up, or when nobody waits for its result any more. The second is
//! noticed by everything that has a budget, so only a long loop without one calls [`check`].

use std::{
    any::Any,
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, Weak},
    time::Instant,
};

thread_local! {
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
    static AWAITED: RefCell<Option<AwaitedWork>> = const { RefCell::new(None) };
}

struct Passed;
struct Abandoned;

/// Whoever waits for some work holds this. Dropping it ends the work.
#[derive(Default)]
pub struct Waiter(Arc<()>);

impl Waiter {
    pub fn awaited_work(&self) -> AwaitedWork {
        AwaitedWork(Arc::downgrade(&self.0))
    }
}

/// The side of a [`Waiter`] that goes to the thread which does the work.
pub struct AwaitedWork(Weak<()>);

impl AwaitedWork {
    /// Does `work`. It returns `None` if the waiter has gone before a call of [`check`].
    pub fn run<T>(self, work: impl FnOnce() -> T) -> Option<T> {
        let outer = AWAITED.replace(Some(self));
        let result = catch_unwind(AssertUnwindSafe(|| {
            check();
            work()
        }));
        AWAITED.set(outer);
        unless_ended_by::<Abandoned, T>(result)
    }
}

fn unless_ended_by<Cause: Any, T>(result: std::thread::Result<T>) -> Option<T> {
    match result {
        Ok(done) => Some(done),
        Err(cause) if cause.is::<Cause>() => None,
        Err(other) => resume_unwind(other),
    }
}

/// Ends the work of [`AwaitedWork::run`] if its waiter has gone. Outside of that it has no effect.
/// Do not call it while a lock is held.
pub fn check() {
    if AWAITED.with_borrow(|work| work.as_ref().is_some_and(|it| it.0.strong_count() == 0)) {
        resume_unwind(Box::new(Abandoned));
    }
}

/// Does `work`. It returns `None` if that was still evaluating a whole mesh at the deadline.
pub fn run<T>(deadline: Instant, work: impl FnOnce() -> T) -> Option<T> {
    let outer = DEADLINE.get();
    DEADLINE.set(Some(outer.map_or(deadline, |outer| outer.min(deadline))));
    let result = catch_unwind(AssertUnwindSafe(work));
    DEADLINE.set(outer);
    unless_ended_by::<Passed, T>(result)
}

/// Like [`check`], and it also ends the work of [`run`] if its time is up.
pub(crate) fn check_time() {
    check();
    if DEADLINE.get().is_some_and(|end| Instant::now() >= end) {
        resume_unwind(Box::new(Passed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::{self, Limits};

    #[test]
    fn work_goes_on_while_its_waiter_stays() {
        let waiter = Waiter::default();

        assert_eq!(waiter.awaited_work().run(check), Some(()));
    }

    #[test]
    fn work_with_a_budget_ends_soon_after_its_waiter_has_gone() {
        let waiter = Waiter::default();
        let mut steps = 0;

        let result = waiter.awaited_work().run(|| {
            budget::run(Limits::PROXY, || {
                drop(waiter);
                while steps < Limits::PROXY.steps {
                    budget::steps(1000);
                    steps += 1000;
                }
            })
        });

        assert!(result.is_none());
        assert!(steps < Limits::PROXY.steps / 100, "{steps}");
        // Later work on this thread is not affected.
        check();
    }
}
