//! Runs expensive reads on the blocking pool, a few at a time, so that no caller can keep the
//! others waiting.

use crate::base::{
    awaited::while_awaited,
    error::{ApiError, title},
};
use http::StatusCode;
use ikada_shares::{Holder, Pool};

/// The queue of one kind of work.
pub struct FairQueue {
    workers: Pool,
    /// The most requests of one caller that wait or run.
    max_per_caller: usize,
}

impl FairQueue {
    /// A queue that runs `workers` requests at a time.
    pub const fn new(workers: usize, max_per_caller: usize) -> Self {
        FairQueue {
            workers: Pool::new(workers),
            max_per_caller,
        }
    }

    /// Runs `work` when it is the caller's turn. It is [interrupted](ikada_policy::deadline) when
    /// nobody waits for the result any more.
    ///
    /// # Errors
    /// The caller has too many requests in the queue, or the work panicked.
    pub async fn run<T: Send + 'static>(
        &'static self,
        caller: Holder,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.check_demand(&caller)?;
        let worker = self.workers.acquire(caller).await;
        let work = move || {
            // The permit lasts as long as the work, even if the client has gone.
            let _worker = worker;
            work()
        };
        while_awaited(work).await
    }

    fn check_demand(&self, caller: &Holder) -> Result<(), ApiError> {
        if self.workers.demand(caller) >= self.max_per_caller {
            let detail = format!(
                "you have {} such requests in progress; try again when they are answered",
                self.max_per_caller
            );
            return Err(ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                title::GET,
                detail,
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{future::join_all, poll};
    use parking_lot::Mutex;
    use std::sync::Arc;

    #[tokio::test]
    async fn a_caller_waits_behind_one_request_of_another_and_abandoned_ones_do_not_run() {
        static QUEUE: FairQueue = FairQueue::new(1, 4);
        let order = Arc::new(Mutex::new(Vec::new()));
        let request = |caller: &str, name: &'static str| {
            let order = order.clone();
            Box::pin(QUEUE.run(Holder::Tenant(caller.into()), move || {
                order.lock().push(name)
            }))
        };
        let mut running = Box::pin(QUEUE.run::<()>(Holder::Tenant("eve".into()), || {
            loop {
                ikada_policy::deadline::check();
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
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
