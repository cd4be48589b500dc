//! What proxies have in common is made once, for as long as what it was made from does not change.
//!
//! A piece of configuration (the endpoints of a service, the listener of an outbound, the rules of
//! a list of policies) is remembered under everything that it depends on besides the world, and
//! with the inputs that were read of the world. A clock knows when which input changed last. What
//! was right in one world is right in another one when none of its inputs changed between the two;
//! whatever else happened, nobody looks at it again.
//!
//! All caches are weighed in bytes and share one budget. `retention` decides what they keep.

mod by_ptr;
mod clock;
mod graphs;
pub(crate) mod inputs;
mod leases;
mod overrun;
pub(crate) mod reach;
mod retention;
mod table;
#[cfg(test)]
mod tests;
pub(crate) mod weight;
pub(crate) mod zones;

use crate::context::Settings;
use clock::Clock;
use foldhash::fast::{FixedState, RandomState};
use ikada_policy::budget;
use ikada_world::World;
use inputs::Trace;
use leases::Effort;
use retention::Retention;
use std::{
    any::{Any, TypeId},
    hash::{BuildHasher, Hash},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard},
};
use table::{OnConflict, Table};

pub(crate) use by_ptr::{ByPtr, ByWeak};
pub(crate) use leases::{Receipt, measure};
pub(crate) use overrun::Overrun;
pub use retention::CacheSize;

/// Keys are hashed for every proxy and everything that it has: that has to be quick.
type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;

/// A key under which something is remembered. It says everything that the value depends on besides
/// the world.
pub(crate) trait Remembered: Hash + Eq + Send + 'static {
    /// What is remembered.
    type Value: Clone + Send + 'static;
    /// The label of the cache in the metrics.
    const NAME: &'static str;
    /// A key sets this if one team can make its work exceed the budget of every proxy.
    const OVERRUN: Overrun = Overrun::NotCached;
    /// The bytes that an entry keeps alive on the heap, see [`weight`]. The memo adds the entry
    /// itself, its trace and whatever the key hashes. What the world or another entry owns does not
    /// count again.
    fn weight(&self, value: &Self::Value) -> usize;
    /// Whether the key refers to something that has been replaced, so that nobody asks for it
    /// again. Only a key that can be superseded without a regeneration of its proxies needs this.
    fn is_superseded(&self, _: &World) -> bool {
        false
    }
    /// A trace inside of the value, which must be up to date too.
    fn own_trace(_: &Self::Value) -> Option<&Arc<Trace>> {
        None
    }
}

/// What many proxies share. Lives as long as the control plane: it finds out by itself what a new
/// world leaves as it was.
///
/// Results are those of a fresh one, to the byte. It may be used for several worlds and
/// [`Settings`], and by several threads; it is good at worlds that follow one another. It starts
/// no thread, so the owner of a long-lived one calls [`Memo::tidy`] from a timer.
#[derive(Default)]
pub struct Memo {
    clock: RwLock<Clock>,
    /// One table for each type of keys, by the hash of its type. They are found without a lock.
    tables: [Bucket; 32],
    retention: Retention,
}

/// The place of a table, and of the next one with the same hash.
#[derive(Default)]
struct Bucket {
    table: OnceLock<Arc<dyn Any + Send + Sync>>,
    next: OnceLock<Box<Bucket>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Memo {
    fn clock(&self) -> RwLockReadGuard<'_, Clock> {
        self.clock.read().unwrap_or_else(PoisonError::into_inner)
    }
    /// The tick of a world and settings.
    pub(crate) fn see(&self, world: &World, settings: &Settings) -> u64 {
        if let Some(tick) = self.clock().at(world, settings) {
            return tick;
        }
        let mut clock = self.clock.write().unwrap_or_else(PoisonError::into_inner);
        let tick = clock.see(world, settings, &self.retention);
        drop(clock);
        self.sweep_if_due();
        tick
    }
    /// What was made from these inputs is right at this tick.
    pub(crate) fn is_right(&self, trace: &Trace, tick: u64) -> bool {
        trace.is_right(tick, &self.clock)
    }
    /// What is known under a key and right at this tick.
    pub(crate) fn get<K: Remembered>(&self, tick: u64, key: &K) -> Option<(K::Value, Arc<Trace>)> {
        self.get_if(tick, key, |_| true)
    }
    /// The same, if it also meets a condition of the caller.
    pub(crate) fn get_if<K: Remembered>(
        &self,
        tick: u64,
        key: &K,
        holds: impl FnOnce(&K::Value) -> bool,
    ) -> Option<(K::Value, Arc<Trace>)> {
        let (cached, lease) = self.table::<K>().get(key)?;
        let trace = cached.trace?;
        if !self.is_right(&trace, tick) || !holds(&cached.value) {
            return None;
        }
        lease.hold();
        // A hit is charged to the generation budget as the work was.
        budget::charge(cached.cost);
        Some((cached.value, trace))
    }
    /// Keeps what [`measure`] has made from these inputs, unless something later is there.
    pub(crate) fn put<K: Remembered>(
        &self,
        key: K,
        value: K::Value,
        trace: Arc<Trace>,
        effort: Effort,
    ) {
        self.insert(key, value, Some(trace), effort, OnConflict::Replace);
    }
    /// Something that depends on its key alone; made if it is not there. If two threads make it,
    /// both get the first result.
    pub(crate) fn intern<K: Remembered>(
        &self,
        key: K,
        make: impl FnOnce() -> K::Value,
    ) -> K::Value {
        if let Some((cached, lease)) = self.table::<K>().get(&key) {
            lease.hold();
            budget::charge(cached.cost);
            return cached.value;
        }
        let (value, effort) = measure(make);
        self.insert(key, value.clone(), None, effort, OnConflict::Keep)
            .unwrap_or(value)
    }
    fn insert<K: Remembered>(
        &self,
        key: K,
        value: K::Value,
        trace: Option<Arc<Trace>>,
        effort: Effort,
        on_conflict: OnConflict,
    ) -> Option<K::Value> {
        let account = &self.retention.account;
        let staying = self
            .table::<K>()
            .insert(account, key, value, trace, effort, on_conflict);
        self.sweep_if_over_budget();
        staying
    }
    fn table<K: Remembered>(&self) -> &Table<K> {
        let new = || -> Arc<dyn Any + Send + Sync> {
            let table = Arc::new(Table::<K>::new());
            self.retention.register(table.clone());
            table
        };
        let hash = FixedState::default().hash_one(TypeId::of::<K>());
        let mut bucket = &self.tables[hash as usize % self.tables.len()];
        loop {
            match bucket.table.get_or_init(new).downcast_ref() {
                Some(table) => return table,
                None => bucket = bucket.next.get_or_init(Box::default),
            }
        }
    }
}
