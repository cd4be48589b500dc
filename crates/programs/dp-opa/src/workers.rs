//! The threads that evaluate. The main thread answers DNS, so it must not.

use parking_lot::Mutex;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, LazyLock,
        mpsc::{SyncSender, sync_channel},
    },
    thread,
};

const LOG_TARGET: &str = "ikada_dp::opa::workers";

/// Each thread may use the memory of one evaluation.
const MAX_THREADS: usize = 4;
/// As many jobs wait as Envoy's circuit breaker lets through.
const MAX_WAITING: usize = 1024;

type Job = Box<dyn FnOnce() + Send>;

/// Threads that start with their first job.
pub struct Workers(LazyLock<SyncSender<Job>>);

/// Decide about requests.
pub static DECIDING: Workers = Workers(LazyLock::new(|| {
    start(
        thread::available_parallelism()
            .map_or(1, usize::from)
            .min(MAX_THREADS),
    )
}));
/// Evaluates the modules in shadow mode. They have their own thread, so that no decision waits for
/// a slow one.
pub static OBSERVING: Workers = Workers(LazyLock::new(|| start(1)));

fn start(threads: usize) -> SyncSender<Job> {
    let (sender, jobs) = sync_channel::<Job>(MAX_WAITING);
    let jobs = Arc::new(Mutex::new(jobs));
    for _ in 0..threads {
        let jobs = jobs.clone();
        let work = move || {
            std::iter::from_fn(|| jobs.lock().recv().ok())
                .for_each(|job| drop(catch_unwind(AssertUnwindSafe(job))))
        };
        if let Err(e) = thread::Builder::new()
            .name("opa".to_owned())
            .stack_size(ikada_rego::STACK_BYTES)
            .spawn(work)
        {
            tracing::error!(target: LOG_TARGET, "cannot start a thread for the OPA policy: {e}");
        }
    }
    sender
}

impl Workers {
    /// Returns false if too many jobs wait.
    pub fn offer(&self, job: impl FnOnce() + Send + 'static) -> bool {
        self.0.try_send(Box::new(job)).is_ok()
    }
}
