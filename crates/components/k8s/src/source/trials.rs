//! Tries the external CA of a Mesh or a MeshIdentity before the store takes it.
//!
//! The webhook cannot do that. It does not authenticate its callers, and a trial sends the mesh's
//! Secrets to the address in the object. A trial runs in the background, so that a slow CA delays
//! no other resource.

use ikada_issuers::ConfiguredCa;
use ikada_model::{Key, Violation};
use ikada_net::backoff::Backoff;
use ikada_world::World;
use std::{collections::BTreeMap, time::Duration};
use tokio::{task::JoinSet, time::Instant};

/// The pauses between failed trials. A CA may bill a certificate that turns out to be unusable.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

/// How far the trial of a CA is.
pub enum Verdict {
    Running,
    Passed,
    /// It will be repeated, and the caller should ask again after this time.
    Failed(Violation, Duration),
}

/// The trials of one configuration.
struct Trial {
    fingerprint: [u8; 32],
    /// It has at most one task, which ends when it is dropped.
    running: JoinSet<Result<(), Violation>>,
    outcome: Option<Result<(), Violation>>,
    backoff: Backoff,
    due: Instant,
}

/// The trials of the resources that are not stored yet.
#[derive(Default)]
pub struct Trials(BTreeMap<Key, Trial>);

impl Trials {
    /// Starts a trial if one is due, and returns what the last one has shown.
    pub fn verdict(&mut self, key: &Key, ca: ConfiguredCa, world: &World) -> Verdict {
        let fingerprint = ca.fingerprint(world);
        let known = self.0.get(key);
        if known.is_some_and(|trial| trial.fingerprint != fingerprint) {
            self.forget(key);
        }
        let trial = self.0.entry(key.clone()).or_insert_with(|| Trial {
            fingerprint,
            running: JoinSet::new(),
            outcome: None,
            backoff: RETRIES,
            due: Instant::now(),
        });
        if let Some(ended) = trial.running.try_join_next() {
            trial.outcome = ended.ok();
            trial.due = Instant::now() + trial.backoff.next_delay();
        }
        if trial.outcome == Some(Ok(())) {
            return Verdict::Passed;
        }
        if trial.running.is_empty() && trial.due <= Instant::now() {
            let world = world.clone();
            trial.running.spawn(async move { ca.try_out(&world).await });
        }
        match trial.outcome.clone() {
            Some(Err(violation)) if trial.running.is_empty() => {
                Verdict::Failed(violation, trial.due.duration_since(Instant::now()))
            }
            _ => Verdict::Running,
        }
    }

    /// Ends the trials of a resource that is stored or gone.
    pub fn forget(&mut self, key: &Key) {
        self.0.remove(key);
    }
}
