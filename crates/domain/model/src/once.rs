//! What thousands of dataplanes say alike exists once.

use crate::dataplane::Outbound;
use serde::{Deserialize, Deserializer};
use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, Hash, RandomState},
    sync::{Arc, LazyLock, Mutex, PoisonError, Weak},
};

type Tags = BTreeMap<String, String>;

/// Those that are gone are looked for when there are so many, and twice as many as were alive then.
const SWEEP_FROM: usize = 1024;

/// What somebody has, by hash.
struct Table<T> {
    all: HashMap<u64, Weak<T>>,
    sweep_at: usize,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Table {
            all: HashMap::new(),
            sweep_at: 0,
        }
    }
}

impl<T: Eq> Table<T> {
    fn once(&mut self, hash: u64, new: Arc<T>) -> Arc<T> {
        if let Some(known) = self
            .all
            .get(&hash)
            .and_then(Weak::upgrade)
            .filter(|known| *known == new)
        {
            return known;
        }
        if self.all.len() >= self.sweep_at.max(SWEEP_FROM) {
            self.all.retain(|_, t| t.strong_count() > 0);
            self.sweep_at = 2 * self.all.len();
        }
        self.all.insert(hash, Arc::downgrade(&new));
        new
    }
}

type Shared<T> = LazyLock<(RandomState, Mutex<Table<T>>)>;

fn once<T: Eq + Hash>(table: &Shared<T>, new: Arc<T>) -> Arc<T> {
    let hash = table.0.hash_one(&new);
    table
        .1
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .once(hash, new)
}

/// Reads tags; equal ones of all dataplanes are one object.
pub(crate) fn tags<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<Tags>, D::Error> {
    static TABLE: Shared<Tags> = LazyLock::new(Default::default);
    Ok(once(&TABLE, Arc::deserialize(from)?))
}

/// The same of lists of outbounds. A vector, so that one that is gone takes no room until it is
/// swept.
pub(crate) fn outbounds<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Arc<Vec<Outbound>>, D::Error> {
    static TABLE: Shared<Vec<Outbound>> = LazyLock::new(Default::default);
    Ok(once(
        &TABLE,
        Arc::new(Box::<[Outbound]>::deserialize(from)?.into_vec()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_ones_are_one_as_long_as_somebody_has_them() {
        let mut table = Table::default();
        let tags = |n: usize| Arc::new(Tags::from([("n".to_owned(), n.to_string())]));
        let one = table.once(1, tags(1));
        assert!(Arc::ptr_eq(&one, &table.once(1, tags(1))));
        assert_eq!(
            table.once(1, tags(2)),
            tags(2),
            "another one with the same hash"
        );
        for n in 0..100_000 {
            table.once(n as u64, tags(n));
        }
        assert!(table.all.len() <= SWEEP_FROM + 1);
    }
}
