//! Records which cache entries some work has used.
//!
//! Every entry has a [`Lease`], and every user of the entry holds a clone of it. The users are the
//! latest generation of each proxy, and the entries that were made from it. A lease belongs to a
//! key and keeps no value alive, so a proxy that is not regenerated pins no outdated value.

use super::lock;
use ikada_policy::budget::{self, Cost};
use std::{
    cell::RefCell,
    sync::{Arc, Mutex},
};

/// An idle thread keeps room for this many leases.
const SPARE_CAPACITY: usize = 1024;

/// The leases of the entries that some work has looked up.
pub(super) type Uses = Box<[Lease]>;

/// Keeps an entry in its table, with the entries that its latest value was made from.
#[derive(Clone, Default)]
pub(super) struct Lease(Arc<Mutex<Uses>>);

/// The lookups of the current thread. Those of nested work are at the end.
struct Recorder {
    leases: Vec<Lease>,
    depth: usize,
}

thread_local! {
    static RECORDER: RefCell<Recorder> = const {
        RefCell::new(Recorder { leases: Vec::new(), depth: 0 })
    };
}

impl Lease {
    /// Whether anybody but the table holds it.
    pub(super) fn is_held(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Sets what the entry was made from, and returns what its previous value was made from.
    pub(super) fn replace_uses(&self, mut uses: Vec<Lease>) -> Uses {
        // An entry that is made from its own previous value must not keep itself.
        uses.retain(|used| !Arc::ptr_eq(&used.0, &self.0));
        std::mem::replace(&mut *lock(&self.0), uses.into())
    }

    /// Gives the lease to the work that is being recorded, if there is any.
    pub(super) fn hold(self) {
        RECORDER.with_borrow_mut(|recorder| {
            if recorder.depth > 0 {
                recorder.leases.push(self);
            }
        });
    }
}

/// Whether the current thread is inside of [`record`].
pub(super) fn is_recording() -> bool {
    RECORDER.with_borrow(|recorder| recorder.depth > 0)
}

/// Ends a recording, also if the work unwinds. The work around it then inherits its leases.
struct Recording {
    /// The index of the work's first lease in the recorder.
    first: usize,
}

impl Recording {
    fn start() -> Recording {
        let first = RECORDER.with_borrow_mut(|recorder| {
            recorder.depth += 1;
            recorder.leases.len()
        });
        Recording { first }
    }

    fn finish(self) -> Vec<Lease> {
        RECORDER.with_borrow_mut(|recorder| recorder.leases.drain(self.first..).collect())
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        RECORDER.with_borrow_mut(|recorder| {
            recorder.depth -= 1;
            if recorder.depth == 0 {
                recorder.leases.clear();
                recorder.leases.shrink_to(SPARE_CAPACITY);
            }
        });
    }
}

/// Does `work`, and returns the leases of the entries that it has looked up.
pub(super) fn record<T>(work: impl FnOnce() -> T) -> (T, Vec<Lease>) {
    let recording = Recording::start();
    let result = work();
    (result, recording.finish())
}

/// What making a value took: its charge to the generation budget, and other entries.
#[derive(Default)]
pub(crate) struct Effort {
    pub(super) cost: Cost,
    pub(super) uses: Vec<Lease>,
}

/// Makes a value for [`super::Memo::put`].
pub(crate) fn measure<T>(make: impl FnOnce() -> T) -> (T, Effort) {
    let ((value, cost), uses) = record(|| budget::measure(make));
    (value, Effort { cost, uses })
}

/// The [`Effort`] of a value that is kept inside of an entry, and is reused without a lookup.
pub(crate) struct Receipt {
    cost: Cost,
    /// They keep the entries that the value was made from.
    _uses: Uses,
}

impl Receipt {
    pub(crate) fn of<T>(make: impl FnOnce() -> T) -> (T, Receipt) {
        let (value, Effort { cost, uses }) = measure(make);
        (
            value,
            Receipt {
                cost,
                _uses: uses.into(),
            },
        )
    }

    /// Charges the generation budget as the work did.
    pub(crate) fn repeat(&self) {
        budget::charge(self.cost);
    }
}
