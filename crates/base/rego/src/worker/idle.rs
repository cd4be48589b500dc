//! Keeps workers between their orders.

use super::Worker;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// A spare worker ends when it has had no order for between this and twice this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Workers that wait for an order, with the newest last.
#[derive(Default)]
pub(crate) struct Idle(Mutex<Vec<(Instant, Worker)>>);

impl Idle {
    /// The newest `permanent` workers stay however long they wait. It needs a runtime.
    pub fn new(permanent: usize) -> Arc<Idle> {
        let idle = Arc::new(Idle::default());
        let weak = Arc::downgrade(&idle);
        tokio::spawn(async move {
            loop {
                sleep(IDLE_TIMEOUT).await;
                let Some(idle) = weak.upgrade() else { return };
                let mut workers = idle.0.lock();
                let expired = workers.partition_point(|(since, _)| since.elapsed() > IDLE_TIMEOUT);
                let spare = workers.len().saturating_sub(permanent);
                workers.drain(..expired.min(spare));
            }
        });
        idle
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Skips the workers that something else has killed.
    pub fn take(&self) -> Option<Worker> {
        let mut workers = self.0.lock();
        let newest_first = std::iter::from_fn(|| workers.pop());
        newest_first
            .map(|(_, worker)| worker)
            .find(Worker::is_running)
    }

    /// Ends a worker that cannot take another order, and keeps any other.
    pub fn put(&self, worker: Worker) {
        if worker.is_usable() {
            self.0.lock().push((Instant::now(), worker));
        }
    }
}
