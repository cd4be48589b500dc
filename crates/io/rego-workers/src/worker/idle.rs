//! Keeps workers between their orders.

use super::Worker;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

/// A spare worker ends when it has had no order for between this and twice this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Workers that wait for an order, with the newest last.
#[derive(Default)]
pub(crate) struct Idle {
    workers: Mutex<Vec<(Instant, Worker)>>,
    returned: Notify,
}

impl Idle {
    /// The newest `permanent` workers stay however long they wait. It needs a runtime.
    pub fn new(permanent: usize) -> Arc<Idle> {
        let idle = Arc::new(Idle::default());
        let weak = Arc::downgrade(&idle);
        tokio::spawn(async move {
            loop {
                sleep(IDLE_TIMEOUT).await;
                let Some(idle) = weak.upgrade() else { return };
                let mut workers = idle.workers.lock();
                let expired = workers.partition_point(|(since, _)| since.elapsed() > IDLE_TIMEOUT);
                let spare = workers.len().saturating_sub(permanent);
                workers.drain(..expired.min(spare));
            }
        });
        idle
    }

    pub fn is_empty(&self) -> bool {
        self.workers.lock().is_empty()
    }

    /// Skips the workers that something else has killed.
    pub fn take(&self) -> Option<Worker> {
        let mut workers = self.workers.lock();
        let newest_first = std::iter::from_fn(|| workers.pop());
        newest_first
            .map(|(_, worker)| worker)
            .find(Worker::is_running)
    }

    /// Waits until a worker is idle, and takes it.
    pub async fn next(&self) -> Worker {
        loop {
            if let Some(worker) = self.take() {
                return worker;
            }
            self.returned.notified().await;
        }
    }

    /// Ends a worker that cannot take another order, and keeps any other.
    pub fn put(&self, worker: Worker) {
        if worker.is_usable() {
            self.workers.lock().push((Instant::now(), worker));
            self.returned.notify_one();
        }
    }
}
