//! What a node keeps from one answer to the next. Each part finds out by itself what a new world
//! leaves valid, so a write pays nothing for it.

use crate::zone_view::SettledView;
use ikada_envoy::{Memo, Settings};
use ikada_model::Kind;
use ikada_world::World;
use std::{
    any::{Any, TypeId},
    collections::HashMap,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// An answer compares two worlds of a zone, and each needs a cache of its own.
const CACHES_PER_ZONE: usize = 2;
/// A global keeps the caches and the views of this many zones.
const MAX_ZONES: usize = 8;
/// Whole generation can fill a memo with much more than this. It is then dropped with its answer.
const MAX_MEMO_BYTES: usize = 64 << 20;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The caches of all zones. Its owner calls [`AnswerCache::clear_if_idle`] from a timer.
#[derive(Default)]
pub struct AnswerCache(Mutex<CachedZones>);

#[derive(Default)]
struct CachedZones {
    by_name: HashMap<String, CachedZone>,
}

#[derive(Default)]
struct CachedZone {
    /// The caches that no answer is using.
    spare: Vec<Arc<ZoneCache>>,
    view: Option<SettledView>,
    was_used: bool,
}

impl CachedZones {
    fn entry(&mut self, zone: &str) -> Option<&mut CachedZone> {
        if self.by_name.len() >= MAX_ZONES && !self.by_name.contains_key(zone) {
            return None;
        }

        let cached = self.by_name.entry(zone.to_owned()).or_default();
        cached.was_used = true;
        Some(cached)
    }
}

impl AnswerCache {
    /// Drops the caches of each zone that no answer has used since the last call.
    pub fn clear_if_idle(&self) {
        let mut zones = lock(&self.0);
        let idle: Vec<_> = zones
            .by_name
            .extract_if(|_, zone| !std::mem::take(&mut zone.was_used))
            .collect();

        // No answer waits while their memory is freed.
        drop(zones);
        drop(idle);
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).by_name.is_empty()
    }

    /// Lends a cache to one world. A memo that alternated between two would keep little, so a world
    /// gets the one that it had last.
    pub(crate) fn lend(self: &Arc<Self>, zone: &str, world: &World) -> CacheLoan {
        let loan = self.lend_preferring(zone, |cache| cache.lent_to.load(Relaxed) == world.index());
        loan.lent_to.store(world.index(), Relaxed);
        loan
    }

    fn lend_preferring(
        self: &Arc<Self>,
        zone: &str,
        is_preferred: impl Fn(&ZoneCache) -> bool,
    ) -> CacheLoan {
        let spare = lock(&self.0).entry(zone).and_then(|zone| {
            match zone.spare.iter().rposition(|cache| is_preferred(cache)) {
                Some(at) => Some(zone.spare.remove(at)),
                None => zone.spare.pop(),
            }
        });
        CacheLoan {
            cache: spare.unwrap_or_default(),
            lender: Some((Arc::clone(self), zone.to_owned())),
        }
    }

    pub(crate) fn view(&self, zone: &str) -> Option<SettledView> {
        lock(&self.0).entry(zone)?.view.clone()
    }

    pub(crate) fn keep_view(&self, zone: &str, view: &SettledView) {
        let replaced = lock(&self.0)
            .entry(zone)
            .map(|zone| zone.view.replace(view.clone()));
        drop(replaced);
    }
}

/// A cache that returns to its lender when it is dropped. The default has no lender.
#[derive(Default)]
pub(crate) struct CacheLoan {
    cache: Arc<ZoneCache>,
    lender: Option<(Arc<AnswerCache>, String)>,
}

impl CacheLoan {
    /// The same cache, for a world that differs little and is dropped before this loan.
    pub(crate) fn shared(&self) -> CacheLoan {
        CacheLoan {
            cache: Arc::clone(&self.cache),
            lender: None,
        }
    }

    /// A cache for another world of the same zone.
    pub(crate) fn another(&self) -> CacheLoan {
        match &self.lender {
            Some((lender, zone)) => lender.lend_preferring(zone, |_| false),
            None => CacheLoan::default(),
        }
    }
}

impl Deref for CacheLoan {
    type Target = ZoneCache;

    fn deref(&self) -> &ZoneCache {
        &self.cache
    }
}

impl Drop for CacheLoan {
    fn drop(&mut self) {
        let Some((lender, zone)) = &self.lender else {
            return;
        };

        let bytes: usize = self.memo.sizes().iter().map(|size| size.bytes).sum();
        if bytes <= MAX_MEMO_BYTES
            && let Some(zone) = lock(&lender.0).entry(zone)
            && zone.spare.len() < CACHES_PER_ZONE
        {
            zone.spare.push(Arc::clone(&self.cache));
            // The next answer gets the one with the most indexes for its first world.
            zone.spare
                .sort_by_key(|cache| lock(&cache.indexes).all.len());
        }
    }
}

/// What generation and the answers have derived from the last world of a zone.
#[derive(Default)]
pub(crate) struct ZoneCache {
    pub(crate) memo: Memo,
    indexes: Mutex<ZoneIndexes>,
    /// The log index of the world that has last borrowed it.
    lent_to: AtomicU64,
}

#[derive(Default)]
struct ZoneIndexes {
    /// All indexes are valid in this world, with these settings.
    world: World,
    settings: Settings,
    /// These are keyed by their mesh and their type.
    all: HashMap<(String, TypeId), MeshIndex>,
}

struct MeshIndex {
    /// The kinds that it was derived from.
    kinds: Vec<Kind>,
    value: Arc<dyn Any + Send + Sync>,
}

impl ZoneCache {
    /// Drops the indexes that are outdated in this world.
    pub(crate) fn follow(&self, world: &World, settings: &Settings) {
        let mut indexes = lock(&self.indexes);
        if indexes.settings != *settings {
            indexes.all.clear();
            indexes.settings = settings.clone();
        }

        if !indexes.all.is_empty() && !indexes.world.is_same(world) {
            let changes = world.changes_since(&indexes.world);
            let all = changes.policy.iter().chain(&changes.status);
            for key in all.filter_map(|change| change.key()) {
                indexes
                    .all
                    .retain(|_, index| !index.kinds.contains(&key.kind));
            }
        }
        indexes.world = world.clone();
    }

    /// An index of the world that it has last followed.
    pub(crate) fn index<T: Any + Send + Sync>(
        &self,
        mesh: &str,
        kinds: &[Kind],
        make: impl FnOnce() -> T,
    ) -> Arc<T> {
        let key = (mesh.to_owned(), TypeId::of::<T>());
        let known = lock(&self.indexes)
            .all
            .get(&key)
            .map(|index| Arc::clone(&index.value));
        if let Some(Ok(value)) = known.map(Arc::downcast::<T>) {
            return value;
        }

        let value = Arc::new(make());
        let index = MeshIndex {
            kinds: kinds.to_vec(),
            value: value.clone(),
        };
        lock(&self.indexes).all.insert(key, index);
        value
    }
}
