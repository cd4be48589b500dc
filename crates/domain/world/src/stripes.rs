//! How many resources there are between some keys, so that a page of a long list is found, and the
//! list counted, without walking it.

use ikada_model::{Key, Resource};
use imbl::OrdMap;
use std::sync::Arc;

/// A stripe with more is halved.
const WIDEST: usize = 512;

/// Runs of resources of one kind and mesh, each by the least key that it may have, with their
/// number. None is empty. Where they begin depends on the order of the writes, and so differs
/// between nodes; nothing that is read by them does.
#[derive(Clone, Default)]
pub(crate) struct Stripes(OrdMap<Key, usize>);

impl Stripes {
    fn of(&self, key: &Key) -> Option<(Key, usize)> {
        self.0
            .get_prev(key)
            .filter(|(start, _)| start.kind == key.kind && start.mesh == key.mesh)
            .map(|(start, count)| (start.clone(), *count))
    }

    /// Counts a resource that is new in `all`.
    pub(crate) fn add(&mut self, key: &Key, all: &OrdMap<Key, Arc<Resource>>) {
        let (start, before) = self.of(key).unwrap_or_else(|| {
            (
                Key {
                    name: Arc::default(),
                    ..key.clone()
                },
                0,
            )
        });
        let mut count = before + 1;
        if count > WIDEST
            && let Some((middle, _)) = all.range(start.clone()..).nth(count / 2)
        {
            self.0.insert(middle.clone(), count - count / 2);
            count /= 2;
        }
        self.0.insert(start, count);
    }

    /// Stops counting a resource.
    pub(crate) fn remove(&mut self, key: &Key) {
        match self.of(key) {
            Some((start, 1)) => self.0.remove(&start),
            Some((start, count)) => self.0.insert(start, count - 1),
            None => None,
        };
    }

    /// Those from this key on, in order.
    pub(crate) fn from(&self, least: Key) -> impl Iterator<Item = (&Key, usize)> {
        self.0.range(least..).map(|(start, count)| (start, *count))
    }
}

#[cfg(test)]
mod tests {
    use crate::{Command, EntryMeta, Expect, Op, Put, World};
    use ikada_model::{Json, Key, Kind, Labels, Timestamp, kri::fnv1a64};

    const KINDS: [Kind; 3] = [Kind::MeshRetry, Kind::MeshTimeout, Kind::DataplaneInsight];

    fn assert_pages_are_those_of_the_lists(world: &World) {
        for (kind, mesh) in KINDS
            .into_iter()
            .flat_map(|kind| [None, Some("a"), Some("ab"), Some("none")].map(|mesh| (kind, mesh)))
        {
            let all: Vec<&Key> = world
                .list(kind)
                .filter(|r| mesh.is_none_or(|mesh| r.mesh() == mesh))
                .map(|r| &r.key)
                .collect();
            for offset in (0..all.len()).step_by(61).chain([
                all.len().saturating_sub(1),
                all.len(),
                usize::MAX,
            ]) {
                let (total, page) = world.page(kind, mesh, offset, 70);
                assert_eq!(total, all.len());
                assert!(
                    page.iter()
                        .map(|r| &r.key)
                        .eq(all.iter().copied().skip(offset).take(70)),
                    "{kind} {mesh:?} {offset}"
                );
            }
        }
    }

    #[test]
    fn pages_are_those_of_the_lists_while_these_grow_and_shrink() {
        let mut world = World::empty();
        // Of ten operations so many write; the rest delete. Without writes, whole stripes go: the
        // first ones too.
        for (round, writes) in (1..).zip([10, 7, 0, 10, 2, 10_u64]) {
            let op = |n: usize| {
                let dice = fnv1a64(&[&round.to_string(), "/", &n.to_string()]) >> 16;
                let key = Key::new(
                    KINDS[n % 3],
                    ["a", "ab"][n / 3 % 2],
                    &format!("r{:04}", if writes == 0 { n / 6 } else { n / 6 * 7 % 1500 }),
                );
                if dice % 10 < writes {
                    Op::Put(Put::new(key, Labels::new(), Json::default()))
                } else {
                    Op::Delete {
                        key,
                        expect: Expect::Any,
                    }
                }
            };
            let ops = (0..if writes == 0 { 6000 } else { 9000 }).map(op).collect();
            let entry = EntryMeta {
                index: u64::from(round),
                time: Timestamp::ZERO,
            };
            world
                .advance(
                    entry,
                    &Command {
                        id: [round; 16],
                        ops,
                    },
                )
                .1
                .unwrap();
            assert_pages_are_those_of_the_lists(&world);
        }
        assert!(
            world.stripes.0.len() > 3 * KINDS.len() * 2,
            "they were halved"
        );
    }
}
