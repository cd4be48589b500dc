//! Hands the leader's own writes to openraft in batches.
//!
//! Each append costs a sync, a message to each follower and several wake-ups, however few entries
//! it has. Writes that arrive while a batch is being replicated therefore wait, and form the next
//! one with those that the runtime is about to bring. A write that finds no batch under way does
//! not wait.

use crate::{
    forward::{Written, done_many},
    machine::RaftNode,
    types::Proposal,
};
use futures::StreamExt;
use openraft::raft::WriteOption;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    task::yield_now,
    time::{Instant, sleep_until, timeout},
};

/// The longest time for which a batch holds up the next. With slow disks or a long round trip,
/// several batches are under way. It must exceed what a batch takes on a node that is short of CPU,
/// because smaller batches would add to that shortage.
const HOLD: Duration = Duration::from_millis(15);

struct Waiting {
    proposal: Proposal,
    answer: oneshot::Sender<Written>,
}

#[derive(Default)]
pub(crate) struct Batcher {
    /// The writes that wait for the next batch. It is `None` while no task sends batches.
    queue: Mutex<Option<Vec<Waiting>>>,
    /// Is told of a write that waits behind a batch.
    queued: Notify,
}

impl Batcher {
    /// `limit` bounds the time for which a batch's outcomes are awaited.
    pub(crate) async fn write(
        self: &Arc<Self>,
        runtime: &Handle,
        raft: &RaftNode,
        proposal: Proposal,
        limit: Duration,
    ) -> Written {
        let (answer, outcome) = oneshot::channel();
        let is_first = {
            let mut queue = self.queue.lock();
            let is_first = queue.is_none();
            queue
                .get_or_insert_default()
                .push(Waiting { proposal, answer });
            is_first
        };
        if is_first {
            runtime.spawn(self.clone().run(raft.clone(), limit));
        } else {
            self.queued.notify_one();
        }
        outcome.await.unwrap_or(Written::Unknown)
    }

    /// The next batch, or `None` when the task that sends them is to end.
    fn take(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.queue.lock();
        let mut batch = queue.take()?;
        // A caller that gave up has asked another leader, or has reported an unknown outcome.
        batch.retain(|waiting| !waiting.answer.is_closed());
        if batch.is_empty() {
            return None;
        }
        *queue = Some(Vec::new());
        Some(batch)
    }

    async fn run(self: Arc<Self>, raft: RaftNode, limit: Duration) {
        while let Some(batch) = self.take() {
            let mut replicated = Box::pin(timeout(limit, replicate(raft.clone(), batch)));
            let deadline = Instant::now() + HOLD;
            tokio::select! {
                biased;
                _ = &mut replicated => self.gather_until(deadline).await,
                () = self.hold_until(deadline) => drop(tokio::spawn(replicated)),
            }
        }
    }

    fn waiting(&self) -> usize {
        self.queue.lock().as_ref().map_or(0, Vec::len)
    }

    /// Lets the runtime's other tasks go first, for as long as each turn brings more writes.
    async fn gather_until(&self, deadline: Instant) {
        let mut seen = 0;
        while self.waiting() > seen && Instant::now() < deadline {
            seen = self.waiting();
            yield_now().await;
        }
    }

    /// Ends at the deadline, or later when a write waits. A lone write sets no timer, because one
    /// that is due so soon wakes another thread of the runtime.
    async fn hold_until(&self, deadline: Instant) {
        while self.waiting() == 0 {
            self.queued.notified().await;
        }
        sleep_until(deadline).await;
    }
}

/// An answer that is dropped leaves the outcome unknown.
async fn replicate(raft: RaftNode, batch: Vec<Waiting>) {
    let (proposals, answers): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|waiting| (waiting.proposal, waiting.answer))
        .unzip();
    let Ok(mut results) = raft
        .client_write_many(proposals, WriteOption::default())
        .await
    else {
        return;
    };
    for answer in answers {
        let Some(Ok(result)) = results.next().await else {
            return;
        };
        answer.send(done_many(result)).ok();
    }
}
