//! Finds the proxies that changes affect, and queues them.

use crate::{
    Proxies, Proxy, ProxyId,
    configure::{
        batches::Batches,
        catalogues::Served,
        queue::{Changed, Priority, Queues},
    },
    progress::changes::TRACE,
};
use ikada_envoy::Settings;
use ikada_model::Key;
use ikada_world::{Change, ChangeSet};
use ikada_xds_planner::{Outcome, Planner};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::timeout,
};

/// A change that affects more proxies than this is large, and smaller ones go first.
const LARGE: usize = 256;
/// The bus delivers a change set right after its world is published. It is awaited for at most this
/// long.
const CHANGE_SET_TIMEOUT: Duration = Duration::from_millis(200);

/// The messages from other tasks to the planner.
#[derive(Default)]
pub(crate) struct Inbox {
    /// The proxies to regenerate for a reason other than a change of the world.
    pub(crate) marked: Vec<ProxyId>,
    /// The proxies whose streams have closed.
    gone: Vec<ProxyId>,
    /// The meshes and ids of closed streams that had asked for the catalogue.
    closed: Vec<(Arc<str>, u64)>,
    /// DNS names that have another address now.
    resolved: BTreeSet<String>,
    /// The proxies that have reported what they have loaded.
    pub(crate) reported: BTreeSet<ProxyId>,
}

impl Proxies {
    /// Marks proxies for generation.
    pub(crate) fn mark(&self, ids: impl IntoIterator<Item = ProxyId>) {
        self.configure.inbox.lock().marked.extend(ids);
        self.configure.wake.notify_one();
    }
    /// Applies the cluster's value of `experimental.autoReachableServices`, and regenerates all
    /// proxies if it has changed.
    pub fn derive_reachable_services(&self, enabled: bool) {
        let settings = &self.configure.settings;
        if settings.load().auto_reachable_services != enabled {
            settings.rcu(|now| Settings {
                auto_reachable_services: enabled,
                ..Settings::clone(now)
            });
            self.mark(self.all().iter().map(|proxy| proxy.id.clone()));
        }
    }
    /// Tells the planner that a proxy has disconnected.
    pub(crate) fn gone(&self, id: ProxyId) {
        self.configure.inbox.lock().gone.push(id);
        self.configure.wake.notify_one();
    }
    /// Takes a closed stream out of its catalogue. It must have left the table before.
    pub(crate) fn leave_catalogue(&self, proxy: &Proxy) {
        if proxy.wants_catalogue() {
            let closed = (proxy.id.mesh.clone(), proxy.stream_id);
            self.configure.inbox.lock().closed.push(closed);
            self.configure.wake.notify_one();
        }
    }

    /// Tells the planner that these names have other addresses now.
    pub(crate) fn resolved(&self, names: BTreeSet<String>) {
        self.configure.inbox.lock().resolved.extend(names);
        self.configure.wake.notify_one();
    }
}

/// The results for the proxies of one mesh that were generated together.
pub(crate) struct Round {
    pub(crate) mesh: Arc<str>,
    /// The index of the world that they were generated from.
    pub(crate) index: u64,
    pub(crate) outcomes: Vec<(ProxyId, Option<Outcome>)>,
}

/// The planner, and the queue of the affected proxies.
pub(crate) struct Plan {
    pub(super) proxies: Arc<Proxies>,
    pub(crate) planner: Planner,
    pub(crate) queue: Queues,
    pub(super) batches: HashMap<Arc<str>, Batches>,
    pub(super) catalogues: HashMap<Arc<str>, Served>,
    bus: Receiver<Arc<ChangeSet>>,
    /// What the bus delivered while the planner was idle.
    first: Option<Result<Arc<ChangeSet>, RecvError>>,
    /// The index up to which all changes were taken from the bus.
    taken: u64,
}

/// The index of the last entry that changed anything.
pub(super) fn changed(world: &ikada_world::World) -> u64 {
    world.revision().max(world.status_revision())
}

impl Plan {
    pub(crate) fn new(proxies: Arc<Proxies>) -> Plan {
        let bus = proxies.store.subscribe();
        let world = proxies.store.world();
        let taken = changed(&world);
        proxies.progress.commits.begin(world.index());
        Plan {
            proxies,
            planner: Planner::new(world),
            queue: Queues::default(),
            batches: HashMap::new(),
            catalogues: HashMap::new(),
            bus,
            first: None,
            taken,
        }
    }

    /// Waits for the next change.
    pub(crate) async fn changed(&mut self) {
        match self.bus.recv().await {
            // The store has stopped, so no further change comes.
            Err(RecvError::Closed) => std::future::pending().await,
            first => self.first = Some(first),
        }
    }

    /// Processes all changes and messages. Afterwards the planner has the newest world.
    pub(crate) async fn catch_up(&mut self) {
        let inbox = std::mem::take(&mut *self.proxies.configure.inbox.lock());
        // A resolved name or a mark can depend on a world that is newer than the planner's, so the
        // world is read after them.
        let world = self.proxies.store.world();
        let last = changed(&world);
        let before = self.planner.world().clone();
        let affected = if world.index() == before.index() {
            Vec::new()
        } else {
            self.planner.advance(world)
        };
        let sets = self.take_changes(last).await;
        self.defer(&sets, last);
        self.record_changes(&affected, &sets, last);
        for (key, ids) in affected {
            let endpoints = if before.get(&key).is_none() {
                Changed::Additions
            } else {
                Changed::Others
            };
            self.wake(ids, |id| {
                if ikada_xds_planner::has_only_endpoints(&key, id) {
                    endpoints
                } else {
                    Changed::Anything
                }
            });
        }
        if !inbox.resolved.is_empty() {
            let affected = self.planner.resolved(&inbox.resolved);
            self.wake(affected, |_| Changed::Anything);
        }
        for id in inbox.gone {
            if self.proxies.connected(&id).is_none() {
                self.planner.forget(&id);
            }
        }
        for id in inbox.marked {
            let new = self
                .proxies
                .connected(&id)
                .is_some_and(|p| p.snapshot.borrow().is_none());
            self.queue.add(
                id,
                if new { Priority::New } else { Priority::Few },
                Changed::Anything,
            );
        }
        inbox
            .reported
            .iter()
            .for_each(|id| self.follow_use(id, true));
        self.continue_batches();
        for (mesh, stream) in inbox.closed {
            if let Some(served) = self.catalogues.get_mut(&mesh) {
                served.closed.push(stream);
            }
        }
        self.prune_catalogues();
        self.queue_pushes();
    }

    fn wake(&mut self, mut ids: Vec<ProxyId>, what: impl Fn(&ProxyId) -> Changed) {
        let priority = if ids.len() > LARGE {
            Priority::Many
        } else {
            Priority::Few
        };
        // The instances of a workload have similar names and share most resources. One after the
        // other, they find those in the CPU's cache.
        ids.sort_unstable();
        for id in ids {
            let what = what(&id);
            self.queue.add(id, priority, what);
        }
    }

    /// Records which proxies each change affects.
    fn record_changes(&self, affected: &[(Key, Vec<ProxyId>)], sets: &[Arc<ChangeSet>], last: u64) {
        let by_key: HashMap<&Key, &Vec<ProxyId>> =
            affected.iter().map(|(key, ids)| (key, ids)).collect();
        let connected = |ids: BTreeSet<&ProxyId>| {
            ids.into_iter()
                .filter_map(|id| self.proxies.connected(id))
                .collect::<Vec<_>>()
        };
        for set in sets {
            let keys = set.policy.iter().chain(&set.status).filter_map(Change::key);
            let affected = connected(
                keys.filter_map(|k| by_key.get(k))
                    .flat_map(|ids| ids.iter())
                    .collect(),
            );
            let span = tracing::debug_span!(target: TRACE, "plan", revision = set.index);
            span.in_scope(|| self.proxies.planned(set, &affected));
            set.policy.iter().for_each(|c| {
                self.proxies.recreate_insight(c);
                self.proxies.close_if_deregistered(c);
            });
            set.status.iter().for_each(|c| {
                self.proxies.progress.departed.follow(c);
                self.proxies.authentication.new_keys.follow(c);
                self.proxies.reopen_insight(c);
            });
        }
        if sets.is_empty() {
            self.proxies.record_affected(
                last,
                &connected(affected.iter().flat_map(|(_, ids)| ids).collect()),
            );
        }
    }

    /// Takes the change sets up to the one at `last` from the bus. The planner does not need them,
    /// as it compares worlds; insights and the times of changes do.
    async fn take_changes(&mut self, last: u64) -> Vec<Arc<ChangeSet>> {
        let mut all = Vec::new();
        loop {
            let next = match self.first.take() {
                Some(first) => Ok(first),
                None if self.taken >= last => return all,
                None => timeout(CHANGE_SET_TIMEOUT, self.bus.recv()).await,
            };
            match next {
                Ok(Ok(changes)) => {
                    self.taken = self.taken.max(changes.index);
                    all.push(changes);
                }
                Ok(Err(RecvError::Lagged(missed))) => {
                    // The planner has missed nothing, but the progress of those changes would be
                    // unknown.
                    tracing::warn!(
                        missed,
                        "the planner fell behind the store; regenerating all proxies and \
                         rewriting all insights"
                    );
                    self.proxies.metrics.components.missed(missed);
                    self.proxies.overrun(self.taken, last);
                    for proxy in self.proxies.all() {
                        proxy.state.lock().insight_dirty = true;
                        self.queue
                            .add(proxy.id.clone(), Priority::Many, Changed::Anything);
                    }
                }
                Ok(Err(RecvError::Closed)) | Err(_) => {
                    self.taken = last;
                    return all;
                }
            }
        }
    }

    /// Records what the generations from the world at `index` have read. There is no outcome if
    /// only endpoints were regenerated.
    pub(crate) fn generated(&mut self, outcomes: Vec<(ProxyId, Option<Outcome>)>, index: u64) {
        let late = self.planner.world().index() != index;
        for (id, outcome) in outcomes {
            if let Some(outcome) = outcome
                && self.proxies.connected(&id).is_some()
                && self.planner.generated(&id, &outcome)
                && late
            {
                // A resource that it has read for the first time may have changed before the
                // planner knew of that dependency.
                self.queue.add(id.clone(), Priority::Few, Changed::Anything);
            }
            self.follow_use(&id, false);
        }
    }
    /// Ends the round of a mesh. It is `None` if the round has panicked, so that its mesh is
    /// unknown.
    pub(crate) fn end(&mut self, round: Option<Round>) {
        match round {
            Some(Round {
                mesh,
                index,
                outcomes,
            }) => {
                self.queue.set_busy(&mesh, false);
                self.generated(outcomes, index);
            }
            None => self.queue.all_idle(),
        }
    }
}
