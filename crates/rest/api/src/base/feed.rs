//! Follows the store for everybody who waits: one subscriber of its changes, the recent past, and a
//! bounded number of waiters.

use crate::base::{error::ApiError, interest::Interest};
use http::StatusCode;
use ikada_model::Resource;
use ikada_shares::{Full, Holder, Permit, Pool};
use ikada_world::{ChangeSet, Happened, History, HistoryLimits, Replicator};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, broadcast},
    task::JoinHandle,
};

/// What is kept of each state for clients that come back: minutes of people's changes, several
/// rounds of a thousand insights.
const PAST: HistoryLimits = HistoryLimits {
    changes: 16_384,
    bytes: 32 << 20,
};

/// How often and how long a reader waits for the feed to receive an entry that it has seen.
const CATCH_UP_ATTEMPTS: usize = 1000;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(5);

struct Waiter {
    interest: Arc<Interest>,
    after: u64,
    wake: Arc<Notify>,
}

struct Inner {
    past: History,
    waiters: BTreeMap<u64, Waiter>,
    next: u64,
}

/// Replaces a resource by a copy that shares its text. The past weighs only that text, and the
/// parsed forms that readers leave in a resource are over ten times as large.
fn detach(resource: &mut Option<Arc<Resource>>) {
    *resource = resource.as_deref().cloned().map(Arc::new);
}

impl Inner {
    fn push(&mut self, set: &ChangeSet) {
        let mut kept = set.clone();
        for change in kept.policy.iter_mut().chain(&mut kept.status) {
            detach(&mut change.after);
        }
        self.past.push(&kept);
        for w in self.waiters.values() {
            if set.index > w.after && (set.from_snapshot || w.interest.wants_any(set)) {
                w.wake.notify_one();
            }
        }
    }
    fn restart(&mut self, index: u64) {
        self.past.restart(index);
        self.waiters.values().for_each(|w| w.wake.notify_one());
    }
}

/// The changes of a store. Ends with its last owner.
pub struct Feed {
    inner: Arc<Mutex<Inner>>,
    task: JoinHandle<()>,
    slots: Pool,
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Unregisters a waiter, however its wait ends.
struct Registered<'a>(&'a Mutex<Inner>, u64);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.0.lock().waiters.remove(&self.1);
    }
}

async fn follow(
    replicator: Arc<dyn Replicator>,
    inner: Arc<Mutex<Inner>>,
    mut changes: broadcast::Receiver<Arc<ChangeSet>>,
) {
    loop {
        match changes.recv().await {
            Ok(set) => inner.lock().push(&set),
            Err(broadcast::error::RecvError::Lagged(_)) => {
                // The world that is read afterwards has everything that is not received any more.
                changes = changes.resubscribe();
                inner.lock().restart(replicator.world().index());
            }
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

impl Feed {
    /// Follows a store for so many waiters at a time. Needs a tokio runtime.
    pub fn start(replicator: Arc<dyn Replicator>, limit: usize) -> Arc<Feed> {
        let changes = replicator.subscribe();
        let past = History::new(PAST, replicator.world().index());
        let inner = Arc::new(Mutex::new(Inner {
            past,
            waiters: BTreeMap::new(),
            next: 0,
        }));
        let task = tokio::spawn(follow(replicator, inner.clone(), changes));
        Arc::new(Feed {
            inner,
            task,
            slots: Pool::new(limit),
        })
    }
    /// A place to wait, until it is dropped.
    ///
    /// # Errors
    /// 429 when all are taken, or the caller's share of them.
    pub fn slot(&self) -> Result<Permit, ApiError> {
        self.slots.try_acquire(Holder::current()).map_err(|full| {
            let (count, owner) = match full {
                Full::Share(count) => (count, "one user"),
                Full::Pool(count) => (count, "this node"),
            };
            let detail = format!(
                "{count} requests wait for changes already, which is the limit of {owner}: try \
                 again later, or ask another node"
            );
            ApiError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "Too many requests wait",
                detail,
            )
        })
    }
    /// How many requests wait.
    pub fn waiting(&self) -> usize {
        self.inner.lock().waiters.len()
    }
    /// Returns when something of interest happened after entry `after`, or when that is not known
    /// any more.
    pub async fn changed(&self, after: u64, interest: &Arc<Interest>) {
        let wake = Arc::new(Notify::new());
        let _registered = {
            let mut inner = self.inner.lock();
            // Looked up and registered in one go: nothing slips through in between.
            let known = inner
                .past
                .after(after, interest.policy, interest.status)
                .map(|mut all| all.any(|h| interest.wants_past(h)));
            if known != Some(false) {
                return;
            }
            let id = inner.next;
            inner.next += 1;
            inner.waiters.insert(
                id,
                Waiter {
                    interest: interest.clone(),
                    after,
                    wake: wake.clone(),
                },
            );
            Registered(&self.inner, id)
        };
        wake.notified().await;
    }
    /// The Dataplanes that were deleted after revision `after`, at least up to revision `up_to`.
    /// `None` when they are not all known.
    pub async fn deleted_proxies(&self, after: u64, up_to: u64) -> Option<Vec<Resource>> {
        // The past begins at this node's start, which may be later than the last revision.
        if after >= up_to {
            return Some(Vec::new());
        }

        for _ in 0..CATCH_UP_ATTEMPTS {
            {
                let inner = self.inner.lock();
                if inner.past.head() >= up_to {
                    let changes = inner.past.after(after, true, false)?;
                    let deleted = changes.filter_map(|h| h.deleted_proxy.as_deref());
                    return Some(deleted.cloned().collect());
                }
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
        None
    }
    /// What happened after entry `after`, whole entries, until there are `most`; and the entry up
    /// to which that is everything. `None` when it is not all known any more.
    pub fn after(
        &self,
        after: u64,
        interest: &Interest,
        most: usize,
    ) -> Option<(Vec<Happened>, u64)> {
        let inner = self.inner.lock();
        let mut found: Vec<Happened> = Vec::new();
        for h in inner.past.after(after, interest.policy, interest.status)? {
            if let Some(last) = found.last()
                && found.len() >= most
                && last.index != h.index
            {
                let up_to = last.index;
                return Some((found, up_to));
            }
            if interest.wants_past(h) {
                let mut happened = h.clone();
                detach(&mut happened.after);
                found.push(happened);
            }
        }
        let up_to = inner.past.head().max(after);
        Some((found, up_to))
    }
}
