//! Caches that some work has exceeded a budget. Such work leaves no value, so every proxy would
//! otherwise spend a whole budget on it again.

use super::{Memo, Remembered, inputs::Trace, leases::Effort};
use ikada_policy::budget::{self, Cost};
use ikada_world::World;
use std::sync::Arc;

/// How long it stays cached that the work for a key has exceeded a budget.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overrun {
    NotCached,
    /// This is for work that looks up nothing expensive in other caches. The inputs of the lookup
    /// that exceeds the budget are lost.
    UntilInputsChange,
    UntilAnythingChanges,
}

/// Its value is what the work had cost when it was stopped.
#[derive(PartialEq, Eq, Hash)]
struct OverrunKey<K>(K);

impl<K: Remembered> Remembered for OverrunKey<K> {
    type Value = Cost;
    const NAME: &'static str = "overruns";
    fn weight(&self, _: &Cost) -> usize {
        0
    }
    fn is_superseded(&self, world: &World) -> bool {
        self.0.is_superseded(world)
    }
}

impl Memo {
    /// Exceeds the budget at once if the work for a key is known to. Otherwise it returns the key.
    pub(crate) fn stop_if_overrun<K: Remembered>(&self, tick: u64, key: K) -> K {
        let key = OverrunKey(key);
        if let Some((cost, _)) = self.get(tick, &key) {
            budget::require(cost);
        }
        key.0
    }

    pub(crate) fn put_overrun<K: Remembered>(&self, key: K, trace: Arc<Trace>, mut effort: Effort) {
        let cost = std::mem::take(&mut effort.cost);
        self.put(OverrunKey(key), cost, trace, effort);
    }
}
