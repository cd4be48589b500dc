//! The resources that a receiver has not stored. Each is counted until the peer replaces or deletes
//! it.
//!
//! A resource that is invalid stays refused. One that only met an [`Obstacle`] is stored as soon as
//! the obstacle is gone.

use crate::{
    item::{Item, hash_of},
    machine::shortened,
};
use ikada_model::{Key, ident};
use ikada_world::{Reason, Rejection, StoreGrowth};
use std::collections::{BTreeMap, BTreeSet};

/// The number of invalid resources whose reasons are kept.
const MAX_REASONS: usize = 1000;
/// The number of further resources that are counted.
const MAX_COUNTED: usize = 100_000;
/// The bytes of deferred resources that one stream keeps in memory. Beyond it only keys are kept,
/// and a new stream fetches the contents.
const MAX_KEPT_BYTES: usize = 16 * 1024 * 1024;

/// Why a valid resource cannot be stored at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The receiver has a resource of its own under this name.
    NameTaken,
    /// The zone has reached its storage limit on the global.
    ZoneLimit,
    /// All zones together have reached the storage limit of the global.
    TotalLimit,
    /// The receiving store is at its quota.
    Quota,
}

impl Obstacle {
    pub fn describe(self, key: &Key) -> String {
        match self {
            Obstacle::NameTaken => Rejection {
                key: key.clone(),
                reason: Reason::AlreadyExists,
            }
            .to_string(),
            Obstacle::ZoneLimit => format!(
                "{key}: the zone has reached its storage limit on the global \
                 (docs/reference/limits.md)"
            ),
            Obstacle::Quota => format!(
                "{key}: the receiving store is at its quota; delete resources, or give its nodes \
                 more memory or a higher store.quotaBytes"
            ),
            Obstacle::TotalLimit => {
                format!(
                    "{key}: all zones together have used up the room on the global; raise \
                     multizone.global.kds.maxStoredBytes"
                )
            }
        }
    }
}

pub(crate) struct Deferred {
    pub obstacle: Obstacle,
    pub size: usize,
    pub growth: StoreGrowth,
    /// `None` if it did not fit into [`MAX_KEPT_BYTES`].
    pub item: Option<Item>,
}

#[derive(Default)]
pub(crate) struct Unsynced {
    invalid: BTreeMap<Key, String>,
    deferred: BTreeMap<Key, Deferred>,
    kept_bytes: usize,
    /// Hashes of the keys that fit into neither map.
    counted: BTreeSet<u64>,
    /// A deferred resource is only in `counted`.
    has_dropped: bool,
}

impl Unsynced {
    pub fn forget(&mut self, key: &Key) -> Option<Deferred> {
        self.invalid.remove(key);
        if !self.counted.is_empty() {
            self.counted.remove(&hash_of(key));
        }
        let deferred = self.deferred.remove(key)?;
        self.kept_bytes -= if deferred.item.is_some() {
            deferred.size
        } else {
            0
        };
        Some(deferred)
    }

    fn count_only(&mut self, key: &Key) {
        if self.counted.len() < MAX_COUNTED {
            self.counted.insert(hash_of(key));
        }
    }

    pub fn reject(&mut self, key: &Key, reason: &str) {
        self.forget(key);
        if self.invalid.len() < MAX_REASONS && key.name.len().max(key.mesh.len()) <= ident::MAX_LEN
        {
            self.invalid.insert(key.clone(), shortened(reason));
        } else {
            self.count_only(key);
        }
    }

    pub fn defer(&mut self, item: &Item, growth: StoreGrowth, obstacle: Obstacle) {
        self.forget(&item.key);
        if self.deferred.len() >= MAX_COUNTED {
            self.has_dropped = true;
            return self.count_only(&item.key);
        }
        let size = item.size();
        let kept = (self.kept_bytes + size <= MAX_KEPT_BYTES).then(|| item.clone());
        self.kept_bytes += kept.as_ref().map_or(0, |_| size);
        self.deferred.insert(
            item.key.clone(),
            Deferred {
                obstacle,
                size,
                growth,
                item: kept,
            },
        );
    }

    pub fn deferred(&self) -> impl Iterator<Item = (&Key, &Deferred)> {
        self.deferred.iter()
    }

    /// Whether the only deferred resources left are those of which nothing was kept.
    pub fn has_only_dropped(&self) -> bool {
        self.has_dropped && self.deferred.is_empty()
    }

    pub fn count(&self) -> usize {
        self.invalid.len() + self.deferred.len() + self.counted.len()
    }

    pub fn reasons(&self) -> impl Iterator<Item = String> {
        self.invalid.values().cloned().chain(
            self.deferred
                .iter()
                .map(|(key, deferred)| deferred.obstacle.describe(key)),
        )
    }
}
