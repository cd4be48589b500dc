//! The entries of one cache.
//!
//! This code is compiled for each of about 60 types of keys. The sweeps use plain loops, because
//! every iterator adapter would be compiled as often.

use super::{
    CacheSize, HashMap, Remembered,
    clock::Clock,
    inputs::Trace,
    leases::{self, Effort, Lease},
    lock,
    retention::Account,
    weight,
};
use ikada_policy::budget::Cost;
use ikada_world::World;
use std::{
    collections::HashSet,
    sync::{Arc, Mutex, RwLock},
};

/// A value, and what it was made from.
#[derive(Clone)]
pub(super) struct Cached<V> {
    pub(super) value: V,
    /// A value without a trace depends on its key alone.
    pub(super) trace: Option<Arc<Trace>>,
    pub(super) cost: Cost,
}

impl<V> Cached<V> {
    fn tick(&self) -> u64 {
        self.trace.as_ref().map_or(0, |trace| trace.tick())
    }
}

struct Entry<V> {
    /// An outdated value is dropped, but the entry stays, so that its users keep the next one.
    cached: Option<Cached<V>>,
    lease: Lease,
    /// Since the last sweep, some work has used it that takes no leases.
    is_recent: bool,
    key_bytes: usize,
    value_bytes: usize,
}

impl<V> Entry<V> {
    fn lease(&mut self) -> Lease {
        self.is_recent |= !leases::is_recording();
        self.lease.clone()
    }

    fn bytes(&self) -> usize {
        self.key_bytes + self.value_bytes
    }
}

/// What an insertion does if the key has a value.
#[derive(Clone, Copy)]
pub(super) enum OnConflict {
    /// The first value stays, so that all users share one allocation.
    Keep,
    /// The new value replaces any that is not of a later world.
    Replace,
}

/// Whether a sweep spares the entries that were recently used without a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recent {
    Spare,
    Drop,
}

struct Entries<K: Remembered> {
    map: HashMap<K, Entry<K::Value>>,
    bytes: usize,
}

impl<K: Remembered> Entries<K> {
    fn resize(&mut self, account: &Account, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        account.resize(before, after);
    }
}

/// Selects the entries that a sweep removes.
type Condition<'a, K, V> = &'a dyn Fn(&K, &mut Entry<V>) -> bool;

/// The cache for one type of keys. Values are freed outside of its lock.
pub(super) struct Table<K: Remembered>(Mutex<Entries<K>>);

impl<K: Remembered> Table<K> {
    pub(super) fn new() -> Self {
        Table(Mutex::new(Entries {
            map: HashMap::default(),
            bytes: 0,
        }))
    }

    /// The value of a key, which may be outdated.
    pub(super) fn get(&self, key: &K) -> Option<(Cached<K::Value>, Lease)> {
        let mut entries = lock(&self.0);
        let entry = entries.map.get_mut(key)?;
        Some((entry.cached.clone()?, entry.lease()))
    }

    /// Stores a value and holds its lease. If the key's present value stays, that is returned.
    pub(super) fn insert(
        &self,
        account: &Account,
        key: K,
        value: K::Value,
        trace: Option<Arc<Trace>>,
        Effort { cost, uses }: Effort,
        on_conflict: OnConflict,
    ) -> Option<K::Value> {
        // A hash map is about half full.
        let key_bytes = 2 * size_of::<(K, Entry<K::Value>)>()
            + weight::of_hashed(&key)
            + weight::of_slice(&uses)
            + weight::ALLOCATION;
        let value_bytes = key.weight(&value) + trace.as_ref().map_or(0, |trace| trace.weight());
        let new = Cached { value, trace, cost };

        let mut entries = lock(&self.0);
        let entry = entries.map.entry(key).or_insert_with(|| Entry {
            cached: None,
            lease: Lease::default(),
            is_recent: false,
            key_bytes: 0,
            value_bytes: 0,
        });
        entry.lease().hold();
        let staying = entry.cached.as_ref().filter(|known| match on_conflict {
            OnConflict::Keep => true,
            OnConflict::Replace => known.tick() > new.tick(),
        });
        if let Some(known) = staying {
            return Some(known.value.clone());
        }
        let before = entry.bytes();
        let _previous_value = entry.cached.replace(new);
        let _previous_uses = entry.lease.replace_uses(uses);
        entry.key_bytes = key_bytes;
        entry.value_bytes = value_bytes;
        entries.resize(account, before, key_bytes + value_bytes);
        account.note_stored(key_bytes + value_bytes);
        drop(entries);
        None
    }

    /// Returns the number of removed entries.
    fn remove_if(&self, account: &Account, condition: Condition<'_, K, K::Value>) -> usize {
        let mut removed = Vec::new();
        let mut freed = 0;
        let mut entries = lock(&self.0);
        for (key, entry) in entries.map.extract_if(condition) {
            freed += entry.bytes();
            removed.push((key, entry));
        }
        entries.resize(account, freed, 0);
        let room = 2 * entries.map.len();
        entries.map.shrink_to(room);
        drop(entries);
        removed.len()
    }

    fn traces(cached: &Cached<K::Value>) -> impl Iterator<Item = &Arc<Trace>> {
        cached.trace.iter().chain(K::own_trace(&cached.value))
    }
}

/// A [`Table`] with any type of keys.
pub(super) trait Cache: Send + Sync {
    fn size(&self) -> CacheSize;
    /// Removes the entries whose lease nobody holds, and returns their number.
    fn drop_unused(&self, account: &Account, recent: Recent) -> usize;
    /// Removes the entries whose key cannot occur in the world of this tick, or in a later one.
    fn drop_superseded(&self, account: &Account, world: &World, tick: u64);
    /// Drops the values whose inputs have changed.
    fn drop_outdated(&self, account: &Account, clock: &RwLock<Clock>, tick: u64);
}

impl<K: Remembered> Cache for Table<K> {
    fn size(&self) -> CacheSize {
        let entries = lock(&self.0);
        CacheSize {
            name: K::NAME,
            entries: entries.map.len(),
            bytes: entries.bytes,
        }
    }

    fn drop_unused(&self, account: &Account, recent: Recent) -> usize {
        self.remove_if(account, &|_, entry| {
            let is_spared = std::mem::take(&mut entry.is_recent) && recent == Recent::Spare;
            !is_spared && !entry.lease.is_held()
        })
    }

    fn drop_superseded(&self, account: &Account, world: &World, tick: u64) {
        self.remove_if(account, &|key, entry| {
            key.is_superseded(world)
                && entry
                    .cached
                    .as_ref()
                    .is_none_or(|cached| cached.tick() <= tick)
        });
    }

    fn drop_outdated(&self, account: &Account, clock: &RwLock<Clock>, tick: u64) {
        let mut traces = Vec::new();
        for entry in lock(&self.0).map.values() {
            if let Some(cached) = &entry.cached {
                traces.extend(Self::traces(cached).cloned());
            }
        }

        // This check takes most of the time, so generation does not wait for it.
        retain_outdated(&mut traces, clock, tick);
        if traces.is_empty() {
            return;
        }
        let outdated: HashSet<*const Trace> = traces.iter().map(Arc::as_ptr).collect();
        let is_outdated = |cached: &mut Cached<K::Value>| {
            Self::traces(cached).any(|trace| outdated.contains(&Arc::as_ptr(trace)))
        };
        let mut dropped = Vec::new();
        let mut freed = 0;
        let mut entries = lock(&self.0);
        for entry in entries.map.values_mut() {
            if let Some(cached) = entry.cached.take_if(is_outdated) {
                dropped.push(cached);
                freed += std::mem::take(&mut entry.value_bytes);
            }
        }
        entries.resize(account, freed, 0);
        drop(entries);
    }
}

fn retain_outdated(traces: &mut Vec<Arc<Trace>>, clock: &RwLock<Clock>, tick: u64) {
    traces.retain(|trace| trace.tick() < tick && !trace.is_right(tick, clock));
}
