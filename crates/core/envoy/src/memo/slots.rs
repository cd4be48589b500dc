//! Bounded maps of things that were made once.

use super::{HashMap, clock::Clock, inputs::Trace};
use ikada_policy::budget::{self, Cost};
use std::{
    hash::{Hash, Hasher},
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

/// Key by identity: the same allocation, which the key keeps alive.
pub(crate) struct ByPtr<T: ?Sized>(pub(crate) Arc<T>);

impl<T: ?Sized> Clone for ByPtr<T> {
    fn clone(&self) -> Self {
        ByPtr(self.0.clone())
    }
}
impl<T: ?Sized> PartialEq for ByPtr<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
impl<T: ?Sized> Eq for ByPtr<T> {}
impl<T: ?Sized> Hash for ByPtr<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).cast::<()>().hash(state);
    }
}

/// A map that forgets: what was not used since as much as `limit` was used or made is dropped. At
/// most twice the limit is kept.
struct Generations<K, V> {
    young: HashMap<K, (V, usize)>,
    old: HashMap<K, (V, usize)>,
    /// Of the young ones.
    weight: usize,
    limit: usize,
}

impl<K: Hash + Eq, V> Generations<K, V> {
    fn get<R>(&mut self, key: &K, read: impl FnOnce(&V) -> R) -> Option<R> {
        if let Some((value, _)) = self.young.get(key) {
            return Some(read(value));
        }
        if self.old.is_empty() {
            return None;
        }
        let (key, (value, weight)) = self.old.remove_entry(key)?;
        let found = read(&value);
        self.insert(key, value, weight);
        Some(found)
    }
    fn insert(&mut self, key: K, value: V, weight: usize) {
        if self.weight > self.limit {
            self.old = std::mem::take(&mut self.young);
            self.weight = 0;
        }
        self.weight += weight;
        if let Some((_, replaced)) = self.young.insert(key, (value, weight)) {
            self.weight = self.weight.saturating_sub(replaced);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Things that depend on their key alone.
pub(crate) struct Interned<K, V>(Mutex<Generations<K, (V, Cost)>>);

impl<K: Hash + Eq, V: Clone> Interned<K, V> {
    /// Keeps about this many.
    pub(crate) fn new(limit: usize) -> Self {
        Interned(Mutex::new(Generations {
            young: HashMap::default(),
            old: HashMap::default(),
            weight: 0,
            limit,
        }))
    }
    /// The one with this key, made if there is none. Two threads may both make it; one of the two
    /// stays.
    pub(crate) fn get_or(&self, key: K, make: impl FnOnce() -> V) -> V {
        self.get_or_weighed(key, make, |_| 1)
    }
    /// The same for values that differ in weight. A hit is charged to the budget as the work was.
    pub(crate) fn get_or_weighed(
        &self,
        key: K,
        make: impl FnOnce() -> V,
        weight: fn(&V) -> usize,
    ) -> V {
        let known = lock(&self.0).get(&key, Clone::clone);
        if let Some((known, cost)) = known {
            budget::charge(cost);
            return known;
        }
        let (made, cost) = budget::measure(make);
        let mut all = lock(&self.0);
        if let Some((known, _)) = all.get(&key, Clone::clone) {
            return known;
        }
        all.insert(key, (made.clone(), cost), weight(&made));
        made
    }
}

struct Slot<V> {
    value: V,
    trace: Arc<Trace>,
    cost: Cost,
}

/// Things that depend on their key and on inputs from the world, and are made anew when one of
/// those has changed.
pub(crate) struct Slots<K, V>(Mutex<Generations<K, Slot<V>>>);

impl<K: Hash + Eq, V: Clone> Slots<K, V> {
    /// Keeps about this weight.
    pub(crate) fn new(limit: usize) -> Self {
        Slots(Mutex::new(Generations {
            young: HashMap::default(),
            old: HashMap::default(),
            weight: 0,
            limit,
        }))
    }

    /// What is known under the key and is right at this tick, with what it was made from. A hit is
    /// charged to the budget as the work was.
    pub(crate) fn get(
        &self,
        clock: &RwLock<Clock>,
        tick: u64,
        key: &K,
        holds: impl FnOnce(&V) -> bool,
    ) -> Option<(V, Arc<Trace>)> {
        let (value, trace, cost) = lock(&self.0).get(key, |slot| {
            (slot.value.clone(), slot.trace.clone(), slot.cost)
        })?;
        (trace.is_right(tick, clock) && holds(&value)).then(|| {
            budget::charge(cost);
            (value, trace)
        })
    }

    /// Puts what was made, unless something later is there.
    pub(crate) fn put(&self, key: K, value: V, trace: Arc<Trace>, cost: Cost, weight: usize) {
        let mut all = lock(&self.0);
        if all
            .get(&key, |slot| slot.trace.tick())
            .is_none_or(|tick| tick <= trace.tick())
        {
            all.insert(key, Slot { value, trace, cost }, weight);
        }
    }
}
