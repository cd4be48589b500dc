//! Tells metrics and traces about writes. A store without an observer does not read the clock for
//! them.

use crate::store::RaftStore;
use ikada_model::Kind;
use ikada_world::{Applied, Author, ChangeSet, Command, Expect, Op, OpResult, ProposeError};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// What a command does with the first resource that it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It creates the resource.
    Create,
    /// It changes the resource or its status.
    Update,
    /// It deletes the resource.
    Delete,
}

/// Its methods are on the path of every write, and must not block.
pub trait Observer: Send + Sync + 'static {
    /// A proposal of this node has its outcome. `kind` is that of the first resource that it
    /// writes.
    fn proposed(
        &self,
        operation: Operation,
        kind: Kind,
        outcome: &Result<Applied, ProposeError>,
        took: Duration,
    );
    /// This node has applied a command, and has not published its world yet.
    fn applied(&self, command: &Command, changes: &ChangeSet);
}

impl RaftStore {
    /// Sets the observer. Only the first call has an effect.
    pub fn observe(&self, observer: Box<dyn Observer>) {
        self.published.observer.set(observer).ok();
    }

    pub(crate) async fn observed_write(
        &self,
        command: Command,
        author: Option<Arc<Author>>,
    ) -> Result<Applied, ProposeError> {
        let written = command
            .ops
            .iter()
            .enumerate()
            .filter_map(|(position, op)| match op {
                Op::Require { .. } => None,
                Op::Put(put) if put.expect == Expect::Absent => {
                    Some((position, put.key.kind, Operation::Create))
                }
                Op::Put(_) | Op::Status { .. } => {
                    Some((position, op.key().kind, Operation::Update))
                }
                Op::Delete { key, .. } => Some((position, key.kind, Operation::Delete)),
            });
        // A command of KDS starts with the position of the sync, which is a Config.
        let first = written.min_by_key(|(_, kind, _)| *kind == Kind::Config);
        let observed = self
            .published
            .observer
            .get()
            .map(|observer| (observer, Instant::now()));
        let outcome = self.write(command, author).await;
        if let Some(((observer, began), (position, kind, operation))) = observed.zip(first) {
            let is_created = outcome
                .as_ref()
                .is_ok_and(|applied| applied.results.get(position) == Some(&OpResult::Created));
            observer.proposed(
                if is_created {
                    Operation::Create
                } else {
                    operation
                },
                kind,
                &outcome,
                began.elapsed(),
            );
        }
        outcome
    }
}
