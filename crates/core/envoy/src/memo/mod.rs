//! What proxies have in common is made once, for as long as what it was made from does not change.
//!
//! A piece of configuration (the endpoints of a service, the listener of an outbound, the rules of
//! a list of policies) is remembered under everything that it depends on besides the world, and
//! with the inputs that were read of the world. A clock knows when which input changed last. What
//! was right in one world is right in another one when none of its inputs changed between the two;
//! whatever else happened, nobody looks at it again.

mod clock;
mod graphs;
pub(crate) mod inputs;
pub(crate) mod reach;
mod slots;
pub(crate) mod zones;

use crate::context::Settings;
use clock::Clock;
use foldhash::fast::{FixedState, RandomState};
use ikada_policy::budget::Cost;
use ikada_world::World;
use inputs::Trace;
use std::{
    any::{Any, TypeId},
    hash::{BuildHasher, Hash},
    sync::{Arc, OnceLock, PoisonError, RwLock},
};

pub(crate) use slots::{ByPtr, Interned, Slots};

/// Keys are hashed for every proxy and everything that it has: that has to be quick.
type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;

/// A key under which something is remembered. It says everything that the value depends on besides
/// the world.
pub(crate) trait Remembered: Hash + Eq + Send + 'static {
    /// What is remembered.
    type Value: Clone + Send + 'static;
    /// How much of it is kept, by weight. At most twice as much.
    const LIMIT: usize;
    /// Of encoded resources: bytes, with what is around them.
    fn weight(_: &Self::Value) -> usize {
        1
    }
}

/// Small things, by number.
pub(crate) const MANY: usize = 65_536;
/// Things of which a mesh has few.
pub(crate) const FEW: usize = 4096;

/// What many proxies share. Lives as long as the control plane: it finds out by itself what a new
/// world leaves as it was.
///
/// Results are those of a fresh one, to the byte. It may be used for several worlds and
/// [`Settings`], and by several threads; it is good at worlds that follow one another. What is not
/// used is dropped when there is too much.
#[derive(Default)]
pub struct Memo {
    clock: RwLock<Clock>,
    /// One table for each type of keys, by the hash of its type. They are found without a lock.
    tables: [Table; 32],
    pub(crate) graphs: graphs::Graphs,
}

/// The place of a table, and of the next one with the same hash.
#[derive(Default)]
struct Table {
    table: OnceLock<Box<dyn Any + Send + Sync>>,
    next: OnceLock<Box<Table>>,
}

impl Memo {
    /// The tick of a world and settings.
    pub(crate) fn see(&self, world: &World, settings: &Settings) -> u64 {
        let known = self
            .clock
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .at(world, settings);
        known.unwrap_or_else(|| {
            self.clock
                .write()
                .unwrap_or_else(PoisonError::into_inner)
                .see(world, settings)
        })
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
        self.slots::<K>().get(&self.clock, tick, key, holds)
    }
    /// Keeps what was made from these inputs, at this cost.
    pub(crate) fn put<K: Remembered>(
        &self,
        key: K,
        value: K::Value,
        trace: Arc<Trace>,
        cost: Cost,
    ) {
        let weight = K::weight(&value);
        self.slots::<K>().put(key, value, trace, cost, weight);
    }
    /// Something that depends on its key alone; made if it is not there.
    pub(crate) fn intern<K: Remembered>(
        &self,
        key: K,
        make: impl FnOnce() -> K::Value,
    ) -> K::Value {
        self.table(|| Interned::<K, K::Value>::new(K::LIMIT))
            .get_or_weighed(key, make, K::weight)
    }
    fn slots<K: Remembered>(&self) -> &Slots<K, K::Value> {
        self.table(|| Slots::new(K::LIMIT))
    }
    fn table<T: Send + Sync + 'static>(&self, new: impl Fn() -> T) -> &T {
        let mut place = &self.tables
            [FixedState::default().hash_one(TypeId::of::<T>()) as usize % self.tables.len()];
        loop {
            match place.table.get_or_init(|| Box::new(new())).downcast_ref() {
                Some(table) => return table,
                None => place = place.next.get_or_init(Box::default),
            }
        }
    }
}
