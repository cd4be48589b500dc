//! What is remembered of a command, so that it takes effect once and is answered the same when it
//! comes again.

use crate::{
    command::{Applied, CommandId, OpResult, Rejection},
    world::World,
};
use std::sync::Arc;

/// How many idempotency keys are remembered. At 25 000 writes a second that is twice as long as a
/// node tries one again (`proposalDeadline`).
pub const REMEMBERED_OUTCOMES: usize = 262_144;

/// The entry that applied a command, and what came of it.
#[derive(Clone, Debug)]
pub(crate) enum Remembered {
    /// One operation that took effect, as of most commands: copied with a node of the tree without
    /// counting references.
    One(u64, OpResult),
    Other(Arc<(u64, Result<Applied, Rejection>)>),
}

impl Remembered {
    pub(crate) fn new(index: u64, outcome: &Result<Applied, Rejection>) -> Self {
        match outcome
            .as_ref()
            .map(|applied| (applied.index, applied.results.as_slice()))
        {
            Ok((at, [result])) if at == index => Remembered::One(index, *result),
            _ => Remembered::Other(Arc::new((index, outcome.clone()))),
        }
    }

    pub(crate) fn index(&self) -> u64 {
        match self {
            Remembered::One(index, _) => *index,
            Remembered::Other(other) => other.0,
        }
    }

    pub(crate) fn outcome(&self) -> Result<Applied, Rejection> {
        match self {
            Remembered::One(index, result) => Ok(Applied {
                index: *index,
                results: vec![*result],
            }),
            Remembered::Other(other) => other.1.clone(),
        }
    }
}

impl World {
    pub(crate) fn remember(&mut self, id: CommandId, outcome: Remembered) {
        self.digest.remember(&id, outcome.index());
        self.outcome_order.insert((outcome.index(), id));
        self.outcomes.insert(id, outcome);
        // Every node must forget the same keys, whatever its records held.
        while self.outcome_order.len() > REMEMBERED_OUTCOMES {
            let Some(oldest) = self.outcome_order.remove_min() else {
                break;
            };
            self.digest.forget(&oldest.1, oldest.0);
            self.outcomes.remove(&oldest.1);
        }
    }

    /// What the command with this idempotency key came to, if it was applied and is still
    /// remembered.
    pub fn outcome(&self, id: &CommandId) -> Option<Result<Applied, Rejection>> {
        self.outcomes.get(id).map(Remembered::outcome)
    }

    /// No entry after this one has deleted a resource. It is the last deletion if that is still
    /// remembered, and 0 if there never was one.
    pub fn last_deletion_bound(&self) -> u64 {
        let has_deleted = |id: &CommandId| {
            matches!(
                self.outcome(id),
                Some(Ok(applied)) if applied.results.contains(&OpResult::Deleted)
            )
        };
        let forgotten = self
            .outcome_order
            .get_min()
            .filter(|_| self.outcome_order.len() >= REMEMBERED_OUTCOMES);
        self.outcome_order
            .iter()
            .rev()
            .find(|(_, id)| has_deleted(id))
            .or(forgotten)
            .map_or(0, |(index, _)| *index)
    }

    /// What an earlier world remembers and this one does not any more: index of the entry and
    /// idempotency key.
    pub fn forgotten_since<'a>(
        &self,
        before: &'a World,
    ) -> impl Iterator<Item = &'a (u64, CommandId)> {
        let oldest = self
            .outcome_order
            .get_min()
            .copied()
            .unwrap_or((u64::MAX, CommandId::default()));
        before.outcome_order.range(..oldest)
    }

    /// Remembered idempotency keys that begin with this, in order.
    pub fn remembered<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a CommandId> {
        let mut from = CommandId::default();
        from.iter_mut().zip(prefix).for_each(|(a, b)| *a = *b);
        self.outcomes
            .range(from..)
            .map(|(id, _)| id)
            .take_while(move |id| id.starts_with(prefix))
    }
}
