//! The objects that wait for the mirror. Namespaces take turns, so that a busy one does not hold up
//! the others.

use crate::object::ObjectId;
use std::collections::{BTreeMap, HashSet, VecDeque};

/// The objects that one namespace has in a turn.
const TURN: usize = 8;

#[derive(Default)]
pub struct Queue {
    by_namespace: BTreeMap<String, VecDeque<ObjectId>>,
    queued: HashSet<ObjectId>,
}

impl Queue {
    pub fn insert(&mut self, id: ObjectId) {
        if self.queued.insert(id.clone()) {
            self.by_namespace
                .entry(id.namespace.clone())
                .or_default()
                .push_back(id);
        }
    }

    pub fn extend(&mut self, ids: impl IntoIterator<Item = ObjectId>) {
        ids.into_iter().for_each(|id| self.insert(id));
    }

    pub fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Removes the oldest objects of each namespace.
    pub fn take_turn(&mut self) -> Vec<ObjectId> {
        let turn: Vec<ObjectId> = self
            .by_namespace
            .values_mut()
            .flat_map(|ids| ids.drain(..TURN.min(ids.len())))
            .collect();
        self.by_namespace.retain(|_, ids| !ids.is_empty());
        turn.iter().for_each(|id| _ = self.queued.remove(id));
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::SERVICES;

    #[test]
    fn a_busy_namespace_delays_another_by_one_turn() {
        let id = |namespace: &str, number: usize| ObjectId {
            collection: SERVICES,
            namespace: namespace.to_owned(),
            name: number.to_string(),
        };
        let mut queue = Queue::default();
        queue.extend(
            (0..1000)
                .chain(0..1000)
                .map(|number| id("busy", number))
                .chain([id("quiet", 0)]),
        );
        assert_eq!(queue.take_turn()[TURN..], [id("quiet", 0)]);
        queue.insert(id("busy", 0));
        let rest: Vec<ObjectId> =
            std::iter::from_fn(|| (!queue.is_empty()).then(|| queue.take_turn()))
                .flatten()
                .collect();
        assert_eq!(
            rest,
            Vec::from_iter((TURN..1000).chain([0]).map(|number| id("busy", number)))
        );
    }
}
