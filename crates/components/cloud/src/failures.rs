//! Remembers which calls to a cloud fail on this node, for `ikadactl check`.

use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// A failure that is not repeated is forgotten after this time. Proxies and the writer of Route 53
/// retry sooner.
const REMEMBERED: Duration = Duration::from_secs(600);

/// The last failure of each task, until that task succeeds. The settings bound the number of tasks.
#[derive(Default)]
pub struct Failures(Mutex<BTreeMap<String, (Instant, String)>>);

impl Failures {
    /// `task` completes the words "it cannot".
    pub(crate) fn record(&self, task: &str, failure: Option<String>) {
        match failure {
            Some(reason) => self
                .0
                .lock()
                .insert(task.to_owned(), (Instant::now(), reason)),
            None => self.0.lock().remove(task),
        };
    }

    /// The tasks that fail, each with its reason.
    pub fn current(&self) -> Vec<(String, String)> {
        let all = self.0.lock();
        all.iter()
            .filter(|(_, (at, _))| at.elapsed() < REMEMBERED)
            .map(|(task, (_, reason))| (task.clone(), reason.clone()))
            .collect()
    }
}
