//! The parts of a gateway that one generation hands to the next.
//!
//! A part that is reused is charged to the budget as if it were made again. So a gateway fits or
//! does not fit regardless of the edits that led to it.

use crate::{
    memo::{Receipt, inputs::Trace},
    view::{ProxyView, Refusal},
};
use foldhash::HashMap;
use ikada_policy::budget::{self, Cost};
use std::{hash::Hash, iter::Peekable, sync::Arc, vec};

/// A value that was made without reading the world.
pub(super) struct Priced<T> {
    pub(super) value: T,
    cost: Cost,
}

impl<T> Priced<T> {
    pub(super) fn reuse_or(old: Option<Self>, make: impl FnOnce() -> T) -> Self {
        old.inspect(|old| budget::charge(old.cost))
            .unwrap_or_else(|| {
                let (value, cost) = budget::measure(make);
                Priced { value, cost }
            })
    }

    /// Returns the value in `slot`, and makes it if the slot is empty.
    pub(super) fn fill(slot: &mut Option<Self>, make: impl FnOnce() -> T) -> &T {
        let filled = Priced::reuse_or(slot.take(), make);
        &slot.insert(filled).value
    }
}

/// A value with what was read of the world for it.
pub(super) struct Traced<T> {
    pub(super) value: T,
    trace: Arc<Trace>,
    receipt: Receipt,
}

impl<T> Traced<T> {
    /// Keeps `old` if it `fits` and what it has read is unchanged. Otherwise `make` gets it, and
    /// may reuse its parts.
    pub(super) fn renew<'a>(
        proxy: &ProxyView<'a>,
        old: Option<Self>,
        fits: impl FnOnce(&T) -> bool,
        make: impl FnOnce(&ProxyView<'a>, Option<T>) -> Result<T, Refusal>,
    ) -> Result<Self, Refusal> {
        let outdated = match old {
            Some(old) if fits(&old.value) && proxy.memo.is_right(&old.trace, proxy.tick) => {
                old.receipt.repeat();
                proxy.world.note_all(old.trace.clone());
                return Ok(old);
            }
            old => old.map(|old| old.value),
        };
        let view = ProxyView {
            mesh_view: proxy.mesh_view.again(),
            ..*proxy
        };
        let (value, receipt) = Receipt::of(|| make(&view, outdated));
        let trace = view.world.trace(proxy.tick);
        proxy.world.note_all(trace.clone());
        Ok(Traced {
            value: value?,
            trace,
            receipt,
        })
    }
}

/// The items of a list's previous version. No key is hashed while they are taken in their order.
pub(super) struct Previous<K, V> {
    ahead: Peekable<vec::IntoIter<(K, V)>>,
    passed: HashMap<K, V>,
}

impl<K: Hash + Eq, V> Previous<K, V> {
    pub(super) fn new(items: Vec<(K, V)>) -> Self {
        Previous {
            ahead: items.into_iter().peekable(),
            passed: HashMap::default(),
        }
    }

    pub(super) fn take(&mut self, key: &K) -> Option<V> {
        if let Some((_, value)) = self.ahead.next_if(|(next, _)| next == key) {
            return Some(value);
        }
        if let Some(value) = self.passed.remove(key) {
            return Some(value);
        }
        for (next, value) in self.ahead.by_ref() {
            if next == *key {
                return Some(value);
            }
            self.passed.insert(next, value);
        }
        None
    }

    /// Returns the items that were not taken.
    pub(super) fn into_rest(self) -> impl Iterator<Item = V> {
        self.ahead.chain(self.passed).map(|(_, value)| value)
    }
}
