//! Runs expensive reads on the blocking pool, a few at a time, so that no caller can keep the
//! others waiting.
//!
//! A caller has only as many places in the shared queue as there are workers, and waits for those
//! in a queue of their own. A request that is dropped leaves both.

use crate::base::error::{ApiError, title};
use http::StatusCode;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// The queue of one kind of work.
pub struct FairQueue {
    workers: usize,
    /// The most requests of one caller that wait or run.
    max_per_caller: usize,
    running: Semaphore,
    callers: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl FairQueue {
    /// A queue that runs `workers` requests at a time.
    pub const fn new(workers: usize, max_per_caller: usize) -> Self {
        FairQueue {
            workers,
            max_per_caller,
            running: Semaphore::const_new(workers),
            callers: Mutex::new(BTreeMap::new()),
        }
    }

    fn places_of(&self, caller: String) -> Result<Arc<Semaphore>, ApiError> {
        let mut callers = self.callers.lock();
        match callers.get(&caller).and_then(Weak::upgrade) {
            Some(places) if Arc::strong_count(&places) > self.max_per_caller => {
                let detail = format!(
                    "you have {} such requests in progress; try again when they are answered",
                    self.max_per_caller
                );
                Err(ApiError::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    title::GET,
                    detail,
                ))
            }
            Some(places) => Ok(places),
            None => {
                callers.retain(|_, places| places.strong_count() > 0);
                let places = Arc::new(Semaphore::new(self.workers));
                callers.insert(caller, Arc::downgrade(&places));
                Ok(places)
            }
        }
    }

    /// Runs `work` when it is the caller's turn. Its token is cancelled when nobody waits for the
    /// result any more.
    ///
    /// # Errors
    /// The caller has too many requests in the queue, or the work panicked.
    pub async fn run<T: Send + 'static>(
        &'static self,
        caller: String,
        work: impl FnOnce(&CancellationToken) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let place = self.places_of(caller)?.acquire_owned().await;
        let worker = self.running.acquire().await;
        let abandoned = CancellationToken::new();
        let _on_drop = abandoned.clone().drop_guard();
        let work = move || {
            // The permits last as long as the work, even if the client has gone.
            let _permits = (place, worker);
            work(&abandoned)
        };
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|e| ApiError::internal(title::GET, e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{future::join_all, poll};

    #[tokio::test]
    async fn a_caller_waits_behind_one_request_of_another_and_abandoned_ones_do_not_run() {
        static QUEUE: FairQueue = FairQueue::new(1, 4);
        let order = Arc::new(Mutex::new(Vec::new()));
        let request = |caller: &str, name: &'static str| {
            let order = order.clone();
            Box::pin(QUEUE.run(caller.to_owned(), move |_| order.lock().push(name)))
        };
        let mut running = Box::pin(QUEUE.run("eve".to_owned(), |abandoned| {
            futures::executor::block_on(abandoned.cancelled())
        }));
        assert!(poll!(&mut running).is_pending());
        let mut waiting = vec![
            request("eve", "abandoned"),
            request("eve", "second"),
            request("eve", "third"),
            request("jane", "jane"),
        ];
        for request in &mut waiting {
            assert!(poll!(request).is_pending());
        }
        assert!(
            request("eve", "too many")
                .await
                .is_err_and(|e| e.status == StatusCode::SERVICE_UNAVAILABLE)
        );
        drop((waiting.remove(0), running));
        assert!(join_all(waiting).await.iter().all(Result::is_ok));
        assert_eq!(*order.lock(), ["jane", "second", "third"]);
    }
}
