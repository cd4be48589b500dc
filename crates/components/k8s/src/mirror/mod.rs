//! Writes copies of stored resources, the status of users' objects and the annotations of Services
//! to the API server.
//!
//! Nothing waits for the mirror, and no copy is read back into the store. Changes only mark an
//! object, so the work that is pending is bounded by the number of objects, and changes in quick
//! succession cost one write.

mod objects;
mod queue;

pub use objects::{DIGEST, digest};

use crate::{
    api::{Api, ApiError, Collection, SECRETS},
    leader::Leader,
    object::ObjectId,
};
use ikada_api_types::protection::{Gap, Unexamined};
use ikada_k8s_resources::{MIRROR, Metadata, Object, metadata::set_resource_version};
use ikada_model::{Json, Key, Kind};
use ikada_net::backoff::Backoff;
use ikada_world::World;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};
use tokio::{
    sync::{Notify, broadcast::error::RecvError},
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until},
};

/// How long changes are collected.
const LINGER: Duration = Duration::from_millis(500);
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The resources or objects that are compared before other tasks get their turn.
const SLICE: usize = 32;

/// What the mirror knows of an object in the cluster.
enum Seen {
    /// This control plane or Kuma has written it.
    Copy {
        version: String,
        digest: String,
        is_ours: bool,
    },
    /// A user has written it.
    Source { key: Key, uid: String, status: Json },
    /// It has nothing to do with the mesh.
    Other,
}

enum Call {
    Create(Value),
    Replace(Value),
    Merge(Value),
    /// It has the version of the copy.
    Delete(String),
}

#[derive(Default)]
struct State {
    seen: HashMap<ObjectId, Seen>,
    /// The object of each resource that has a user's.
    sources: HashMap<Key, ObjectId>,
    /// The object of each mirrored resource, and the reverse. Resources of several meshes can have
    /// one name, and then the first is mirrored.
    places: HashMap<Key, ObjectId>,
    copies: HashMap<ObjectId, BTreeSet<Key>>,
    patches: HashMap<ObjectId, Json>,
    /// The digest of the last call for an object that was answered. It is not repeated if the API
    /// server refuses it or drops a field.
    answered: BTreeMap<ObjectId, String>,
    /// The first gap of each resource. Until a new leader knows them, objects keep their condition.
    gaps: Option<HashMap<Key, Gap>>,
    changed: BTreeSet<Key>,
    dirty: queue::Queue,
}

#[derive(Default)]
pub struct Mirror {
    state: Mutex<State>,
    wake: Notify,
}

fn digest_of(copy: &Metadata) -> String {
    copy.annotation(DIGEST).unwrap_or_default().to_owned()
}

fn seen_copy(copy: &Metadata) -> Seen {
    Seen::Copy {
        version: copy.resource_version.clone(),
        digest: digest_of(copy),
        is_ours: copy.label(MIRROR) == Some("true"),
    }
}

/// A VM may have a name that Kubernetes does not allow, and a namespace may be going away before
/// its Pods.
fn is_final(error: &ApiError) -> bool {
    match error {
        ApiError::Status { code: 403, message } => message.contains("being terminated"),
        ApiError::Status { code, .. } => matches!(code, 400 | 404 | 413 | 422),
        ApiError::Unreachable(_) => false,
    }
}

impl State {
    fn set_seen(&mut self, id: &ObjectId, seen: Option<Seen>) {
        if let Some(Seen::Source { key, .. }) = self.seen.remove(id) {
            self.sources.remove(&key);
        }
        if let Some(Seen::Source { key, .. }) = &seen {
            self.sources.insert(key.clone(), id.clone());
        }
        self.seen.extend(seen.map(|seen| (id.clone(), seen)));
        self.dirty.insert(id.clone());
    }

    /// Marks the objects that a change of this resource affects. `place` is the object that now
    /// mirrors it.
    fn mark(&mut self, key: Key, place: Option<ObjectId>) {
        if let Some(former) = self.places.remove(&key) {
            if self
                .copies
                .get_mut(&former)
                .is_some_and(|keys| keys.remove(&key) && keys.is_empty())
            {
                self.copies.remove(&former);
            }
            self.dirty.insert(former);
        }
        self.dirty.extend(self.sources.get(&key).cloned());
        if let Some(place) = place {
            self.copies
                .entry(place.clone())
                .or_default()
                .insert(key.clone());
            self.dirty.insert(place.clone());
            self.places.insert(key, place);
        }
    }

    /// The call that the object needs, with a digest of its purpose.
    fn plan(&self, leader: &Leader, world: &World, id: &ObjectId) -> Option<(Call, String)> {
        if let Some(patch) = self.patches.get(id) {
            return Some((Call::Merge(patch.parsed()), String::new()));
        }
        let copy = || {
            self.copies
                .get(id)?
                .iter()
                .find_map(|key| objects::copy(&leader.zone, world, world.get(key)?))
                .map(|(_, object)| object)
        };
        match self.seen.get(id) {
            None => copy()
                .map(|object| (digest_of(&Metadata::of(&object)), object))
                .map(|(digest, object)| (Call::Create(object), digest)),
            Some(Seen::Copy {
                version,
                digest,
                is_ours,
            }) => match copy() {
                Some(mut object) => {
                    let wanted = digest_of(&Metadata::of(&object));
                    set_resource_version(&mut object, version);
                    (wanted != *digest).then_some((Call::Replace(object), wanted))
                }
                None => (*is_ours && leader.runtime.is_store_complete(world))
                    .then(|| (Call::Delete(version.clone()), "deleted".to_owned())),
            },
            Some(Seen::Source { key, uid, status }) if id.collection != SECRETS => {
                let stored = world
                    .get(key)
                    .filter(|stored| stored.kubernetes_uid() == Some(uid))
                    .map(|stored| world.status_of(stored));
                let seen = status.parsed();
                let gap = match &self.gaps {
                    _ if stored.is_none() => None,
                    Some(gaps) => gaps.get(key).map(objects::gap_condition),
                    None => objects::gap_condition_in(&seen),
                };
                let wanted = objects::status(
                    stored,
                    leader
                        .refused
                        .lock()
                        .get(key)
                        .map(|refused| refused.message.as_str()),
                    gap,
                );
                let patch = json!({
                    "metadata": {"uid": uid},
                    "status": objects::merge_patch(&seen, &wanted),
                });
                (wanted != seen)
                    .then(|| (digest(&patch), patch))
                    .map(|(digest, patch)| (Call::Merge(patch), digest))
            }
            Some(_) => None,
        }
    }
}

impl Mirror {
    fn edit(&self, edit: impl FnOnce(&mut State)) {
        edit(&mut self.state.lock());
        self.wake.notify_one();
    }

    /// The cluster has this object. `source` is its key if it is a user's.
    pub fn seen(&self, id: &ObjectId, object: &Object, is_copy: bool, source: Option<&Key>) {
        let status = || {
            Some(&object.status)
                .filter(|status| status.is_object())
                .map(Json::from_value)
                .unwrap_or_default()
        };
        let seen = match source {
            Some(key) => Seen::Source {
                key: key.clone(),
                uid: object.metadata.uid.clone(),
                status: status(),
            },
            None if is_copy => seen_copy(&object.metadata),
            None => Seen::Other,
        };
        self.edit(|state| state.set_seen(id, Some(seen)));
    }

    pub fn gone(&self, id: &ObjectId) {
        self.edit(|state| {
            state.set_seen(id, None);
            state.answered.remove(id);
        });
    }

    /// A new list has come, perhaps after its CustomResourceDefinition. What was refused is tried
    /// again.
    pub fn listed(&self, collection: Collection) {
        self.edit(|state| {
            state.answered.retain(|id, _| id.collection != collection);
            state.dirty.extend(
                state
                    .copies
                    .keys()
                    .filter(|id| id.collection == collection)
                    .cloned(),
            );
        });
    }

    /// Marks every object, so that the deletions that waited for a complete store are made.
    pub fn compare_all(&self) {
        self.edit(|state| state.dirty.extend(state.seen.keys().cloned()));
    }

    /// A resource or its refusal has changed.
    pub fn changed(&self, key: &Key) {
        self.edit(|state| _ = state.changed.insert(key.clone()));
    }

    /// Replaces the gaps, and marks the objects whose condition may change. A mesh that was not
    /// examined in full keeps its earlier gaps, or its objects would look healthy.
    pub fn set_gaps(&self, mut gaps: HashMap<Key, Gap>, unknown: &[Unexamined]) {
        let unknown: BTreeSet<&str> = unknown.iter().map(|it| it.mesh.as_str()).collect();
        self.edit(|state| {
            match &state.gaps {
                Some(old) => {
                    for (key, gap) in old {
                        if unknown.contains(gap.mesh()) && state.sources.contains_key(key) {
                            gaps.entry(key.clone()).or_insert_with(|| gap.clone());
                        }
                    }
                    let keys = old.keys().chain(gaps.keys());
                    let changed = keys.filter(|key| old.get(*key) != gaps.get(*key));
                    state.changed.extend(changed.cloned());
                }
                None => state.dirty.extend(state.sources.values().cloned()),
            }
            state.gaps = Some(gaps);
        });
    }

    /// Sets or withdraws a merge patch that an object needs.
    pub fn patch(&self, id: &ObjectId, patch: Option<Value>) {
        self.edit(|state| match patch {
            Some(patch) => {
                state.patches.insert(id.clone(), Json::from_value(&patch));
                state.dirty.insert(id.clone());
            }
            None => {
                state.patches.remove(id);
                state.answered.remove(id);
            }
        });
    }

    /// Sends one call. An error means that it has to be tried again.
    async fn send(
        &self,
        api: &Api,
        id: &ObjectId,
        call: Call,
        purpose: String,
    ) -> Result<(), ApiError> {
        let ObjectId {
            collection,
            namespace,
            name,
        } = id;
        // It is recorded first, because the watch may report the object's deletion before this call
        // returns.
        self.state.lock().answered.insert(id.clone(), purpose);
        let result = match &call {
            Call::Create(object) => api.create(*collection, namespace, object).await.map(drop),
            Call::Replace(object) => api
                .replace(*collection, namespace, name, object)
                .await
                .map(drop),
            Call::Merge(patch) => api
                .merge(*collection, namespace, name, patch)
                .await
                .map(drop),
            Call::Delete(version) => {
                api.delete(*collection, namespace, name, Some(version))
                    .await
            }
        };
        match result {
            Err(error) if is_final(&error) => {
                tracing::info!(
                    kind = collection.kind,
                    namespace,
                    name,
                    %error,
                    "an object is not mirrored"
                );
                Ok(())
            }
            other => other.inspect_err(|_| _ = self.state.lock().answered.remove(id)),
        }
    }
}

/// Marks what changes in the store.
async fn follow_store(leader: &Leader) {
    let store = &leader.runtime.store;
    let mirror = &leader.mirror;
    let is_relevant = |kind: Kind| !kind.descriptor().insight && kind != Kind::Config;
    loop {
        let mut changes = store.subscribe();
        let world = store.world();
        mirror.edit(|state| {
            let stored = Kind::all()
                .filter(|&kind| is_relevant(kind))
                .flat_map(|kind| world.list(kind))
                .map(|r| &r.key);
            state
                .changed
                .extend(stored.chain(state.places.keys()).cloned());
        });
        drop(world);
        loop {
            match changes.recv().await {
                Ok(set) => set
                    .policy
                    .iter()
                    .chain(&set.status)
                    .filter_map(|c| c.key())
                    .filter(|key| is_relevant(key.kind))
                    .for_each(|key| mirror.changed(key)),
                Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return,
            }
        }
    }
}

async fn write(leader: &Leader) {
    let runtime = &leader.runtime;
    let mirror = &leader.mirror;
    let mut rate = interval(
        (Duration::from_secs(1) / runtime.settings.mirror_rate).max(Duration::from_micros(1)),
    );
    rate.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The objects whose call has failed wait apart, so that the quota of one namespace does not
    // delay the others.
    let mut failed = BTreeSet::new();
    let mut retry_at = Instant::now();
    let mut backoff = Backoff::new(FIRST_BACKOFF, MAX_BACKOFF);
    let mut has_warned = false;
    let mut has_backlog = false;
    loop {
        if !has_backlog {
            tokio::select! {
                () = mirror.wake.notified() => {}
                () = sleep_until(retry_at), if !failed.is_empty() => {}
            }
            sleep(LINGER).await;
        }
        leader
            .until(|guard| guard.is_open() && guard.has_policies)
            .await;
        let changed = std::mem::take(&mut mirror.state.lock().changed);
        for (i, key) in changed.into_iter().enumerate() {
            let world = runtime.store.world();
            let place = world
                .get(&key)
                .and_then(|r| objects::copy(&leader.zone, &world, r))
                .map(|(id, _)| id);
            mirror.state.lock().mark(key, place);
            take_turns(i).await;
        }
        let turn = {
            let dirty = &mut mirror.state.lock().dirty;
            if retry_at <= Instant::now() {
                dirty.extend(std::mem::take(&mut failed));
            }
            let turn = dirty.take_turn();
            has_backlog = !dirty.is_empty();
            turn
        };
        for (i, id) in turn.into_iter().enumerate() {
            take_turns(i).await;
            if !leader.guard.borrow().is_open() {
                mirror.edit(|state| state.dirty.insert(id));
                continue;
            }
            let planned = {
                let mut state = mirror.state.lock();
                let planned = state.plan(leader, &runtime.store.world(), &id);
                if planned.is_none() {
                    state.answered.remove(&id);
                }
                planned.filter(|(_, purpose)| state.answered.get(&id) != Some(purpose))
            };
            let Some((call, purpose)) = planned else {
                continue;
            };
            match mirror.send(&runtime.api, &id, call, purpose).await {
                Ok(()) => {}
                // The watch brings the newer version.
                Err(error) if error.is(409) => mirror.edit(|state| state.dirty.insert(id)),
                Err(error) => {
                    let is_unreachable = matches!(error, ApiError::Unreachable(_));
                    if failed.is_empty() || is_unreachable {
                        if !has_warned || retry_at.elapsed() > MAX_BACKOFF {
                            tracing::warn!(
                                %error,
                                "the custom resources that mirror the store are behind, trying \
                                 again"
                            );
                            has_warned = true;
                            backoff.reset();
                        }
                        retry_at = Instant::now() + backoff.next_delay();
                    }
                    failed.insert(id);
                    // While the API server is unreachable, only one call is made per delay.
                    if is_unreachable {
                        sleep_until(retry_at).await;
                    }
                }
            }
            rate.tick().await;
        }
    }
}

async fn take_turns(done: usize) {
    if done.is_multiple_of(SLICE) {
        tokio::task::yield_now().await;
    }
}

pub async fn run(leader: &Leader) {
    tokio::select! {
        () = follow_store(leader) => {}
        () = write(leader) => {}
    }
}
