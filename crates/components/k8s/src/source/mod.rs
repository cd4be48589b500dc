//! Takes the cluster's objects into the store.
//!
//! Custom resources and Pods are two [`Source`]s. Each has a thread, so that a slow admission of a
//! policy delays no endpoint, and a long list no connection. A source says what each key should
//! hold, and `round.rs` writes the difference.

pub mod custom;
pub mod pods;
mod round;
mod switches;
mod trials;

use crate::{
    api::Collection,
    leader::Leader,
    object::{ObjectId, Reference},
    watch::Update,
};
use futures::future::BoxFuture;
use ikada_k8s_resources::{Metadata, Refusal, Wanted};
use ikada_model::{Json, Key, Kind, Resource};
use ikada_world::{Author, ChangeSet, World};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{broadcast::error::RecvError, mpsc::Receiver, oneshot},
    time::{Instant, sleep_until},
};

/// The updates that are applied before a round.
const UPDATES_PER_ROUND: usize = 1024;
/// How long after a change of the store a refused resource is tried again. A change of a Mesh or a
/// Secret does not wait.
const RETRY_REFUSED: Duration = Duration::from_secs(5);

/// What a key should hold.
pub enum Target {
    /// Whatever it holds.
    Keep,
    /// Nothing.
    Absent,
    Present(Box<Present>),
}

pub struct Present {
    pub wanted: Result<Wanted, Refusal>,
    /// A status that must replace the stored one.
    pub status: Option<Json>,
    /// The object that gets the Events, and the reason of the one for a refusal.
    pub object: Option<Reference>,
    pub reason: &'static str,
    /// The stored version must go if this one is refused.
    pub is_stale: bool,
}

/// A cache of objects, and the resources that follow from them.
pub trait Source: Send {
    /// Whether this is the source of policies, which the other one waits for.
    fn has_policies(&self) -> bool;
    fn apply(&mut self, id: &ObjectId, object: Value);
    fn delete(&mut self, id: &ObjectId);
    /// Returns the keys whose target may have changed since the last call.
    fn take_affected(&mut self, world: &World) -> Vec<Key>;
    /// Returns all keys that follow from an object.
    fn keys(&self) -> Vec<Key>;
    /// Whether this source wrote the stored resource.
    fn owns(&self, stored: &Resource) -> bool;
    fn target(&self, key: &Key, world: &World) -> Target;
    /// Called when every affected key was written or refused.
    fn on_stored(&mut self) {}
    /// Returns when targets may have changed without a change of an object. It can be cancelled.
    fn next_step(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

struct Follower {
    leader: Arc<Leader>,
    source: Box<dyn Source>,
    author: Option<Author>,
    /// The objects that the source has, to find those that a new list lacks.
    known: BTreeMap<Collection, HashSet<ObjectId>>,
    dirty: BTreeSet<Key>,
    /// All that the source owns in the store must be compared.
    needs_sweep: bool,
    /// The refused keys, and when they were first refused.
    refused: BTreeMap<Key, Instant>,
    /// When they are tried again.
    retry_at: Option<Instant>,
    trials: trials::Trials,
}

/// Follows the updates on a thread of the blocking pool, until this future is dropped.
pub async fn run(
    leader: Arc<Leader>,
    source: Box<dyn Source>,
    updates: Receiver<(Collection, Update)>,
) {
    let author = source.has_policies().then(|| Author::peer("Kubernetes"));
    let follower = Follower {
        leader,
        source,
        author,
        known: BTreeMap::new(),
        dirty: BTreeSet::new(),
        needs_sweep: true,
        refused: BTreeMap::new(),
        retry_at: None,
        trials: trials::Trials::default(),
    };
    let (_alive, dropped) = oneshot::channel::<()>();
    let followed = async {
        tokio::select! {
            biased;
            _ = dropped => {}
            () = follower.run(updates) => {}
        }
    };
    let tokio = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || tokio.block_on(followed))
        .await
        .ok();
}

impl Follower {
    async fn run(mut self, mut updates: Receiver<(Collection, Update)>) {
        let mut changes = self.leader.runtime.store.subscribe();
        let mut guard = self.leader.guard.subscribe();
        let mut is_sweeping = false;
        loop {
            let may_write = {
                let guard = guard.borrow_and_update();
                guard.is_open() && (guard.has_policies || self.source.has_policies())
            };
            if !is_sweeping && self.is_sweep_awaited() {
                is_sweeping = true;
                self.lagged();
            }
            let is_stored = may_write && self.round().await;
            if is_stored && std::mem::take(&mut is_sweeping) {
                self.report_sweep();
            }
            if is_stored {
                self.source.on_stored();
            }
            if is_stored && self.source.has_policies() {
                self.leader
                    .guard
                    .send_if_modified(|guard| !std::mem::replace(&mut guard.has_policies, true));
            }
            tokio::select! {
                Some((collection, update)) = updates.recv() => self.update(collection, update),
                change = changes.recv() => match change {
                    Ok(set) => self.changed(&set),
                    Err(RecvError::Lagged(_)) => self.lagged(),
                    Err(RecvError::Closed) => return,
                },
                _ = guard.changed() => {}
                () = self.source.next_step(), if may_write => {}
                () = sleep_until(self.retry_at.unwrap_or_else(Instant::now)),
                    if self.retry_at.is_some() => self.retry_refused(),
                () = std::future::ready(()), if may_write && !self.dirty.is_empty() => {}
            }
            for (collection, update) in
                std::iter::from_fn(|| updates.try_recv().ok()).take(UPDATES_PER_ROUND)
            {
                self.update(collection, update);
            }
            for _ in 0..changes.len() {
                match changes.try_recv() {
                    Ok(set) => self.changed(&set),
                    Err(_) => self.lagged(),
                }
            }
        }
    }

    fn is_sweep_awaited(&self) -> bool {
        let guard = self.leader.guard.borrow();
        match self.source.has_policies() {
            true => guard.awaits_policy_sweep,
            false => guard.awaits_pod_sweep,
        }
    }

    fn report_sweep(&self) {
        let guard = &self.leader.guard;
        guard.send_modify(|guard| match self.source.has_policies() {
            true => guard.awaits_policy_sweep = false,
            false => guard.awaits_pod_sweep = false,
        });
    }

    fn update(&mut self, collection: Collection, update: Update) {
        let known = self.known.entry(collection).or_default();
        match &update {
            Update::Applied(_) | Update::Deleted(_) => {}
            // The guard must not open before the source has the list, nor stay open while it takes
            // that of another cluster.
            Update::Listed { .. } => self
                .leader
                .guard
                .send_modify(|guard| guard.forget(collection)),
            _ => self
                .leader
                .guard
                .send_modify(|guard| guard.observe(collection, &update)),
        }
        match update {
            Update::Applied(object) => {
                let id = ObjectId::of(collection, &Metadata::of(&object));
                self.source.apply(&id, object);
                known.insert(id);
            }
            Update::Deleted(object) => {
                let id = ObjectId::of(collection, &Metadata::of(&object));
                self.source.delete(&id);
                known.remove(&id);
            }
            Update::Listed { ref objects, .. } => {
                let mut gone = std::mem::take(known);
                for object in objects.iter().map(Json::parsed) {
                    let id = ObjectId::of(collection, &Metadata::of(&object));
                    self.source.apply(&id, object);
                    gone.remove(&id);
                    known.insert(id);
                }
                gone.iter().for_each(|id| self.source.delete(id));
                self.needs_sweep = true;
                self.leader.mirror.listed(collection);
                self.leader
                    .guard
                    .send_modify(|guard| guard.observe(collection, &update));
            }
            Update::Missing | Update::Failed(_) => {}
        }
    }

    /// Compares again what anybody has written over this source's resources: a former leader, a
    /// controller, or the deletion of a Mesh.
    fn changed(&mut self, set: &ChangeSet) {
        for change in &set.policy {
            let Some(key) = change.key() else { continue };
            if change
                .before
                .iter()
                .chain(&change.after)
                .any(|r| self.source.owns(r))
            {
                self.dirty.insert(key.clone());
            }
            if !self.refused.is_empty() {
                self.retry_in(if matches!(key.kind, Kind::Mesh | Kind::Secret) {
                    Duration::ZERO
                } else {
                    RETRY_REFUSED
                });
            }
        }
    }

    fn lagged(&mut self) {
        self.needs_sweep = true;
        self.retry_refused();
    }

    fn retry_in(&mut self, delay: Duration) {
        let at = Instant::now() + delay;
        self.retry_at = Some(self.retry_at.map_or(at, |earlier| earlier.min(at)));
    }

    fn retry_refused(&mut self) {
        self.retry_at = None;
        self.dirty.extend(self.refused.keys().cloned());
    }
}
