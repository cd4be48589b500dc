//! Keeps what is derived from a world for all later worlds in which its inputs are the same.
//!
//! While a value is derived, each lookup in a world records the subset that it reads. The value is
//! kept with the stamps of those subsets. So a write only sets stamps, nothing runs in the
//! background, and no old world stays alive.
//!
//! A value may depend on the names, labels, specs, stored statuses and creation times of resources.
//! A rewrite that changes only the version keeps it.

use crate::{
    World,
    digest::mixed,
    subsets::{GROUP_SHIFT, ResourceSubset, SubsetState, covering_ids},
};
use ikada_model::{Key, Kind};
use std::{
    any::Any,
    cell::RefCell,
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// A value that reads more subsets of one kind depends on all resources of that kind instead.
const MAX_INPUTS_PER_KIND: usize = 128;
/// At this length the recorded inputs are compacted, which leaves at most half of them.
const MAX_RECORDED: usize = 2 * 256 * MAX_INPUTS_PER_KIND;
/// A smaller table is not searched for the values of deleted resources.
const MIN_SWEPT_LEN: usize = 64;

/// What a lookup has learnt about a subset. It takes the lowest bits of the subset's id.
#[derive(Clone, Copy)]
pub(crate) enum SubsetAspect {
    Content,
    HasAny,
    HasMany,
    /// No stamp covers the lookup.
    Unstamped,
}

impl SubsetAspect {
    pub(crate) const MASK: u64 = 3;

    pub(crate) fn of(self, state: SubsetState) -> u64 {
        match self {
            SubsetAspect::Content | SubsetAspect::Unstamped => state.stamp,
            SubsetAspect::HasAny => u64::from(state.len > 0),
            SubsetAspect::HasMany => u64::from(state.len > World::MANY),
        }
    }
}

thread_local! {
    /// The inputs of the value that this thread derives.
    static INPUTS: RefCell<Option<Vec<u64>>> = const { RefCell::new(None) };
}

pub(crate) fn record(aspect: SubsetAspect, id: impl FnOnce() -> u64) {
    INPUTS.with_borrow_mut(|inputs| {
        let Some(inputs) = inputs else { return };
        if inputs.len() >= MAX_RECORDED {
            compact(inputs);
        }
        inputs.push(id() | aspect as u64);
    });
}

/// Insights change so often that each kind has only one stamp.
pub(crate) fn record_subset(kind: Kind, mesh: &str, subset: ResourceSubset<'_>) {
    record(SubsetAspect::Content, || {
        if kind.descriptor().insight {
            ResourceSubset::All.id(kind, "")
        } else {
            subset.id(kind, mesh)
        }
    });
}

/// Keeps the value that this thread derives from being cached, because it has an input without a
/// stamp.
pub fn record_unstamped() {
    record(SubsetAspect::Unstamped, || 0);
}

/// Makes the inputs of one value inputs of the value that uses it.
fn record_all(inputs: &[u64]) {
    INPUTS.with_borrow_mut(|outer| {
        if let Some(outer) = outer {
            outer.extend(inputs);
        }
    });
}

fn compact(inputs: &mut Vec<u64>) {
    inputs.sort_unstable();
    inputs.dedup();

    let all = std::mem::take(inputs);
    for group in all.chunk_by(|a, b| a >> GROUP_SHIFT == b >> GROUP_SHIFT) {
        if group.len() > MAX_INPUTS_PER_KIND {
            let ids = covering_ids(group[0] >> GROUP_SHIFT);
            inputs.extend(ids.map(|id| id | SubsetAspect::Content as u64));
        } else {
            inputs.extend(group);
        }
    }
}

/// Restores the inputs of the enclosing value, also if the work unwinds.
struct OuterInputs(Option<Vec<u64>>);

impl Drop for OuterInputs {
    fn drop(&mut self) {
        INPUTS.set(self.0.take());
    }
}

/// One value of each type, for all worlds that descend from the same one.
#[derive(Default)]
pub(crate) struct SharedState(Mutex<Vec<Arc<dyn Any + Send + Sync>>>);

struct DerivedValue<V> {
    value: V,
    inputs: Box<[u64]>,
    /// See [`World::digest_of`].
    digest: u64,
}

struct DerivedTable<V> {
    values: HashMap<Key, DerivedValue<V>>,
    /// The number of values after the last removal of those of deleted resources.
    swept_len: usize,
}

impl<V> Default for DerivedTable<V> {
    fn default() -> Self {
        DerivedTable {
            values: HashMap::new(),
            swept_len: 0,
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    /// The one value of a type that this world shares with earlier and later ones, and with their
    /// previews. It must not hold a world, or it is never freed.
    pub fn shared<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut all = lock(&self.subsets.shared.0);
        if let Some(known) = all.iter().find_map(|it| it.clone().downcast().ok()) {
            return known;
        }

        let new = Arc::new(T::default());
        all.push(new.clone());
        new
    }

    /// The value of this type that was derived for a resource, if its inputs are the same here.
    pub fn cached<V: Clone + Send + 'static>(&self, key: &Key) -> Option<V> {
        let table = self.shared::<Mutex<DerivedTable<V>>>();
        let table = lock(&table);
        let known = table.values.get(key)?;
        if self.digest_of(&known.inputs) != Some(known.digest) {
            return None;
        }

        record_all(&known.inputs);
        Some(known.value.clone())
    }

    /// Derives a value for a stored resource, and keeps it for [`World::cached`]. `make` may read
    /// only this world and worlds that it builds from it, on this thread and past no other cache.
    pub fn derive<V: Clone + Send + 'static>(&self, key: &Key, make: impl FnOnce() -> V) -> V {
        let outer = OuterInputs(INPUTS.replace(Some(Vec::new())));
        record_subset(key.kind, &key.mesh, ResourceSubset::Named(&key.name));
        let value = make();
        let mut inputs = INPUTS.take().unwrap_or_default();
        drop(outer);

        compact(&mut inputs);
        record_all(&inputs);
        let Some(digest) = self.digest_of(&inputs) else {
            return value;
        };

        let table = self.shared::<Mutex<DerivedTable<V>>>();
        let mut table = lock(&table);
        if table.values.len() >= MIN_SWEPT_LEN.max(table.swept_len + table.swept_len / 4) {
            table
                .values
                .retain(|key, _| self.map(key.kind).contains_key(key));
            table.swept_len = table.values.len();
        }
        let derived = DerivedValue {
            value: value.clone(),
            inputs: inputs.as_slice().into(),
            digest,
        };
        table.values.insert(key.clone(), derived);
        value
    }

    /// The cached value, or else a newly derived one.
    pub fn derived<V: Clone + Send + 'static>(&self, key: &Key, make: impl FnOnce() -> V) -> V {
        self.cached(key).unwrap_or_else(|| self.derive(key, make))
    }

    /// A hash of what these inputs are in this world. It is `None` if one has no stamp.
    fn digest_of(&self, inputs: &[u64]) -> Option<u64> {
        const STAMPED: [SubsetAspect; 3] = [
            SubsetAspect::Content,
            SubsetAspect::HasAny,
            SubsetAspect::HasMany,
        ];
        inputs.iter().try_fold(0, |digest, input| {
            let aspect = STAMPED.get((input & SubsetAspect::MASK) as usize)?;
            let state = self.subsets.state(input & !SubsetAspect::MASK);
            Some(mixed(digest ^ input ^ aspect.of(state)))
        })
    }
}
