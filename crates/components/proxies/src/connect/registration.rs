//! Writes the Dataplanes that proxies register, in batches. When a node restarts, all its proxies
//! register at once.

use crate::authentication::AUTHOR;
use ikada_model::{Key, Kind, Mode};
use ikada_world::{Author, Command, Expect, Op, ProposeError, Put, Replicator, World};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::oneshot;

/// The most Dataplanes in one log entry, and the most bytes of their specs.
const BATCH: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// The pause after a batch is this many times as long as its write took, up to [`LONGEST_PAUSE`].
/// An entry costs every node more than a Dataplane in it does.
const PAUSE_FACTOR: u32 = 3;
/// It is well below the life of an arriving proxy's permit.
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

type Outcome = Result<(), ProposeError>;

struct Waiting {
    put: Put,
    done: oneshot::Sender<Outcome>,
}

/// While one entry is in flight, and for a pause after it, further registrations gather for the
/// next one. A single registration is written at once.
#[derive(Default)]
pub struct Registrations(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    waiting: Vec<Waiting>,
    writing: bool,
}

fn command(store: &dyn Replicator, puts: &[Put]) -> Command {
    let meshes: BTreeSet<&Arc<str>> = puts
        .iter()
        .filter(|p| p.key.kind.is_mesh_scoped())
        .map(|p| &p.key.mesh)
        .collect();
    let exists = |mesh: &&Arc<str>| Op::Require {
        key: Key::new(Kind::Mesh, "", mesh),
        expect: Expect::Exists,
    };
    let ops = meshes
        .iter()
        .map(exists)
        .chain(puts.iter().cloned().map(Op::Put))
        .collect();
    Command {
        id: store.new_id(),
        ops,
    }
}

/// Logs the warnings about the Dataplanes that proxies register, because those get no answer with
/// warnings.
///
/// A search for a missing service reads all services, and while a mesh starts most are missing. So
/// the searches have an allowance of time, and `ikadactl check` finds what they leave out.
#[derive(Default)]
pub struct NoEffectLog {
    /// When the time that the searches have taken is earned back.
    repaid: Mutex<Option<Instant>>,
}

impl NoEffectLog {
    /// The searches take one part in this many of the time.
    const SHARE: u32 = 100;
    /// They may take this long at once.
    const BURST: Duration = Duration::from_secs(1);
    /// The most warnings that a line quotes.
    const SHOWN: usize = 3;

    fn has_time(&self, now: Instant) -> bool {
        self.repaid
            .lock()
            .is_none_or(|repaid| repaid < now + Self::BURST * Self::SHARE)
    }

    fn spend(&self, began: Instant, took: Duration) {
        let mut repaid = self.repaid.lock();
        *repaid = Some(repaid.map_or(began, |repaid| repaid.max(began)) + took * Self::SHARE);
    }

    /// Writes one line if the Dataplane has warnings.
    pub fn check(&self, world: &World, mode: Mode, key: &Key) {
        let began = Instant::now();
        let Some(dataplane) = world.get(key).filter(|_| self.has_time(began)) else {
            return;
        };
        let warnings = ikada_admission::stored_warnings(world, mode, dataplane);
        self.spend(began, began.elapsed());
        if !warnings.is_empty() {
            let first = warnings
                .iter()
                .take(Self::SHOWN)
                .map(|warning| warning.message.as_str())
                .collect::<Vec<_>>()
                .join("; ");
            tracing::warn!(
                mesh = &*key.mesh,
                name = &*key.name,
                count = warnings.len(),
                first,
                "parts of a registered Dataplane have no effect now"
            );
        }
    }
}

impl Registrations {
    /// Writes a Dataplane if its mesh exists and its precondition holds. Dropping the future does
    /// not cancel the write.
    pub async fn put(self: &Arc<Self>, store: &Arc<dyn Replicator>, put: Put) -> Outcome {
        let (done, outcome) = oneshot::channel();
        let starts = {
            let mut queue = self.0.lock();
            queue.waiting.push(Waiting { put, done });
            !std::mem::replace(&mut queue.writing, true)
        };
        if starts {
            let me = self.clone();
            let store = store.clone();
            tokio::spawn(async move { me.run(&store).await });
        }
        // The task ends only with the runtime.
        outcome.await.unwrap_or(Err(ProposeError::Unknown))
    }

    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Takes the next batch. `None` ends the writer's task.
    fn take(&self) -> Option<Vec<Waiting>> {
        let mut queue = self.0.lock();
        let mut bytes = 0;
        let fitting = queue.waiting.iter().take(BATCH).take_while(|w| {
            bytes += w.put.spec.text().len();
            bytes <= BATCH_BYTES
        });
        let n = fitting.count();
        if queue.waiting.is_empty() {
            queue.writing = false;
            return None;
        }
        Some(queue.waiting.drain(..n.max(1)).collect())
    }

    async fn run(&self, store: &Arc<dyn Replicator>) {
        while let Some(batch) = self.take() {
            let began = tokio::time::Instant::now();
            let mut todo = vec![batch];
            while let Some(mut batch) = todo.pop() {
                let puts: Vec<_> = batch.iter().map(|w| w.put.clone()).collect();
                match store
                    .propose_as(
                        command(&**store, &puts),
                        Author {
                            name: AUTHOR.to_owned(),
                            ..Author::default()
                        },
                    )
                    .await
                {
                    Ok(_) => batch.into_iter().for_each(|w| drop(w.done.send(Ok(())))),
                    // One of the writes is at fault, and halving the batch finds it.
                    Err(ProposeError::Rejected(_) | ProposeError::TooLarge { .. })
                        if batch.len() > 1 =>
                    {
                        let half = batch.split_off(batch.len() / 2);
                        todo.extend([half, batch]);
                    }
                    Err(error) => batch
                        .into_iter()
                        .for_each(|w| drop(w.done.send(Err(error.clone())))),
                }
            }

            tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).min(LONGEST_PAUSE)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_for_warnings_pause_after_a_burst_and_resume() {
        let log = NoEffectLog::default();
        let start = Instant::now();
        log.spend(start, Duration::from_millis(900));
        assert!(log.has_time(start));
        log.spend(start, Duration::from_millis(200));
        assert_eq!(
            [0, 9, 11].map(|seconds| log.has_time(start + Duration::from_secs(seconds))),
            [false, false, true]
        );
    }
}
